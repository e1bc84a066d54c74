"""The RMSprop optimizer."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Annotated

from pydantic import Field

from ps import kernels
from ps.optim.base import Optimizer, Step
from ps.types import Float


@dataclass(frozen=True)
class Rmsprop(Optimizer):
    """RMSprop: divides each gradient element by its running root mean square.

    After g <- g + weight_decay * w:

        G <- decay * G + (1 - decay) * g * g
        w <- w - lr * g / (sqrt(G) + eps)

    G has no bias correction. Reference: Tieleman & Hinton, Coursera lecture 6.5, 2012.
    """

    decay: Annotated[float, Field(ge=0, lt=1)] = 0.9  # decay rate of the mean squared gradient
    eps: Annotated[float, Field(ge=1e-30, allow_inf_nan=False)] = 1e-8  # added to the denominator for stability

    STATE = ("mean_square",)

    def update(self, w_N: Float, grad_N: Float, state: Sequence[Float], out_N: Float, step: Step) -> None:
        kernels.rmsprop(w_N, grad_N, state[0], out_N, step.lr, step.weight_decay, self.decay, self.eps)
