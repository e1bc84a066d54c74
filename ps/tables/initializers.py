"""What a row is before anybody has pushed it: computed from run's seed, table and id, so reading creates nothing."""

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

Width = Annotated[float, Field(gt=0, le=1e6, allow_inf_nan=False)]  # far below what float32 holds


class First(ABC):
    """First values of rows."""

    @abstractmethod
    def fill(self, key_U: UInt64, salt: int, out: Float32) -> None:
        """out: (U x columns), flat."""


@dataclass(frozen=True)
class Normal(First):
    """Bell-shaped, the sum of four even ones: within 3.46 std."""

    std: Width = 0.01  # standard deviation

    def fill(self, key_U: UInt64, salt: int, out: Float32) -> None:
        kernels.normal_rows(key_U, salt, self.std / (4 * (2.0**32 - 1) / 12) ** 0.5, out)


@dataclass(frozen=True)
class Uniform(First):
    """Even between -bound and bound."""

    bound: Width = 0.01  # the largest

    def fill(self, key_U: UInt64, salt: int, out: Float32) -> None:
        kernels.uniform_rows(key_U, salt, self.bound / 2**23, out)


@dataclass(frozen=True)
class Zeros(First):
    """All 0."""

    def fill(self, key_U: UInt64, salt: int, out: Float32) -> None:
        out.fill(0)


FIRST: dict[str, type[First]] = {"normal": Normal, "uniform": Uniform, "zeros": Zeros}


@cache
def first(spec: str) -> First:
    """What `spec` spells, as `normal:std=0.01`. Raises: ConfigError."""
    return build("init", FIRST, spec)
