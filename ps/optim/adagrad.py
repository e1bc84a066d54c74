"""The Adagrad optimizer."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Annotated

from pydantic import Field

from ps import kernels
from ps.kernels.embedding_rows import RowStore, UInt32
from ps.optim.base import Optimizer, Step
from ps.types import Float, Float32


@dataclass(frozen=True)
class Adagrad(Optimizer):
    """Adagrad: a per-element learning rate that decreases with the sum of squared gradients.

    After g <- g + weight_decay * w:

        G <- G + g * g
        w <- w - lr * g / (sqrt(G) + eps)

    G is a plain sum, so stale or reordered gradients do little harm. In float32, g * g overflows above 1.8e19; clip
    gradients by value to prevent this.

    References: Duchi, Hazan & Singer, JMLR 2011; on a parameter server, Dean et al., NIPS 2012.
    """

    eps: Annotated[float, Field(ge=1e-30, allow_inf_nan=False)] = 1e-10  # added to the denominator for stability

    STATE = ("square_sum",)

    def update(self, w_N: Float, grad_N: Float, state: Sequence[Float], out_N: Float, step: Step) -> None:
        kernels.adagrad(w_N, grad_N, state[0], out_N, step.lr, step.weight_decay, self.eps)

    def update_rows(self, rows: RowStore, number_U: UInt32, grad: Float32, step: Step) -> None:
        rows.adagrad(number_U, grad, step.lr, self.eps)
