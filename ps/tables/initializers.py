"""Initializers for embedding rows.

An initial value is computed from the run's seed, the table name and the id, so reading a row does not create it.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from dataclasses import dataclass
from functools import cache
from typing import Annotated

from pydantic import Field

from ps import kernels
from ps.kernels.embedding_rows import UInt64
from ps.plugins import build
from ps.types import Float32

Scale = Annotated[float, Field(gt=0, le=1e6, allow_inf_nan=False)]  # far below float32 overflow


class Initializer(ABC):
    """Base class for embedding row initializers."""

    @abstractmethod
    def fill(self, key_U: UInt64, salt: int, out: Float32) -> None:
        """Write the initial row for each key into `out`, a flattened (U, columns) array."""


@dataclass(frozen=True)
class Normal(Initializer):
    """An approximately normal initializer: the sum of four uniform variables, bounded by 3.46 std."""

    std: Scale = 0.01  # standard deviation

    def fill(self, key_U: UInt64, salt: int, out: Float32) -> None:
        kernels.normal_rows(key_U, salt, self.std / (4 * (2.0**32 - 1) / 12) ** 0.5, out)


@dataclass(frozen=True)
class Uniform(Initializer):
    """A uniform initializer between -bound and bound."""

    bound: Scale = 0.01  # largest absolute value

    def fill(self, key_U: UInt64, salt: int, out: Float32) -> None:
        kernels.uniform_rows(key_U, salt, self.bound / 2**23, out)


@dataclass(frozen=True)
class Zeros(Initializer):
    """An initializer that fills rows with zeros."""

    def fill(self, key_U: UInt64, salt: int, out: Float32) -> None:
        out.fill(0)


INITIALIZERS: dict[str, type[Initializer]] = {"normal": Normal, "uniform": Uniform, "zeros": Zeros}


@cache
def build_initializer(spec: str) -> Initializer:
    """Build an initializer from a spec string such as `normal:std=0.01`, or raise ConfigError."""
    return build("init", INITIALIZERS, spec)
