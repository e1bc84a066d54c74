"""Delayed Nesterov momentum, the outer optimizer of asynchronous DiLoCo."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Annotated

from pydantic import Field

from ps import kernels
from ps.errors import ConfigError
from ps.optim.base import Optimizer, Step
from ps.types import Float


@dataclass(frozen=True, kw_only=True)
class DelayedNesterov(Optimizer):
    """Nesterov variant that applies each gradient immediately but updates the velocity only every `period` commits.

    Ordinary momentum, updated on every asynchronous commit, amplifies stale gradients. After g <- g + weight_decay * w:

        b <- b + g
        on every `period`-th commit: v <- decay * v + b / period; b <- 0
        w <- w - lr * (g + share * period * decay * v)

    share is 1 - c * period + c on every `period`-th commit and c otherwise, so c > 0 spreads the momentum term over the
    period. lr is the per-commit learning rate: a / live for a configured rate a under asynchronous models. With period
    = live and c = 0, one period equals one `nesterov` step with rate a on the mean gradient.

    Reference: Liu et al., arXiv 2401.09135, algorithm 3.
    """

    period: Annotated[int, Field(ge=1)]  # commits between velocity updates; set it to the number of workers
    decay: Annotated[float, Field(gt=-1, lt=1)] = 0.9  # momentum coefficient
    c: Annotated[float, Field(ge=0)] = 0.0  # fraction of the momentum term applied per commit; 0: once per period

    STATE = ("gathered", "velocity")

    def __post_init__(self) -> None:
        if self.c * self.period > 1:
            raise ConfigError(f"c: expected at most 1 / period = {1 / self.period:g}, got {self.c:g}")

    def update(self, w_N: Float, grad_N: Float, state: Sequence[Float], out_N: Float, step: Step) -> None:
        ends_period = step.number % self.period == 0
        share = 1 - self.c * self.period + self.c if ends_period else self.c
        for w_B, g_B, grad_sum_B, velocity_B, out_B, t_B in kernels.blocks(w_N, grad_N, *state, out_N, scratch=1):
            if step.weight_decay:
                kernels.sgd(g_B, w_B, t_B, -step.weight_decay, 0.0)
                g_B = t_B
            kernels.add(grad_sum_B, g_B, grad_sum_B)
            kernels.sgd(w_B, g_B, out_B, step.lr, 0.0)
            if ends_period:
                kernels.scale_into(velocity_B, self.decay, velocity_B)
                kernels.divide(grad_sum_B, self.period, grad_sum_B)
                kernels.add(velocity_B, grad_sum_B, velocity_B)
                grad_sum_B.fill(0)
            if share:
                kernels.sgd(out_B, velocity_B, out_B, step.lr * share * self.period * self.decay, 0.0)
