"""Simulated stragglers: reproducible slowdown factors for each worker and clock.

Specs are `transient:chance=0.05,factor=8`, `persistent:workers=1,factor=4`, `speeds:of=1/1/2/4`, `exponential`,
`pareto:alpha=3`, `none`, or `package.module:Class:key=value` for a custom model. `a+b` multiplies two models.

A seed slows the same steps under every consistency model and execution mode, which allows paired comparisons. Models
that can shorten a step (`exponential`, `pareto`, a factor below 1) require `compute_s`, because real computation cannot
be sped up.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from dataclasses import dataclass
from math import prod
from random import Random
from typing import Annotated

from pydantic import Field

from ps.errors import ConfigError
from ps.plugins import build, split_chain


class Stragglers(ABC):
    """The base class of straggler models, which decide how much each step is slowed down."""

    @abstractmethod
    def slowdown(self, rank: int, size: int, random: Random) -> float:
        """Return the factor (>= 0) by which to multiply this step's duration.

        Args:
            rank: The worker's rank.
            size: The number of workers.
            random: A generator seeded by the run's seed, the rank and the clock.
        """

    @property
    def hastens(self) -> bool:
        """Whether the slowdown factor can be below 1, which requires simulated compute time (`compute_s`)."""
        return False


@dataclass(frozen=True)
class Transient(Stragglers):
    """Each step of each worker is slow with a fixed probability (Ho et al., SSP, NIPS 2013)."""

    chance: Annotated[float, Field(ge=0, le=1)] = 0.05  # probability that a step is slow
    factor: Annotated[float, Field(ge=0, allow_inf_nan=False)] = 8.0  # duration multiplier for slow steps

    def slowdown(self, rank: int, size: int, random: Random) -> float:
        return self.factor if random.random() < self.chance else 1.0

    @property
    def hastens(self) -> bool:
        return self.factor < 1


@dataclass(frozen=True)
class Persistent(Stragglers):
    """The highest-ranked workers are slow in every step."""

    workers: Annotated[int, Field(ge=0)] = 1  # number of slow workers, counted from the highest rank
    factor: Annotated[float, Field(ge=0, allow_inf_nan=False)] = 4.0  # duration multiplier for slow steps

    def slowdown(self, rank: int, size: int, random: Random) -> float:
        return self.factor if rank >= size - self.workers else 1.0

    @property
    def hastens(self) -> bool:
        return self.factor < 1


@dataclass(frozen=True, kw_only=True)
class Speeds(Stragglers):
    """Workers have fixed relative speeds. The fastest is not slowed, and the list repeats for additional workers."""

    of: Annotated[str, Field(pattern=r"^\d*\.?\d+(/\d*\.?\d+)*$")]  # relative speeds by rank, such as 1/1/2/4

    def __post_init__(self) -> None:
        if min(self._speeds) <= 0:
            raise ValueError(f"of: expected speeds > 0 as in 1/1/2/4, got {self.of!r}")

    @property
    def _speeds(self) -> list[float]:
        return [float(speed) for speed in self.of.split("/")]

    def slowdown(self, rank: int, size: int, random: Random) -> float:
        speeds = self._speeds
        return max(speeds) / speeds[rank % len(speeds)]


@dataclass(frozen=True)
class Exponential(Stragglers):
    """Step times are a constant plus an exponential term, with a mean factor of 1 (Chen et al., arXiv 1604.00981)."""

    floor: Annotated[float, Field(ge=0, le=1)] = 0.0  # constant fraction of the mean step time

    def slowdown(self, rank: int, size: int, random: Random) -> float:
        return self.floor + (1 - self.floor) * random.expovariate(1.0)

    @property
    def hastens(self) -> bool:
        return self.floor < 1


@dataclass(frozen=True)
class Pareto(Stragglers):
    """Step times are heavy-tailed, with a mean factor of 1.

    P(time > x) = (minimum / x)^alpha. The variance is infinite for alpha <= 2.
    """

    alpha: Annotated[float, Field(gt=1, allow_inf_nan=False)] = 3.0  # tail index; smaller values give a heavier tail

    def slowdown(self, rank: int, size: int, random: Random) -> float:
        return random.paretovariate(self.alpha) * (self.alpha - 1) / self.alpha

    @property
    def hastens(self) -> bool:
        return True


@dataclass(frozen=True)
class NoStragglers(Stragglers):
    """No worker is slowed down."""

    def slowdown(self, rank: int, size: int, random: Random) -> float:
        return 1.0


STRAGGLERS: dict[str, type[Stragglers]] = {
    "transient": Transient,
    "persistent": Persistent,
    "speeds": Speeds,
    "exponential": Exponential,
    "pareto": Pareto,
    "none": NoStragglers,
}


@dataclass(frozen=True)
class Slowdowns:
    """The product of a run's straggler models (`parts`)."""

    parts: tuple[Stragglers, ...] = ()
    seed: int = 0

    def of(self, rank: int, size: int, clock: int) -> float:
        """Return the duration multiplier for a worker's step at the given clock."""
        if not self.parts:
            return 1.0
        random = Random(f"{self.seed} {rank} {clock}")
        return prod(model.slowdown(rank, size, random) for model in self.parts)


def slowdowns(spec: str | None, seed: int = 0) -> Slowdowns:
    """Build the straggler models of a spec. None means no slowdown; an invalid spec raises ConfigError."""
    models = [build("stragglers", STRAGGLERS, model) for model in split_chain(spec or "") if model]
    for model in models:
        if not isinstance(model, Stragglers):
            raise ConfigError(f"stragglers: expected a subclass of ps.stragglers.Stragglers, got {spec!r}")
    return Slowdowns(tuple(models), seed)
