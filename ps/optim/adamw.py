"""The AdamW optimizer."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Annotated, ClassVar

from pydantic import Field

from ps.optim.adam import Adam


@dataclass(frozen=True)
class AdamW(Adam):
    """Adam with decoupled weight decay (Loshchilov & Hutter, ICLR 2019).

    The decay w <- w - lr * weight_decay * w bypasses the moment estimates. It defaults to 0.01, as in PyTorch; with 0,
    this is `adam`.
    """

    weight_decay: Annotated[float, Field(ge=0)] = 0.01  # decoupled weight decay; can be overridden per parameter

    DECOUPLED: ClassVar[bool] = True
