"""A shard's replicated bookkeeping state: everything besides the parameters that a follower needs to take over.

The primary makes decisions and writes them as log records. Primary and follower pass every record through
`Ledger.apply` in the same order, so their ledgers cannot diverge.

W: workers by rank. S: slices of this shard by local index. K: stored push results.
"""

from __future__ import annotations

from array import array
from collections.abc import Iterable, Sequence

import numpy as np

from ps.messages import PushStatus
from ps.server.core.log_records import (
    ClockFinished,
    Commit,
    LrChanged,
    PushRefused,
    Record,
    SlicesAdded,
    SlicesInitialized,
    SlicesRestored,
    WorkerJoined,
    WorkerLeft,
)
from ps.types import Array

RESULTS_RETAINED = 64  # per worker and slice; more than a worker can have in flight for one slice


class Ledger:
    """The versions, clocks, push sequence numbers, push results, membership and learning rates of one shard."""

    def __init__(self, workers: int) -> None:
        self.ids_S: list[int] = []
        self.version_S: list[int] = []
        self.changed_S: list[int] = []  # last version whose commit contained a push
        self.steps_S: list[int] = []  # optimizer steps taken
        self.ready_S: list[bool] = []  # whether the slice has initial values
        self.uninitialized = 0  # number of slices without initial values
        self.clock_WS: list[list[int]] = [[] for _ in range(workers)]
        self.last_seq_WS: list[list[int]] = [[] for _ in range(workers)]  # last sequence number with a final result
        # per worker: a ring buffer of push results for each slice
        self.result_WSK = [array("q") for _ in range(workers)]
        # (worker, slice) -> clocks of applied pushes whose clock the worker has not finished
        self.ahead: dict[tuple[int, int], list[int]] = {}
        self.live_W = [True] * workers
        self.done_W = [False] * workers
        self.joined_W = [False] * workers  # whether the last Join added a member, as opposed to restarting one
        self.incarnation_W = [0] * workers
        self.planned_workers = workers
        self.rates: list[LrChanged] = []  # `set_lr` changes, sorted by clock
        # Per slice: the cached minimum clock of the live workers, and how many are at it (0 invalidates the cache).
        self._min_clock_S: list[int] = []
        self._at_min_S: list[int] = []
        self.min_clock_changed = True  # a minimum clock may have changed since the shard last cleared this flag
        self._recount_workers()

    def apply(self, record: Record) -> None:
        """Update the ledger with one log record."""
        if isinstance(record, Commit):
            self._commit(record)
        elif isinstance(record, ClockFinished):
            self._finish(record.worker, record.slices, record.clock)
        else:
            self._apply_rare(record)

    def _apply_rare(self, record: Record) -> None:
        match record:
            case PushRefused(worker, index, seq, version):
                self._store_result(worker, index, seq, -version - 1)
            case WorkerJoined(worker, incarnation, clock_S):
                self.ensure_rank(worker)
                self.joined_W[worker] = not self.live_W[worker]
                self.live_W[worker], self.done_W[worker] = True, False
                self.incarnation_W[worker] = incarnation
                self.clock_WS[worker] = clock_S.copy()
                self._recount_workers()
            case WorkerLeft(worker, incarnation, done):
                self.ensure_rank(worker)
                self.live_W[worker], self.done_W[worker] = False, done
                self.incarnation_W[worker] = incarnation
                self._recount_workers()
            case SlicesAdded():
                self._add(record)
            case SlicesInitialized(slices):
                self._mark_ready(slices)
            case SlicesRestored(slices, number_E, ahead):
                self._mark_ready(slices)
                for index, number in zip(slices, number_E, strict=True):
                    self.steps_S[index] = number
                for worker, index, clock in ahead:
                    self.ahead.setdefault((worker, index), []).append(clock)
            case LrChanged():
                self.rates.append(record)
                # stable sort: for equal clocks, the last change wins
                self.rates.sort(key=lambda change: change.at_clock)
            case _:
                pass  # the remaining records affect only the parameter store

    def push_result(self, worker: int, index: int, seq: int) -> tuple[PushStatus, int]:
        """Return the stored (code, version) of a push that already has a final result."""
        stored = self.result_WSK[worker][index * RESULTS_RETAINED + seq % RESULTS_RETAINED]
        return (PushStatus.APPLIED, stored) if stored >= 0 else (PushStatus.LATE, -stored - 1)

    def _recount_workers(self) -> None:
        """Recompute the worker counts after a membership change.

        `effective_workers` is the count by which asynchronous models divide the learning rate. It includes finished
        workers, up to the planned count, so that the remaining workers' steps do not grow when one finishes. Lost
        workers are excluded.
        """
        self.live = sum(self.live_W)
        self.first_live = self.live_W.index(True) if self.live else 0
        self.effective_workers = max(self.live, min(self.live + sum(self.done_W), self.planned_workers), 1)
        self._live_rows: list[list[int]] = []  # rows of `clock_WS`, collected lazily
        self._at_min_S = [0] * len(self.ids_S)

    def min_clock(self, index: int) -> int:
        """Return the minimum finished clock of the live workers on a slice, or the maximum of all if none is live."""
        if not self._at_min_S[index]:
            if not self.live:
                return max([clock_S[index] for clock_S in self.clock_WS], default=0)
            if not self._live_rows:
                pairs = zip(self.clock_WS, self.live_W, strict=True)
                self._live_rows = [clock_S for clock_S, is_live in pairs if is_live]
            clocks = [clock_S[index] for clock_S in self._live_rows]
            self._min_clock_S[index] = minimum = min(clocks)
            self._at_min_S[index] = clocks.count(minimum)
        return self._min_clock_S[index]

    def min_clock_E(self, index_E: Iterable[int]) -> list[int]:
        """Return the minimum finished clock of the live workers on each of the given slices."""
        min_clock_S, at_min_S = self._min_clock_S, self._at_min_S
        return [min_clock_S[index] if at_min_S[index] else self.min_clock(index) for index in index_E]

    def min_clock_S(self) -> list[int]:
        """Return the minimum finished clock of the live workers on every slice."""
        return self.min_clock_E(range(len(self.ids_S)))

    def lr(self, clock: int, scheduled: float) -> float:
        """Return the learning rate at `clock`: the latest `set_lr` value in effect, or else `scheduled`."""
        for change in reversed(self.rates):
            if change.at_clock <= clock:
                return change.lr
        return scheduled

    def ensure_rank(self, worker: int) -> None:
        """Extend the per-worker state up to this rank. Added workers are not live."""
        missing, slices = worker + 1 - len(self.live_W), len(self.ids_S)
        for _ in range(missing):
            self.live_W.append(False)
            self.done_W.append(False)
            self.joined_W.append(False)
            self.incarnation_W.append(0)
            self.clock_WS.append([0] * slices)
            self.last_seq_WS.append([0] * slices)
            self.result_WSK.append(_zeros(slices * RESULTS_RETAINED))

    # ---- serialization ----

    def arrays(self) -> list[Array]:
        """Export the ledger as arrays for `restore`, without learning rates and the pushes of unfinished clocks."""
        rows = (self.ids_S, self.version_S, self.steps_S, self.ready_S)
        members = (self.live_W, self.done_W, self.joined_W, self.incarnation_W)
        workers, slices = len(self.live_W), len(self.ids_S)
        matrices = [np.array(field, np.int64).reshape(workers, slices) for field in (self.clock_WS, self.last_seq_WS)]
        results = np.frombuffer(b"".join(self.result_WSK), np.int64).reshape(workers, slices * RESULTS_RETAINED)
        return [*(np.array(field, np.int64) for field in (*rows, *members)), *matrices, results]

    def restore(
        self,
        planned: int,
        arrays: Sequence[Array],
        rates: list[LrChanged],
        ahead: dict[tuple[int, int], list[int]],
    ) -> None:
        """Replace this ledger's contents with those exported by another ledger."""
        ids, version, number, ready, live, done, joined, incarnation, clock, last, results = arrays
        self.ids_S, self.version_S, self.steps_S = ids.tolist(), version.tolist(), number.tolist()
        self.ready_S, self.live_W = (ready > 0).tolist(), (live > 0).tolist()
        self.done_W, self.joined_W = (done > 0).tolist(), (joined > 0).tolist()
        self.incarnation_W, self.clock_WS, self.last_seq_WS = incarnation.tolist(), clock.tolist(), last.tolist()
        self.result_WSK = [array("q", row.tobytes()) for row in results]
        self.planned_workers, self.rates, self.ahead = planned, rates, ahead
        self.changed_S = self.version_S.copy()  # an upper bound
        self.uninitialized = self.ready_S.count(False)
        self._min_clock_S = [0] * len(self.ids_S)
        self._recount_workers()

    def state(self) -> list[bytes]:
        """Serialize the whole ledger. Primary and follower give identical bytes at the same log position."""
        rates = np.array([(change.lr, change.at_clock) for change in self.rates])
        ahead = np.array([(*key, clock) for key, clocks in sorted(self.ahead.items()) for clock in clocks], np.int64)
        return [array.tobytes() for array in (*self.arrays(), rates, ahead)]

    # ---- records ----------------------------------------------------------------------------------------------------

    def _commit(self, commit: Commit) -> None:
        index, version, clock = commit.slice, commit.version, commit.clock
        self.version_S[index], self.steps_S[index] = version, commit.number
        if commit.contributions:
            self.changed_S[index] = version
        # synchronous commits advance the clocks below instead
        track_ahead, offset = not commit.finished, index * RESULTS_RETAINED
        for push in commit.contributions:
            worker, seq, last_S = push.worker, push.seq, self.last_seq_WS[push.worker]
            self.result_WSK[worker][offset + seq % RESULTS_RETAINED] = version
            if seq > last_S[index]:
                last_S[index] = seq
            # overrides (weight 0) are safe to repeat, so they are not tracked
            if track_ahead and push.weight and push.clock >= self.clock_WS[worker][index]:
                if clocks := self.ahead.get((worker, index)):
                    clocks.append(push.clock)
                else:
                    self.ahead[worker, index] = [push.clock]
        for worker in commit.finished:
            self.clock_WS[worker][index] = max(self.clock_WS[worker][index], clock)
        for worker, seq in commit.late:
            self._store_result(worker, index, seq, -version - 1)
        if commit.finished:
            self._at_min_S[index] = 0

    def _store_result(self, worker: int, index: int, seq: int, stored: int) -> None:
        self.result_WSK[worker][index * RESULTS_RETAINED + seq % RESULTS_RETAINED] = stored
        last_S = self.last_seq_WS[worker]
        if seq > last_S[index]:
            last_S[index] = seq

    def _finish(self, worker: int, slices: list[int], clock: int) -> None:
        clock_S, min_clock_S, at_min_S = self.clock_WS[worker], self._min_clock_S, self._at_min_S
        is_live = self.live_W[worker]
        for index in slices:
            if (before := clock_S[index]) < clock:
                clock_S[index] = clock
                if is_live and at_min_S[index] and before == min_clock_S[index]:
                    at_min_S[index] -= 1
                self.min_clock_changed |= not at_min_S[index]
        if self.ahead:
            self._forget_ahead(worker, slices)

    def _forget_ahead(self, worker: int, slices: list[int]) -> None:
        ahead, finished_S = self.ahead, self.clock_WS[worker]
        for index in slices:
            clocks = ahead.pop((worker, index), None)
            if clocks and max(clocks) >= finished_S[index]:
                ahead[worker, index] = [clock for clock in clocks if clock >= finished_S[index]]

    def _mark_ready(self, slices: list[int]) -> None:
        for index in slices:
            self.ready_S[index] = True
        self.uninitialized = self.ready_S.count(False)

    def _add(self, added: SlicesAdded) -> None:
        count = len(added.ids)
        self.ids_S += added.ids
        self.version_S += added.version_E
        self.changed_S += added.version_E
        self.steps_S += [0] * count
        self.ready_S += [False] * count
        self.uninitialized += count
        for clock_S, clock_E in zip(self.clock_WS, added.clock_WE[: len(self.clock_WS)], strict=True):
            clock_S += clock_E
        for last_S, result_SK in zip(self.last_seq_WS, self.result_WSK, strict=True):
            last_S += [0] * count
            result_SK.extend(_zeros(count * RESULTS_RETAINED))
        self._min_clock_S += [0] * count
        self._at_min_S += [0] * count


def _zeros(count: int) -> array[int]:
    return array("q", bytes(8 * count))
