"""Asynchronous aggregation: each slice has a queue of pushes and at most one commit in flight."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from itertools import takewhile

from ps.messages import PushStatus
from ps.server.core.ledger import Ledger
from ps.server.core.log_records import ClockFinished, Commit, Contribution, PendingPushes, PushRefused, Record

OVERRIDE_VERSIONS_MAX = 1024  # override-only versions remembered per slice; beyond this, staleness is overestimated


class AsyncCommitter:
    """The committer for asynchronous consistency models: each push becomes one commit, in arrival order."""

    def __init__(self, ledger: Ledger, lr: Callable[[int], float]) -> None:
        self.ledger, self.lr = ledger, lr
        self.admitted_WS = [last_S.copy() for last_S in ledger.last_seq_WS]  # last sequence number admitted
        # per slice: queued pushes, each with the version it was computed on
        self.queue: list[deque[tuple[Contribution, int]]] = [deque() for _ in ledger.ids_S]
        self.in_flight: list[tuple[Contribution, int] | None] = [None] * len(ledger.ids_S)
        # per slice: recent versions that contain only overrides and no gradient, newest first
        self.override_versions: list[deque[int]] = [deque(maxlen=OVERRIDE_VERSIONS_MAX) for _ in ledger.ids_S]
        self.dirty: set[int] = set()

    def add_slices(self, count: int) -> None:
        for admitted_S in self.admitted_WS:
            admitted_S += [0] * count
        self.queue.extend(deque() for _ in range(count))
        self.in_flight.extend([None] * count)
        self.override_versions.extend(deque(maxlen=OVERRIDE_VERSIONS_MAX) for _ in range(count))

    def checkpoint_ready_E(self, slices: list[int], clock_W: list[int]) -> tuple[list[bool], bool]:
        """Return which slices hold exactly the updates up to the given worker clocks, and whether any never will.

        Workers whose clock is 0 are not part of the checkpoint. The ledger records their unfinished clocks.
        """
        ledger, ready_E = self.ledger, [True] * len(slices)
        for worker, clock in enumerate(clock_W):
            if not clock:
                continue
            if worker >= len(ledger.clock_WS):
                return ready_E, True
            clock_S, is_live = ledger.clock_WS[worker], ledger.live_W[worker]
            for position, index in enumerate(slices):
                if clock_S[index] < clock and is_live:
                    ready_E[position] = False
                elif clock_S[index] != clock or (worker, index) in ledger.ahead:
                    return ready_E, True
        return ready_E, False

    def initial_slice_state(self, slice_E: list[int], clock_W: list[int]) -> tuple[list[int], list[list[int]]]:
        """Return the initial versions of new slices and each worker's clock on them, which is its current clock."""
        return [0] * len(slice_E), [[clock] * len(slice_E) for clock in clock_W]

    def ensure_rank(self, worker: int) -> None:
        """Extend the per-worker state to cover every rank in the ledger."""
        self.admitted_WS += [last_S.copy() for last_S in self.ledger.last_seq_WS[len(self.admitted_WS) :]]

    def prefix_S(self, worker: int) -> list[int]:
        """Return, per slice, the sequence number up to which all of the worker's pushes have a result."""
        return self.ledger.last_seq_WS[worker]

    def gate_clock_E(self, worker: int, slices: list[int], clock: int) -> list[int]:
        """Return the worker's clock on each slice, as passed to the consistency model's gate."""
        return [clock] * len(slices)

    def clock_S(self, worker: int) -> list[int]:
        """Return the number of clocks that the worker has finished on each slice."""
        return self.ledger.clock_WS[worker]

    def clock_W(self, index: int) -> list[int]:
        """Return the number of clocks that each worker has finished on one slice."""
        return [clock_S[index] for clock_S in self.ledger.clock_WS]

    def resume_clock_S(self, worker: int) -> list[int]:
        """Return, per slice, the highest clock at which the worker can resume, given the clocks it has finished."""
        return self.ledger.clock_WS[worker]

    def admit(self, worker: int, index: int, seq: int, base: int, weight: float, clock: int) -> PushStatus | None:
        """Queue a push. Always returns None, because the result is known only after the commit."""
        self.admitted_WS[worker][index] = seq
        self.queue[index].append((Contribution(worker, seq, weight, clock), base))
        self.dirty.add(index)
        return None

    def close_clock(self, worker: int, slices: list[int], clock: int, base_E: list[int]) -> tuple[Record | None, bool]:
        """Close the worker's clock on these slices. Returns the log record and False, as the worker is never late."""
        return ClockFinished(worker, slices, clock), False

    def start_ready(self) -> list[Commit]:
        """Start and return the next commit of every idle slice that has a queued push."""
        if not self.dirty:
            return []
        free = [index for index in sorted(self.dirty) if self.queue[index] and self.in_flight[index] is None]
        self.dirty.clear()
        clocks = self.ledger.min_clock_E(free)
        lr_of = {clock: self.lr(clock) for clock in set(clocks)}
        return [self._start(index, lr_of[clock]) for index, clock in zip(free, clocks, strict=True)]

    def on_applied(self, commit: Commit) -> list[PushRefused]:
        """Free the slice for its next commit. Returns no refusals, since asynchronous pushes are never late."""
        self.in_flight[commit.slice] = None
        if self.queue[commit.slice]:
            self.dirty.add(commit.slice)
        return []

    def discard(self, worker: int) -> list[int]:
        """Drop the worker's queued pushes, except those in flight. Returns the last sequence number kept per slice."""
        kept_S = self.admitted_WS[worker]
        for index, queue in enumerate(self.queue):
            queued = sum(1 for push, _ in queue if push.worker == worker)
            if queued:
                kept_S[index] -= queued
                self.queue[index] = deque(item for item in queue if item[0].worker != worker)
        return kept_S.copy()

    def ahead(self, worker: int) -> list[tuple[int, int]]:
        """Return (slice, clock) for each of the worker's applied or in-flight pushes in an unfinished clock."""
        done = [(index, clock) for (w, index), clocks in self.ledger.ahead.items() if w == worker for clock in clocks]
        return done + [(index, push.clock) for index, _, push in self.uncommitted_pushes(worker) if push.weight]

    def uncommitted_pushes(self, worker: int) -> list[tuple[int, int, Contribution]]:
        """Return (slice, base version, push) for each of the worker's pushes whose commit is in flight."""
        in_flight = [(index, item[1], item[0]) for index, item in enumerate(self.in_flight) if item is not None]
        return [entry for entry in in_flight if entry[2].worker == worker]

    def restore_pending(self, pending: PendingPushes) -> None:
        """Requeue, after a failover, the pushes that their worker can no longer resend."""
        for slice, base, push in pending.pushes:
            admitted_S = self.admitted_WS[push.worker]
            admitted_S[slice] = max(admitted_S[slice], push.seq)
            self.queue[slice].append((push, base))
            self.dirty.add(slice)

    def joining_clock_S(self) -> list[int]:
        """Return a joining worker's clock per slice: the minimum over live workers, so that it never decreases."""
        return self.ledger.min_clock_S()

    def join(self, worker: int) -> None:
        """Do nothing: the ledger already holds the joining worker's clocks."""

    def leave(self, worker: int) -> None:
        """Do nothing: asynchronous commits never wait for a departed worker."""

    def set_blocked(self, worker: int, blocked: bool) -> None:
        """Do nothing: asynchronous commits never wait for a blocked worker."""

    def _start(self, index: int, lr: float) -> Commit:
        push, base = self.queue[index].popleft()
        self.in_flight[index] = push, base
        version, override_versions = self.ledger.version_S[index], self.override_versions[index]
        staleness = (
            version - base - (sum(1 for _ in takewhile(base.__lt__, override_versions)) if override_versions else 0)
        )
        number = self.ledger.steps_S[index] + (push.weight > 0)  # an override is not an optimizer step
        if not push.weight:
            override_versions.appendleft(version + 1)
        return Commit(index, version + 1, lr, number, staleness, base, (push,))
