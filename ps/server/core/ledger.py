"""The replicated numbers of one shard: what a follower must know to take over, changed only by records.

The primary decides and writes records; primary and follower both pass every record through `Ledger.apply`, in one
order, so they cannot differ. W: workers by rank; S: slices of this shard, by local index.
"""

from __future__ import annotations

from array import array
from collections.abc import Iterable, Sequence

import numpy as np

from ps.messages import Code
from ps.server.core.log_records import (
    Added,
    Commit,
    Finished,
    Initialised,
    Joined,
    Left,
    LrChanged,
    Record,
    Refused,
    Resumed,
)
from ps.types import Array

VERDICTS_KEPT = 64  # per worker and slice; a worker has fewer pushes of one slice in flight


class Ledger:
    """Versions, clocks, push numbers, verdicts, members and rates of one shard."""

    def __init__(self, workers: int) -> None:
        self.ids_S: list[int] = []
        self.version_S: list[int] = []
        self.changed_S: list[int] = []  # the last version to which somebody contributed
        self.number_S: list[int] = []
        self.ready_S: list[bool] = []
        self.unready = 0  # slices without values
        self.clock_WS: list[list[int]] = [[] for _ in range(workers)]
        self.last_WS: list[list[int]] = [[] for _ in range(workers)]  # last push number with a final verdict
        self.verdict_WSK = [array("q") for _ in range(workers)]  # of a worker: VERDICTS_KEPT for each slice
        self.ahead: dict[tuple[int, int], list[int]] = {}  # (worker, slice) -> clocks of pushes in unfinished clocks
        self.live_W = [True] * workers
        self.done_W = [False] * workers
        self.joined_W = [False] * workers  # its last Join was that of a new member
        self.incarnation_W = [0] * workers
        self.planned = workers
        self.rates: list[LrChanged] = []
        # per slice: the least clock of all live workers, and how many of them have it; 0: not known
        self._least_S: list[int] = []
        self._slowest_S: list[int] = []
        self.has_moved = True  # some least clock may be another than when somebody has last looked
        self._count()

    def apply(self, record: Record) -> None:
        """The only way these numbers change."""
        if isinstance(record, Commit):
            self._commit(record)
        elif isinstance(record, Finished):
            self._finish(record.worker, record.slices, record.clock)
        else:
            self._apply_rare(record)

    def _apply_rare(self, record: Record) -> None:
        match record:
            case Refused(worker, index, seq, version):
                self._settle(worker, index, seq, -version - 1)
            case Joined(worker, incarnation, clock_S):
                self.make_room(worker)
                self.joined_W[worker] = not self.live_W[worker]
                self.live_W[worker], self.done_W[worker] = True, False
                self.incarnation_W[worker] = incarnation
                self.clock_WS[worker] = clock_S.copy()
                self._count()
            case Left(worker, incarnation, done):
                self.make_room(worker)
                self.live_W[worker], self.done_W[worker] = False, done
                self.incarnation_W[worker] = incarnation
                self._count()
            case Added():
                self._add(record)
            case Initialised(slices):
                self._are_ready(slices)
            case Resumed(slices, number_E, ahead):
                self._are_ready(slices)
                for index, number in zip(slices, number_E, strict=True):
                    self.number_S[index] = number
                for worker, index, clock in ahead:
                    self.ahead.setdefault((worker, index), []).append(clock)
            case LrChanged():
                self.rates.append(record)
                self.rates.sort(key=lambda change: change.at_clock)  # stable: of equal clocks the last said holds
            case _:
                pass  # about values only

    def verdict(self, worker: int, index: int, seq: int) -> tuple[Code, int]:
        """The stored verdict of a push number <= last: (code, version)."""
        stored = self.verdict_WSK[worker][index * VERDICTS_KEPT + seq % VERDICTS_KEPT]
        return (Code.APPLIED, stored) if stored >= 0 else (Code.LATE, -stored - 1)

    def _count(self) -> None:
        """Who is live has changed.

        sharing: workers by whom models that apply on arrival divide the rate: the live ones, and of those the run began
        with also who is done: a step of the others must not grow because of that. Who was lost does not count.
        """
        self.live = sum(self.live_W)
        self.first_live = self.live_W.index(True) if self.live else 0
        self.sharing = max(self.live, min(self.live + sum(self.done_W), self.planned), 1)
        self._live_rows: list[list[int]] = []  # of `clock_WS`, once somebody asks
        self._slowest_S = [0] * len(self.ids_S)

    def min_clock(self, index: int) -> int:
        """The least clock that all live workers have finished on this slice; with nobody live, the largest finished."""
        if not self._slowest_S[index]:
            if not self.live:
                return max([clock_S[index] for clock_S in self.clock_WS], default=0)
            if not self._live_rows:
                pairs = zip(self.clock_WS, self.live_W, strict=True)
                self._live_rows = [clock_S for clock_S, is_live in pairs if is_live]
            clocks = [clock_S[index] for clock_S in self._live_rows]
            self._least_S[index] = least = min(clocks)
            self._slowest_S[index] = clocks.count(least)
        return self._least_S[index]

    def min_clock_E(self, index_E: Iterable[int]) -> list[int]:
        """The same of these slices."""
        least_S, slowest_S = self._least_S, self._slowest_S
        return [least_S[index] if slowest_S[index] else self.min_clock(index) for index in index_E]

    def min_clock_S(self) -> list[int]:
        """The same of all slices."""
        return self.min_clock_E(range(len(self.ids_S)))

    def lr(self, clock: int, scheduled: float) -> float:
        """The rate in force at `clock`: the last `set_lr` up to it, else what the schedule says."""
        for change in reversed(self.rates):
            if change.at_clock <= clock:
                return change.lr
        return scheduled

    def make_room(self, worker: int) -> None:
        """Rows up to this rank; new ones are not live."""
        missing, slices = worker + 1 - len(self.live_W), len(self.ids_S)
        for _ in range(missing):
            self.live_W.append(False)
            self.done_W.append(False)
            self.joined_W.append(False)
            self.incarnation_W.append(0)
            self.clock_WS.append([0] * slices)
            self.last_WS.append([0] * slices)
            self.verdict_WSK.append(_zeros(slices * VERDICTS_KEPT))

    # ---- as arrays --------------------------------------------------------------------------------------------------

    def arrays(self) -> list[Array]:
        """Every number but rates and clocks ahead, for another server: what `restore` takes."""
        rows = (self.ids_S, self.version_S, self.number_S, self.ready_S)
        members = (self.live_W, self.done_W, self.joined_W, self.incarnation_W)
        workers, slices = len(self.live_W), len(self.ids_S)
        squares = [np.array(one, np.int64).reshape(workers, slices) for one in (self.clock_WS, self.last_WS)]
        verdicts = np.frombuffer(b"".join(self.verdict_WSK), np.int64).reshape(workers, slices * VERDICTS_KEPT)
        return [*(np.array(one, np.int64) for one in (*rows, *members)), *squares, verdicts]

    def restore(
        self,
        planned: int,
        arrays: Sequence[Array],
        rates: list[LrChanged],
        ahead: dict[tuple[int, int], list[int]],
    ) -> None:
        """Takes over all numbers of another ledger."""
        ids, version, number, ready, live, done, joined, incarnation, clock, last, verdict = arrays
        self.ids_S, self.version_S, self.number_S = ids.tolist(), version.tolist(), number.tolist()
        self.ready_S, self.live_W = (ready > 0).tolist(), (live > 0).tolist()
        self.done_W, self.joined_W = (done > 0).tolist(), (joined > 0).tolist()
        self.incarnation_W, self.clock_WS, self.last_WS = incarnation.tolist(), clock.tolist(), last.tolist()
        self.verdict_WSK = [array("q", row.tobytes()) for row in verdict]
        self.planned, self.rates, self.ahead = planned, rates, ahead
        self.changed_S = self.version_S.copy()  # at the latest
        self.unready = self.ready_S.count(False)
        self._least_S = [0] * len(self.ids_S)
        self._count()

    def state(self) -> list[bytes]:
        """Every number, as bytes: equal on primary and follower at the same place in the log."""
        rates = np.array([(change.lr, change.at_clock) for change in self.rates])
        ahead = np.array([(*key, clock) for key, clocks in sorted(self.ahead.items()) for clock in clocks], np.int64)
        return [array.tobytes() for array in (*self.arrays(), rates, ahead)]

    # ---- records ----------------------------------------------------------------------------------------------------

    def _commit(self, commit: Commit) -> None:
        index, version, clock = commit.slice, commit.version, commit.clock
        self.version_S[index], self.number_S[index] = version, commit.number
        if commit.contributions:
            self.changed_S[index] = version
        counts, first = not commit.finished, index * VERDICTS_KEPT  # else the clocks follow below
        for push in commit.contributions:
            worker, seq, last_S = push.worker, push.seq, self.last_WS[push.worker]
            self.verdict_WSK[worker][first + seq % VERDICTS_KEPT] = version
            if seq > last_S[index]:
                last_S[index] = seq
            # a note may come twice
            if counts and push.weight and push.clock >= self.clock_WS[worker][index]:
                if clocks := self.ahead.get((worker, index)):
                    clocks.append(push.clock)
                else:
                    self.ahead[worker, index] = [push.clock]
        for worker in commit.finished:
            self.clock_WS[worker][index] = max(self.clock_WS[worker][index], clock)
        for worker, seq in commit.late:
            self._settle(worker, index, seq, -version - 1)
        if commit.finished:
            self._slowest_S[index] = 0

    def _settle(self, worker: int, index: int, seq: int, stored: int) -> None:
        self.verdict_WSK[worker][index * VERDICTS_KEPT + seq % VERDICTS_KEPT] = stored
        last_S = self.last_WS[worker]
        if seq > last_S[index]:
            last_S[index] = seq

    def _finish(self, worker: int, slices: list[int], clock: int) -> None:
        clock_S, least_S, slowest_S = self.clock_WS[worker], self._least_S, self._slowest_S
        counts = self.live_W[worker]
        for index in slices:
            if (before := clock_S[index]) < clock:
                clock_S[index] = clock
                if counts and slowest_S[index] and before == least_S[index]:
                    slowest_S[index] -= 1
                self.has_moved |= not slowest_S[index]
        if self.ahead:
            self._forget_ahead(worker, slices)

    def _forget_ahead(self, worker: int, slices: list[int]) -> None:
        ahead, finished_S = self.ahead, self.clock_WS[worker]
        for index in slices:
            clocks = ahead.pop((worker, index), None)
            if clocks and max(clocks) >= finished_S[index]:
                ahead[worker, index] = [clock for clock in clocks if clock >= finished_S[index]]

    def _are_ready(self, slices: list[int]) -> None:
        for index in slices:
            self.ready_S[index] = True
        self.unready = self.ready_S.count(False)

    def _add(self, added: Added) -> None:
        count = len(added.ids)
        self.ids_S += added.ids
        self.version_S += added.version_E
        self.changed_S += added.version_E
        self.number_S += [0] * count
        self.ready_S += [False] * count
        self.unready += count
        for clock_S, clock_E in zip(self.clock_WS, added.clock_WE[: len(self.clock_WS)], strict=True):
            clock_S += clock_E
        for last_S, verdict_SK in zip(self.last_WS, self.verdict_WSK, strict=True):
            last_S += [0] * count
            verdict_SK.extend(_zeros(count * VERDICTS_KEPT))
        self._least_S += [0] * count
        self._slowest_S += [0] * count


def _zeros(count: int) -> array[int]:
    return array("q", bytes(8 * count))
