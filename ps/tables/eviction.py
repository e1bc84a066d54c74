"""When rows of a bucket go: after `ttl` clocks without a push, and above `rows_max` those that were pushed longest ago.

All of it depends on the commits alone, so a follower drops the same rows. A bucket is looked through in ranges of keys,
one after the other: no commit waits long.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Mapping
from typing import Any, NamedTuple, TypeAlias

import numpy as np
from numpy.typing import NDArray

from ps.kernels.rows import WAITING, Rows, UInt32, UInt64
from ps.keyspace import Parameter

Bools: TypeAlias = NDArray[np.bool_]
RANGES = 64
TOURS = 8  # through the whole bucket while a row's time runs: it goes at most an eighth too late
SMALL = 1024  # rows; below it a range would not show which ones are old
KEPT = 7 / 8  # of the limit, where it was passed: else each commit had to look for old rows


class Entries(NamedTuple):
    """Keys in any order; number: of the row, or WAITING + how often the key has come; stamp: `Life.now` when it was
    pushed last."""

    key_E: UInt64
    number_E: UInt32
    stamp_E: UInt32

    def where(self, some: slice | Bools) -> Entries:
        """Some of them."""
        return Entries(self.key_E[some], self.number_E[some], self.stamp_E[some])


def entries(rows: Rows, first: int, last: int, room: int = 0) -> Entries:
    """All from `first` to `last`. room: how many there are, if that is known."""
    while True:
        found = Entries(np.empty(room, np.uint64), np.empty(room, np.uint32), np.empty(room, np.uint32))
        if (count := rows.entries(first, last, *found)) <= room:
            return found.where(slice(count))
        room = count


def part_of_keys(first: int, last: int, which: int, of: int) -> tuple[int, int]:
    """First and last of one of so many equal ranges."""
    begin, end = (first + (last - first + 1) * at // of for at in (which, which + 1))
    return begin, end - 1


def most_rows(table: Parameter) -> int:
    """Of a bucket; 0: as many as come. Its share, and room for it to have more of them than others by chance."""
    share = table.rows_max / table.buckets
    return math.ceil(share + 4 * math.sqrt(share) if table.buckets > 1 else share)


class Life:
    """Of the rows of one bucket.

    now: counts its commits, and stamps the rows that they push; clock: the latest that one had, of whichever worker;
    hand: the range that is looked through next for too many rows; gone: rows.
    """

    def __init__(self, table: Parameter, first: int, last: int, rows: Rows, changes: Callable[[UInt64], None]) -> None:
        """first, last: keys of the bucket. changes: told of ascending keys before they go."""
        self._ttl, self._rows, self._changes = table.ttl, rows, changes
        self._most = most_rows(table)
        self._keys = first, last
        self.now = self.clock = self.hand = self.gone = 0
        self.began: list[list[int]] = []  # clocks, and what `now` was with their first commit; the first has run out

    def reach(self, clock: int) -> None:
        """A commit of this clock comes: those go whose time has run out."""
        self.now += 1  # stamps are its last 32 bits
        before, self.clock = self.clock, max(self.clock, clock)
        if not self._ttl or self.clock == before:
            return
        if not self.began or self.clock >= self.began[-1][0] + self._ttl // RANGES:
            self.began.append([self.clock, self.now])
        while len(self.began) > 1 and self.began[1][0] <= self.clock - self._ttl:
            del self.began[0]
        if self.began[0][0] > self.clock - self._ttl:
            return
        tour = max(self._ttl // TOURS, 1)  # clocks
        begin, end = before * RANGES // tour, self.clock * RANGES // tour
        for turn in range(max(begin, end - RANGES) + 1, end + 1):
            some = entries(self._rows, *part_of_keys(*self._keys, turn % RANGES, RANGES))
            self._drop(some, self.age_E(some) > self.now - self.began[0][1])

    def age_E(self, some: Entries) -> UInt32:
        """Commits since each was pushed."""
        age_E: UInt32 = np.uint32(self.now % 2**32) - some.stamp_E
        return age_E

    def told(self) -> dict[str, Any]:
        """For another server, or a checkpoint."""
        return {"now": self.now, "clock": self.clock, "hand": self.hand, "gone": self.gone, "began": self.began}

    def put(self, told: Mapping[str, Any]) -> None:
        """Goes on from what `told` gave; the first release with tables told nothing."""
        if "now" in told:
            self.now, self.clock, self.hand, self.gone, self.began = (told[name] for name in self.told())

    def limit(self) -> None:
        """The oldest go where there are too many; keys that wait for a row are counted for themselves."""
        most, rows = self._most, self._rows
        if not most or (len(rows) <= most and rows.waiting <= most):
            return
        ranges = min(max(most // SMALL, 1), RANGES)
        kept = max(int(most * KEPT) // ranges, 1)
        for _ in range(ranges):
            some = entries(rows, *part_of_keys(*self._keys, self.hand % ranges, ranges))
            waits = some.number_E >= WAITING
            age_E = self.age_E(some)
            old_E = _oldest(some.key_E, age_E, waits, kept) | _oldest(some.key_E, age_E, ~waits, kept)
            self._drop(some, old_E)
            self.hand += 1
            if len(rows) <= most and rows.waiting <= most:
                return

    def _drop(self, some: Entries, old_E: Bools) -> None:
        if old_E.any():
            before, key_U = len(self._rows), np.sort(some.key_E[old_E])
            self._changes(key_U)
            self._rows.drop(key_U)
            self.gone += before - len(self._rows)


def _oldest(key_E: UInt64, age_E: UInt32, which_E: Bools, kept: int) -> Bools:
    """Of these all but so many: by age, then by key, so that their order here changes nothing."""
    old_E, places = np.zeros(len(which_E), bool), np.flatnonzero(which_E)
    if (surplus := len(places) - kept) > 0:
        age = age_E[places]
        youngest = np.partition(age, kept)[kept]  # of those that go
        old_E[places[age > youngest]] = True
        ties = places[age == youngest]
        old_E[ties[np.argsort(key_E[ties])[: surplus - int(old_E.sum())]]] = True
    return old_E
