"""Stochastic gradient descent."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass

from ps import kernels
from ps.kernels.embedding_rows import RowStore, UInt32
from ps.optim.base import Optimizer, Step
from ps.types import Float, Float32


@dataclass(frozen=True)
class Sgd(Optimizer):
    """Stateless SGD: w <- w - lr * (g + weight_decay * w) (Robbins & Monro, 1951)."""

    @property
    def adds_up(self) -> bool:
        return True

    def update(self, w_N: Float, grad_N: Float, state: Sequence[Float], out_N: Float, step: Step) -> None:
        kernels.sgd(w_N, grad_N, out_N, step.lr, step.weight_decay)

    def update_rows(self, rows: RowStore, number_U: UInt32, grad: Float32, step: Step) -> None:
        rows.sgd(number_U, grad, step.lr)
