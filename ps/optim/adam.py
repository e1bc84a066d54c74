"""The Adam optimizer."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Annotated, ClassVar

from pydantic import Field

from ps import kernels
from ps.optim.base import Optimizer, Step
from ps.types import Float


@dataclass(frozen=True)
class Adam(Optimizer):
    """Adam: momentum with a per-element adaptive learning rate (Kingma & Ba, ICLR 2015).

    After g <- g + weight_decay * w:

        m <- beta1 * m + (1 - beta1) * g
        v <- beta2 * v + (1 - beta2) * g * g
        w <- w - lr * (m / (1 - beta1^t)) / (sqrt(v / (1 - beta2^t)) + eps)

    t counts the slice's commits, so the first step is about lr * sign(g). When P workers commit asynchronously, the
    moving averages span P times fewer clocks; raise the betas or use a synchronous consistency model.
    """

    beta1: Annotated[float, Field(ge=0, lt=1)] = 0.9  # decay rate of the first moment
    beta2: Annotated[float, Field(ge=0, lt=1)] = 0.999  # decay rate of the second moment
    eps: Annotated[float, Field(ge=1e-30, allow_inf_nan=False)] = 1e-8  # added to the denominator for stability

    STATE = ("mean", "mean_square")
    DECOUPLED: ClassVar[bool] = False  # if False, weight decay is added to the gradient

    def update(self, w_N: Float, grad_N: Float, state: Sequence[Float], out_N: Float, step: Step) -> None:
        mean_N, mean_square_N = state
        correction1 = 1.0 - kernels.power(self.beta1, step.number)
        correction2 = 1.0 - kernels.power(self.beta2, step.number)
        kernels.adam(
            w_N, grad_N, mean_N, mean_square_N, out_N, step.lr, step.weight_decay, self.DECOUPLED,
            self.beta1, self.beta2, self.eps, correction1, correction2,
        )  # fmt: skip
