"""FTRL-Proximal: an Adagrad-like optimizer whose L1 penalty produces exactly sparse weights."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Annotated

from pydantic import Field

from ps import kernels
from ps.optim.base import Optimizer, Step
from ps.types import Float


@dataclass(frozen=True)
class Ftrl(Optimizer):
    """Per-coordinate follow-the-regularized-leader (McMahan et al., KDD 2013), with `lr` as the paper's alpha.

    The update is:

        z <- z + lr * g - (sqrt(q + g * g) - sqrt(q)) * w
        q <- q + g * g
        w <- 0 if |z| <= lr * l1, else -(z - sign(z) * lr * l1) / (beta + sqrt(q) + lr * l2)

    w is the server's current value even if g is stale, so l1 = l2 = 0 gives exactly Adagrad: w <- w - lr * g / (beta +
    sqrt(q)).

    z is alpha times the paper's z, which is equivalent at a constant learning rate. In this form, a schedule, 1 / live
    workers or a staleness factor scales only the new gradient; in the paper's form, a smaller alpha would shrink w even
    where g = 0. For the same reason, the thresholds use the configured `lr` rather than `Step.lr`.

    Step 1 initializes z = -(beta + lr * l2) * w - sign(w) * lr * l1, so that the closed form with q = 0 reproduces the
    registered w: for w != 0, sign(z) = -sign(w), |z| > lr * l1 and z - sign(z) * lr * l1 = -(beta + lr * l2) * w; for w
    = 0, z = 0. Because each commit recomputes w, a zero gradient preserves it only up to rounding.
    """

    beta: Annotated[float, Field(ge=1e-30, allow_inf_nan=False)] = 1.0  # added to the denominator; damps early steps
    l1: Annotated[float, Field(ge=0, allow_inf_nan=False)] = 0.0  # L1 penalty; keeps rarely used weights at 0
    l2: Annotated[float, Field(ge=0, allow_inf_nan=False)] = 0.0  # L2 penalty; shrinks weights toward 0

    STATE = ("z", "q")

    def update(self, w_N: Float, grad_N: Float, state: Sequence[Float], out_N: Float, step: Step) -> None:
        z_N, q_N = state
        threshold, ridge = self.lr * self.l1, self.beta + self.lr * self.l2
        if step.number == 1:
            kernels.ftrl_start(w_N, z_N, threshold, ridge)
        kernels.ftrl(w_N, grad_N, z_N, q_N, out_N, step.lr, step.weight_decay, threshold, ridge)
