"""What a shard knows of each worker beside the ledger: open ticks, parked pulls, signs of life; lost with the shard."""

from __future__ import annotations

from dataclasses import dataclass, field

from ps.messages import Pull


@dataclass(slots=True)
class OpenTick:
    """A tick that waits for verdicts on some slices."""

    clock: int
    waits: dict[int, int]  # slice on which it is not closed -> last push number there
    base_of: dict[int, int]  # slice -> version that the worker has computed on
    late: bool = False


@dataclass(slots=True)
class Parked:
    """What of a pull the gate holds."""

    pull: Pull
    waits: dict[int, int]  # slice -> own push that must be in
    mark_of: dict[int, int]  # slice -> mark of the view that the worker holds, where it has one
    since: float
    news: frozenset[int] | None = None  # slices that may have become readable since it was looked at; None: all


@dataclass(slots=True)
class Member:
    """One worker."""

    heard: float = -1.0  # when; -1: never
    clock: int = 0  # ticks known: the worker is at this clock
    ticks: list[OpenTick] = field(default_factory=list)
    late_clock: int = -1  # last clock that came too late on some slice
    pulls: dict[int, Parked] = field(default_factory=dict)  # by id
    oldest: int = 0  # least pull id it still waits for
    joined: bool = False  # this incarnation came as a new member
    fenced: bool = False
