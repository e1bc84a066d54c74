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
from ps.kernels.rows import UInt64
from ps.plugins import build
from ps.types import Float32

Width = Annotated[float, Field(gt=0, le=1e6, allow_inf_nan=False)]  # far below float32 overflow


class First(ABC):
    """Base class for embedding row initializers."""

    @abstractmethod
    def fill(self, key_U: UInt64, salt: int, out: Float32) -> None:
        """Write the initial row for each key into `out`, a flattened (U, columns) array."""


@dataclass(frozen=True)
class Normal(First):
    """An approximately normal initializer: the sum of four uniform variables, bounded by 3.46 std."""

    std: Width = 0.01  # standard deviation

    def fill(self, key_U: UInt64, salt: int, out: Float32) -> None:
        kernels.normal_rows(key_U, salt, self.std / (4 * (2.0**32 - 1) / 12) ** 0.5, out)


@dataclass(frozen=True)
class Uniform(First):
    """A uniform initializer between -bound and bound."""

    bound: Width = 0.01  # largest absolute value

    def fill(self, key_U: UInt64, salt: int, out: Float32) -> None:
        kernels.uniform_rows(key_U, salt, self.bound / 2**23, out)


@dataclass(frozen=True)
class Zeros(First):
    """An initializer that fills rows with zeros."""

    def fill(self, key_U: UInt64, salt: int, out: Float32) -> None:
        out.fill(0)


FIRST: dict[str, type[First]] = {"normal": Normal, "uniform": Uniform, "zeros": Zeros}


@cache
def first(spec: str) -> First:
    """Build an initializer from a spec string such as `normal:std=0.01`, or raise ConfigError."""
    return build("init", FIRST, spec)
