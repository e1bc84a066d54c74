"""Learning-rate schedules: multipliers that a shard computes at each commit from the number of finished clocks."""

from __future__ import annotations

import math
from abc import ABC, abstractmethod
from dataclasses import dataclass
from typing import Annotated

from pydantic import Field

from ps import kernels


@dataclass(frozen=True)
class Schedule(ABC):
    """Base class of learning-rate schedules: a linear warmup followed by the subclass's decay.

    The multiplier is 1/warmup, 2/warmup, ..., 1 during the first `warmup` clocks, and then follows `decayed`.
    """

    warmup: Annotated[int, Field(ge=0)] = 0  # clocks of linear learning-rate warmup

    def factor(self, clock: int) -> float:
        """Return the learning-rate multiplier once the slowest worker has finished `clock` clocks."""
        if clock < self.warmup:
            return (clock + 1) / self.warmup
        return self.decayed(clock - self.warmup)

    @abstractmethod
    def decayed(self, clock: int) -> float:
        """Return the learning-rate multiplier `clock` clocks after the warmup. It must be 1 at clock 0."""


@dataclass(frozen=True)
class Constant(Schedule):
    """Constant learning rate after the warmup."""

    def decayed(self, clock: int) -> float:
        return 1.0


@dataclass(frozen=True, kw_only=True)
class StepDecay(Schedule):
    """Step schedule that multiplies the learning rate by decay ** floor(clock / every)."""

    every: Annotated[int, Field(ge=1)]  # clocks between learning-rate reductions
    decay: Annotated[float, Field(gt=0, le=1)] = 0.1  # factor applied at each reduction

    def decayed(self, clock: int) -> float:
        return kernels.power(self.decay, clock // self.every)


@dataclass(frozen=True, kw_only=True)
class Cosine(Schedule):
    """Cosine annealing of the learning rate (Loshchilov & Hutter, ICLR 2017).

    The multiplier is floor + (1 - floor) * (1 + cos(pi * clock / clocks)) / 2 for `clocks` clocks, and then `floor`.
    """

    clocks: Annotated[int, Field(ge=1)]  # length of the decay in clocks, excluding the warmup
    floor: Annotated[float, Field(ge=0, le=1)] = 0.0  # final learning rate as a fraction of the peak

    def decayed(self, clock: int) -> float:
        if clock >= self.clocks:
            return self.floor
        return self.floor + (1.0 - self.floor) * (0.5 + 0.5 * math.cos(math.pi * clock / self.clocks))


@dataclass(frozen=True)
class InverseSqrt(Schedule):
    """Schedule that multiplies the learning rate by 1 / sqrt(clock + 1).

    The regret bound of SSP assumes this decay. Reference: Zinkevich, ICML 2003.
    """

    def decayed(self, clock: int) -> float:
        return 1.0 / math.sqrt(clock + 1)
