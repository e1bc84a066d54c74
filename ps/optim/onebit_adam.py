"""1-bit Adam: freezing the second moment makes the update linear in the gradient, so it tolerates compression."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Annotated, ClassVar

from pydantic import Field

from ps import kernels
from ps.optim.adam import Adam
from ps.optim.base import Step
from ps.types import Float


@dataclass(frozen=True)
class OneBitAdam(Adam):
    """Adam whose second moment v is frozen after `warmup` commits.

    After the warmup, which should cover 15 to 25% of training, there is no bias correction:

        m <- beta1 * m + (1 - beta1) * g
        w <- w - lr * m / (sqrt(v) + eps)

    Elements with v == 0 are not updated: one bit cannot represent a zero gradient, and their step would be unbounded.
    Pushes and pulls default to the `onebit` codec with the same warmup.

    Commits must correspond to clocks: use a synchronous consistency model with one gradient per clock, register all
    parameters before the first clock, and push them on every clock.

    Reference: Tang et al., ICML 2021, algorithm 1, except that the momentum is kept on the server.
    """

    warmup: Annotated[int, Field(ge=1)] = 100  # commits of ordinary Adam before the second moment is frozen

    PER_CLOCK: ClassVar[bool] = True
    IMPLIES: ClassVar[str] = "onebit:warmup={warmup}"

    def update(self, w_N: Float, grad_N: Float, state: Sequence[Float], out_N: Float, step: Step) -> None:
        if step.number <= self.warmup:
            super().update(w_N, grad_N, state, out_N, step)
            return
        mean_N, mean_square_N = state
        inactive_N = mean_square_N == 0
        grad_N = grad_N + grad_N.dtype.type(step.weight_decay) * w_N if step.weight_decay else grad_N.copy()
        grad_N[inactive_N] = mean_N[inactive_N] = 0
        kernels.adam(
            w_N, grad_N, mean_N, mean_square_N, out_N, step.lr, 0.0, False, self.beta1, 1.0, self.eps, 1.0, 1.0
        )
