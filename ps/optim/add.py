"""The `add` optimizer, which adds pushes directly to the parameters."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import ClassVar, Literal

from ps import kernels
from ps.kernels.embedding_rows import RowStore, UInt32
from ps.optim.base import Optimizer, Step
from ps.types import Float, Float32


@dataclass(frozen=True)
class Add(Optimizer):
    """Stateless additive update: w <- w + sum(weight_k * g_k).

    A push is an increment rather than a gradient, so there is no learning rate or weight decay. This is the `Inc`
    operation of Ho et al., NIPS 2013.
    """

    TAKES: ClassVar[Literal["mean", "sum"]] = "sum"

    lr: float = field(default=1.0, init=False)
    weight_decay: float = field(default=0.0, init=False)

    def update(self, w_N: Float, grad_N: Float, state: Sequence[Float], out_N: Float, step: Step) -> None:
        kernels.add(w_N, grad_N, out_N)

    def update_rows(self, rows: RowStore, number_U: UInt32, grad: Float32, step: Step) -> None:
        rows.add(number_U, grad)
