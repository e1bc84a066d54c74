"""Worker membership: each rank's state, the set of live ranks, and their liveness deadlines.

No per-message operation scans all workers, so one message from each of W workers costs O(W) rather than O(W^2).
"""

from __future__ import annotations

from bisect import bisect_left, insort
from collections import Counter
from collections.abc import Callable, Iterable
from dataclasses import dataclass, field
from heapq import heappop, heappush, heapreplace
from typing import Literal

from ps.types import PeerId

State = Literal["expected", "running", "lost", "done"]


@dataclass(slots=True)
class WorkerRecord:
    """The controller's record of one worker rank."""

    incarnation: int = 0
    state: State = "expected"
    is_reserved: bool = False  # the worker is lost and its rank is reserved for a replacement
    is_absent: bool = False  # the worker was dropped in a network outage and may return
    peer: PeerId | None = None  # the connection of its current incarnation
    last_seen: float = 0.0
    clock: int = 0
    epoch: int = -1  # last data epoch that it has finished
    registered: bool = False  # has made the first registration; always true for ranks added later
    barrier: int = 0  # last barrier reached
    first_barrier: int = 0  # last barrier that opened before the rank first joined
    startup_barriers: int = 0  # number of barriers that its script reaches before its first clock
    logged: dict[str, float] = field(default_factory=dict)
    logged_clock: int = 0


class Members(dict[int, WorkerRecord]):
    """The job's workers by rank. `live` lists, in ascending order, the ranks that others may have to wait for.

    Args:
        lease_s: Seconds without progress after which a worker is lost.
        restart_s: Seconds to wait for a lost worker's replacement.
        reserves_ranks: Keep every lost rank live until it is replaced.
        min_workers: Keep a lost rank live anyway if fewer workers than this would remain.
    """

    def __init__(
        self, workers: int, lease_s: float, restart_s: float, reserves_ranks: bool, min_workers: int = 0
    ) -> None:
        super().__init__((rank, WorkerRecord()) for rank in range(workers))
        self.lease_s, self.restart_s, self.reserves_ranks = lease_s, restart_s, reserves_ranks
        self.min_workers = min_workers
        self.live = list(range(workers))
        self.highest = workers - 1  # highest rank so far
        self.states: Counter[State] = Counter({"expected": workers})
        self._deadlines: list[tuple[float, int]] = []  # heap of (deadline, rank); outdated entries are fixed lazily
        self._epochs: Counter[int] = Counter({-1: workers})  # last finished data epoch -> number of live workers
        self._free = 0  # no lower rank is in state "expected"

    def set_state(self, rank: int, state: State) -> WorkerRecord:
        """Set a rank's state and return its record, creating the record if needed."""
        member = self.get(rank)
        if member is None:
            member = self[rank] = WorkerRecord(registered=True)
            self.highest = max(self.highest, rank)
        else:
            self.states[member.state] -= 1
            self._remove_from_live(rank, member)
        member.state, member.is_absent = state, False
        member.is_reserved = state == "lost" and (
            self.reserves_ranks or len(self.live) + self.states["done"] < self.min_workers
        )
        self.states[state] += 1
        if self._is_live(member):
            insort(self.live, rank)
            self._epochs[member.epoch] += 1
        if (due := self._deadline(member)) < float("inf"):
            heappush(self._deadlines, (due, rank))
        return member

    @property
    def can_drop_one(self) -> bool:
        """Whether the job would continue without a running worker, rather than wait for its replacement or end."""
        remaining = len(self.live) - 1 + self.states["done"]
        return not self.reserves_ranks and remaining >= self.min_workers and self.states["running"] > 1

    def release_reserved(self) -> None:
        """Stop waiting for lost workers to be replaced."""
        self.reserves_ranks, self.min_workers = False, 0
        for rank in [rank for rank in self.live if self[rank].is_reserved]:
            self._remove_from_live(rank, self[rank])
            self[rank].is_reserved = False

    def running(self) -> list[int]:
        """Return the ranks that have a process, in ascending order."""
        return [rank for rank in self.live if self[rank].state == "running"]

    def next_free_rank(self) -> int:
        """Choose a rank for a joining worker: a reserved one, one that has not joined, a vacated one, or a new one."""
        if self.states["lost"] and (reserved := next((rank for rank in self.live if self[rank].is_reserved), -1)) >= 0:
            return reserved
        if self.states["expected"]:
            self._free = next(rank for rank in _cycle_from(self.live, self._free) if self[rank].state == "expected")
            return self._free
        lost = (rank for rank, member in self.items() if member.state == "lost") if self.states["lost"] else ()
        return min((rank for rank in lost if not self[rank].is_absent), default=self.highest + 1)

    # Progress

    def find_lagging(self, start: int, is_behind: Callable[[WorkerRecord], bool]) -> int:
        """Return a live rank that satisfies `is_behind`, or -1, searching cyclically from rank `start`.

        Pass the previous result as `start` to visit each rank only once until all have caught up.
        """
        return next((rank for rank in _cycle_from(self.live, start) if is_behind(self[rank])), -1)

    def finish_epoch(self, rank: int, epoch: int) -> None:
        """Record that a worker has finished its share of a data epoch."""
        member = self[rank]
        if self._is_live(member):
            self._epochs[member.epoch] -= 1
            self._epochs[epoch] += 1
        member.epoch = epoch

    def epoch_finished_by(self, count: int) -> int:
        """Return the latest data epoch that at least `count` live workers have finished, or -1."""
        self._epochs = +self._epochs
        for epoch in sorted(self._epochs, reverse=True):
            count -= self._epochs[epoch]
            if count <= 0:
                return epoch
        return -1

    # Deadlines

    def next_deadline(self) -> float:
        """Return the earliest time at which a worker's lease or restart deadline expires."""
        while self._deadlines:
            recorded, rank = self._deadlines[0]
            due = self._deadline(self[rank])
            if due == recorded:
                return recorded
            if due == float("inf"):
                heappop(self._deadlines)
            else:
                heapreplace(self._deadlines, (due, rank))
        return float("inf")

    def reset_deadlines(self, now: float) -> None:
        """Restart all deadlines after a period in which the controller could not receive messages."""
        for member in self.values():
            member.last_seen = now

    def _deadline(self, member: WorkerRecord) -> float:
        if member.state == "running":
            return member.last_seen + self.lease_s
        return member.last_seen + self.restart_s if member.is_reserved else float("inf")

    def _is_live(self, member: WorkerRecord) -> bool:
        return member.state in ("expected", "running") or member.is_reserved

    def _remove_from_live(self, rank: int, member: WorkerRecord) -> None:
        index = bisect_left(self.live, rank)
        if index < len(self.live) and self.live[index] == rank:
            del self.live[index]
            self._epochs[member.epoch] -= 1


def _cycle_from(ranks: list[int], start: int) -> Iterable[int]:
    """Iterate over sorted ranks, beginning at rank `start` and wrapping around."""
    first = bisect_left(ranks, start)
    return (ranks[(first + step) % len(ranks)] for step in range(len(ranks)))
