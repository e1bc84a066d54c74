"""Staleness-aware learning-rate scaling."""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import dataclass, replace
from typing import Literal

from ps.optim.base import Step
from ps.optim.wrapper import Wrapper
from ps.types import Float


@dataclass(frozen=True)
class Staleness(Wrapper):
    """Wrapper that reduces the learning rate for stale gradients.

    For a staleness of tau commits, `inverse` uses lr / max(1, tau) (Zhang et al., IJCAI 2016) and the gentler `sqrt`
    uses lr / sqrt(1 + tau). At tau = 0, the result is bitwise that of the inner optimizer. Error feedback does not
    compensate for the damping, because the worker counts the whole push as delivered.
    """

    kind: Literal["inverse", "sqrt"] = "inverse"  # divide lr by the staleness, or by sqrt(1 + staleness)

    def factor(self, staleness: int) -> float:
        """Return the learning-rate multiplier, which is 1 at staleness 0 and never increases with staleness."""
        return 1.0 / max(1, staleness) if self.kind == "inverse" else 1.0 / math.sqrt(1 + staleness)

    def update(self, w_N: Float, grad_N: Float, state: Sequence[Float], out_N: Float, step: Step) -> None:
        """Apply the inner optimizer with the learning rate reduced for the gradient's staleness."""
        damped = replace(step, lr=step.lr * self.factor(step.staleness))
        super().update(w_N, grad_N, state, out_N, damped)
