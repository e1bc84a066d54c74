"""Row eviction for embedding tables: by age (`ttl` clocks without a push) and by capacity (`rows_max`).

Eviction depends only on the sequence of commits, so a follower evicts the same rows as its primary. A bucket is scanned
one key range at a time to keep commit latency low.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Mapping
from typing import Any, NamedTuple, TypeAlias

import numpy as np
from numpy.typing import NDArray

from ps.kernels.embedding_rows import WAITING, RowStore, UInt32, UInt64
from ps.keyspace import Parameter

Bools: TypeAlias = NDArray[np.bool_]
SCAN_RANGES = 64
SCANS_PER_TTL = 8  # full scans per TTL period, so a row is evicted at most ttl / 8 late
RANGE_ROWS_MIN = 1024  # minimum rows per range; a smaller sample would not identify the oldest rows
LOW_WATERMARK = 7 / 8  # evict down to this fraction of the limit, so that not every commit has to scan


class IndexEntries(NamedTuple):
    """Entries of a bucket's hash index, in arbitrary order.

    Attributes:
        key_E: The keys.
        number_E: The row index, or WAITING plus the push count for a key that awaits admission.
        stamp_E: The bucket's commit count when the key was last pushed.
    """

    key_E: UInt64
    number_E: UInt32
    stamp_E: UInt32

    def select(self, selection: slice | Bools) -> IndexEntries:
        """Return the entries selected by a slice or boolean mask."""
        return IndexEntries(self.key_E[selection], self.number_E[selection], self.stamp_E[selection])


def entries(rows: RowStore, first: int, last: int, capacity: int = 0) -> IndexEntries:
    """Return the index entries with keys from `first` to `last`, inclusive. `capacity` is an optional size hint."""
    while True:
        buffers = IndexEntries(
            np.empty(capacity, np.uint64), np.empty(capacity, np.uint32), np.empty(capacity, np.uint32)
        )
        if (count := rows.entries(first, last, *buffers)) <= capacity:
            return buffers.select(slice(count))
        capacity = count


def key_subrange(first: int, last: int, index: int, count: int) -> tuple[int, int]:
    """Split an inclusive key range into `count` equal subranges, and return the bounds of subrange `index`."""
    begin, end = (first + (last - first + 1) * edge // count for edge in (index, index + 1))
    return begin, end - 1


def max_bucket_rows(table: Parameter) -> int:
    """Return the row limit of one bucket, or 0 if unlimited.

    The limit is an equal share of `rows_max` plus four standard deviations, because hashing fills buckets unevenly.
    """
    share = table.rows_max / table.buckets
    return math.ceil(share + 4 * math.sqrt(share) if table.buckets > 1 else share)


class Evictor:
    """The eviction policy and its state for one bucket.

    Attributes:
        commit_count: The number of commits so far, used to stamp pushed rows.
        clock: The highest worker clock seen in a commit.
        next_range: The key range that the next capacity scan starts at.
        evicted: The number of rows evicted so far.
    """

    def __init__(
        self, table: Parameter, first: int, last: int, rows: RowStore, before_evict: Callable[[UInt64], None]
    ) -> None:
        """Manage the keys from `first` to `last`. `before_evict` is called with the sorted keys about to be evicted."""
        self._ttl, self._rows, self._before_evict = table.ttl, rows, before_evict
        self._max_rows = max_bucket_rows(table)
        self._key_range = first, last
        self.commit_count = self.clock = self.next_range = self.evicted = 0
        self.clock_starts: list[list[int]] = []  # [clock, its first commit count]; the first pair is the TTL cutoff

    def begin_commit(self, clock: int) -> None:
        """Count a commit at `clock`, and evict expired rows from the key ranges that are due for a scan."""
        self.commit_count += 1  # stamps hold the low 32 bits
        before, self.clock = self.clock, max(self.clock, clock)
        if not self._ttl or self.clock == before:
            return
        if not self.clock_starts or self.clock >= self.clock_starts[-1][0] + self._ttl // SCAN_RANGES:
            self.clock_starts.append([self.clock, self.commit_count])
        while len(self.clock_starts) > 1 and self.clock_starts[1][0] <= self.clock - self._ttl:
            del self.clock_starts[0]
        if self.clock_starts[0][0] > self.clock - self._ttl:
            return
        scan_clocks = max(self._ttl // SCANS_PER_TTL, 1)
        begin, end = before * SCAN_RANGES // scan_clocks, self.clock * SCAN_RANGES // scan_clocks
        for turn in range(max(begin, end - SCAN_RANGES) + 1, end + 1):
            scanned = entries(self._rows, *key_subrange(*self._key_range, turn % SCAN_RANGES, SCAN_RANGES))
            self._drop(scanned, self.age_E(scanned) > self.commit_count - self.clock_starts[0][1])

    def age_E(self, scanned: IndexEntries) -> UInt32:
        """Return the number of commits since each entry was last pushed."""
        age_E: UInt32 = np.uint32(self.commit_count % 2**32) - scanned.stamp_E
        return age_E

    def metadata(self) -> dict[str, Any]:
        """Return the eviction state as JSON data, for a follower or a checkpoint."""
        return {
            "now": self.commit_count,
            "clock": self.clock,
            "hand": self.next_range,
            "gone": self.evicted,
            "began": self.clock_starts,
        }

    def restore(self, metadata: Mapping[str, Any]) -> None:
        """Restore the eviction state from `metadata`. Older checkpoints contain none."""
        if "now" in metadata:
            self.commit_count, self.clock, self.next_range, self.evicted, self.clock_starts = (
                metadata[name] for name in self.metadata()
            )

    def enforce_limit(self) -> None:
        """Evict the least recently pushed rows if the bucket is over its limit.

        Keys that await admission have a separate limit of the same size.
        """
        limit, rows = self._max_rows, self._rows
        if not limit or (len(rows) <= limit and rows.waiting <= limit):
            return
        ranges = min(max(limit // RANGE_ROWS_MIN, 1), SCAN_RANGES)
        keep_count = max(int(limit * LOW_WATERMARK) // ranges, 1)
        for _ in range(ranges):
            scanned = entries(rows, *key_subrange(*self._key_range, self.next_range % ranges, ranges))
            is_waiting_E = scanned.number_E >= WAITING
            age_E = self.age_E(scanned)
            old_E = _select_oldest(scanned.key_E, age_E, is_waiting_E, keep_count) | _select_oldest(
                scanned.key_E, age_E, ~is_waiting_E, keep_count
            )
            self._drop(scanned, old_E)
            self.next_range += 1
            if len(rows) <= limit and rows.waiting <= limit:
                return

    def _drop(self, scanned: IndexEntries, old_E: Bools) -> None:
        if old_E.any():
            before, key_U = len(self._rows), np.sort(scanned.key_E[old_E])
            self._before_evict(key_U)
            self._rows.drop(key_U)
            self.evicted += before - len(self._rows)


def _select_oldest(key_E: UInt64, age_E: UInt32, is_candidate_E: Bools, keep_count: int) -> Bools:
    """Return a mask of the candidates to evict so that the newest `keep_count` remain.

    Ties are broken by key, so the result does not depend on the order of the entries.
    """
    old_E, indices = np.zeros(len(is_candidate_E), bool), np.flatnonzero(is_candidate_E)
    if (surplus := len(indices) - keep_count) > 0:
        age = age_E[indices]
        youngest = np.partition(age, keep_count)[keep_count]  # among the evicted
        old_E[indices[age > youngest]] = True
        ties = indices[age == youngest]
        old_E[ties[np.argsort(key_E[ties])[: surplus - int(old_E.sum())]]] = True
    return old_E
