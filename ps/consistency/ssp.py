"""Stale synchronous parallel (SSP): a worker may run a bounded number of clocks ahead of the slowest worker."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Annotated, ClassVar

from pydantic import Field

from ps.consistency.base import Cadence, Consistency, OnArrival
from ps.types import Bool, Int64


@dataclass(frozen=True)
class StaleSynchronous(Consistency):
    """Bounded staleness: a read blocks until the reader's clock - the minimum finished clock <= `staleness`.

    staleness=0 differs from `bsp`: pushes are still committed individually, and a read may include newer ones. A
    sufficiently large bound never blocks.

    Reference: Ho et al., NIPS 2013, section 3.
    """

    BY_CLOCKS: ClassVar[bool] = True

    staleness: Annotated[int, Field(ge=0)]  # maximum lead over the slowest worker, in clocks

    @property
    def cadence(self) -> Cadence:
        return Cadence(lazy=True)

    def gate(self, clock_E: Int64, min_clock_E: Int64, version_E: Int64, first: bool) -> Bool:
        return clock_E - min_clock_E <= self.staleness

    def commit(self, live: int) -> OnArrival:
        return OnArrival(rate=1 / live)
