"""SGD with heavy-ball momentum."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Annotated

from pydantic import Field

from ps import kernels
from ps.optim.base import Optimizer, Step
from ps.types import Float


@dataclass(frozen=True)
class Momentum(Optimizer):
    """SGD with momentum (Polyak, 1964), in PyTorch's formulation.

    After g <- g + weight_decay * w:

        v <- decay * v + g
        w <- w - lr * v

    The velocity decays once per commit, so with P asynchronous workers, decay ** (1 / P) preserves its time horizon.
    Asynchrony also adds an implicit momentum of 1 - 1 / P, so the best `decay` decreases with P and can be negative
    (Mitliagkas et al., Allerton 2016).
    """

    decay: Annotated[float, Field(gt=-1, lt=1)] = 0.9  # momentum coefficient, applied once per commit

    STATE = ("velocity",)

    @property
    def adds_up(self) -> bool:
        return True  # in the limit, once the velocity has decayed

    def update(self, w_N: Float, grad_N: Float, state: Sequence[Float], out_N: Float, step: Step) -> None:
        kernels.momentum(w_N, grad_N, state[0], out_N, step.lr, step.weight_decay, self.decay)
