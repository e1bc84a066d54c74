"""Asynchronous SGD and its Downpour variant from DistBelief."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Annotated

from pydantic import Field

from ps.consistency.base import Cadence, Consistency, OnArrival
from ps.types import Bool, Int64


@dataclass(frozen=True)
class Asynchronous(Consistency):
    """Asynchronous SGD: reads never block, and each push is committed as soon as it arrives.

    Reference: Dean et al., NIPS 2012, section 4.1.
    """

    def gate(self, clock_E: Int64, min_clock_E: Int64, version_E: Int64, first: bool) -> Bool:
        return version_E >= 0  # always true

    def commit(self, live: int) -> OnArrival:
        return OnArrival(rate=1 / live)


@dataclass(frozen=True)
class Downpour(Asynchronous):
    """Downpour SGD: pull every `pull_every` clocks and push the accumulated gradient every `push_every` clocks.

    Between pulls, a worker updates its cached parameters with learning rate `local_lr`. By default it takes the step
    that the servers would take if all workers had its gradient, which requires sgd, momentum or nesterov. With
    `local_lr=0` the cache does not change, so all gradients between two pulls use the same parameters.

    Until a slice has `warm_start` commits, only the lowest live rank may read it. The other workers wait at their first
    clock.

    Reference: Dean et al., NIPS 2012, section 4.1.
    """

    push_every: Annotated[int, Field(ge=1)] = 1  # clocks between pushes
    pull_every: Annotated[int, Field(ge=1)] = 1  # clocks between pulls
    local_lr: Annotated[float, Field(ge=0)] | None = None  # local learning rate; None: as the servers; 0: off
    warm_start: Annotated[int, Field(ge=0)] = 0  # commits that one worker makes before the others start

    @property
    def cadence(self) -> Cadence:
        follows = self.local_lr is None and self.pull_every > 1
        return Cadence(
            self.push_every, self.pull_every, local_lr=None if follows else self.local_lr or 0.0, follows=follows
        )

    def gate(self, clock_E: Int64, min_clock_E: Int64, version_E: Int64, first: bool) -> Bool:
        return first | (version_E >= self.warm_start)
