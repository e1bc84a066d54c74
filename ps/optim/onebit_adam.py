"""1-bit Adam: freezing the second moment makes the update linear in the gradient, so it tolerates compression."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Annotated, ClassVar

import numpy as np
from pydantic import Field

from ps import kernels
from ps.optim.adam import Adam
from ps.optim.base import Step
from ps.types import Float


@dataclass(frozen=True)
class OneBitAdam(Adam):
    """Adam whose second moment v is frozen after `warmup` commits.

    After the warmup, which should cover 15 to 25% of training, with c1 = 1 - beta1^t and c2 = 1 - beta2^warmup:

        m <- beta1 * m + (1 - beta1) * g
        v <- max(v, c2 * (m / c1)^2)
        w <- w - lr * (m / c1) / (sqrt(v / c2) + eps)

    The second line limits each element's step to lr. Without it, an element whose gradient was almost zero during the
    warmup, such as a weight of a rarely active unit, later takes steps of thousands of times lr.

    Elements with v == 0 are not updated, because one bit cannot represent a zero gradient. Pushes and pulls default to
    the `onebit` codec with the same warmup.

    Commits must correspond to clocks: use a synchronous consistency model with one gradient per clock, register all
    parameters before the first clock, and push them on every clock.

    Reference: Tang et al., ICML 2021, algorithm 1, except that the momentum is kept on the server. That algorithm has
    neither the limit nor c1 and c2; `bounded=false` selects it.
    """

    warmup: Annotated[int, Field(ge=1)] = 100  # commits of ordinary Adam before the second moment is frozen
    bounded: bool = True  # keep the bias correction and limit steps to lr after the warmup; `false` can diverge

    PER_CLOCK: ClassVar[bool] = True
    IMPLIES: ClassVar[str] = "onebit:warmup={warmup}"

    def update(self, w_N: Float, grad_N: Float, state: Sequence[Float], out_N: Float, step: Step) -> None:
        if step.number <= self.warmup:
            super().update(w_N, grad_N, state, out_N, step)
            return
        mean_N, mean_square_N = state
        scalar = grad_N.dtype.type
        if step.weight_decay:
            grad_N = grad_N + scalar(step.weight_decay) * w_N
        mean_N *= scalar(self.beta1)
        mean_N += scalar(1.0 - self.beta1) * grad_N
        mean_N[mean_square_N == 0] = 0
        correction1 = correction2 = 1.0
        if self.bounded:
            correction1 -= kernels.power(self.beta1, step.number)
            correction2 -= kernels.power(self.beta2, self.warmup)
            floor_N = scalar(correction2 / (correction1 * correction1)) * mean_N
            floor_N *= mean_N
            np.maximum(mean_square_N, floor_N, out=mean_square_N)
        # With both betas at 1, the kernel leaves the moments as they are and only takes the step.
        kernels.adam(
            w_N, grad_N, mean_N, mean_square_N, out_N, step.lr, 0.0, False, 1.0, 1.0, self.eps, correction1, correction2
        )
