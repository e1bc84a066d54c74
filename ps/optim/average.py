"""The `average` optimizer, with which the servers perform an all-reduce for optimizers that run on the workers."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, field

import numpy as np

from ps.optim.base import Optimizer, Step
from ps.types import Float


@dataclass(frozen=True)
class Average(Optimizer):
    """Stateless averaging: w <- mean(g_k), so a pull returns the last commit's gradient.

    There is no learning rate or weight decay.
    """

    lr: float = field(default=1.0, init=False)
    weight_decay: float = field(default=0.0, init=False)

    def update(self, w_N: Float, grad_N: Float, state: Sequence[Float], out_N: Float, step: Step) -> None:
        np.copyto(out_N, grad_N)
