"""Commits of models that apply on arrival: a queue per slice, one apply in flight each."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from itertools import takewhile

from ps.messages import Code
from ps.server.core.ledger import Ledger
from ps.server.core.log_records import Commit, Contribution, Finished, Record, Refused, Stays

NOTED_MAX = 1024  # a gradient that is more notes late is told to be later than it is


class Arrivals:
    """Every push is one commit, in the order of arrival."""

    def __init__(self, ledger: Ledger, lr: Callable[[int], float]) -> None:
        self.ledger, self.lr = ledger, lr
        self.admitted_WS = [last_S.copy() for last_S in ledger.last_WS]  # last push number taken
        # per slice: pushes and the versions they are based on
        self.queue: list[deque[tuple[Contribution, int]]] = [deque() for _ in ledger.ids_S]
        self.in_flight: list[tuple[Contribution, int] | None] = [None] * len(ledger.ids_S)
        # per slice: the last versions that differ by notes alone, newest first
        self.noted: list[deque[int]] = [deque(maxlen=NOTED_MAX) for _ in ledger.ids_S]
        self.touched: set[int] = set()

    def add_slices(self, count: int) -> None:
        for admitted_S in self.admitted_WS:
            admitted_S += [0] * count
        self.queue.extend(deque() for _ in range(count))
        self.in_flight.extend([None] * count)
        self.noted.extend(deque(maxlen=NOTED_MAX) for _ in range(count))

    def cut_E(self, slices: list[int], clock_W: list[int]) -> tuple[list[bool], bool]:
        """Which of these slices hold all that the live workers have pushed in so many clocks each; what they hold on
        top of it is in the ledger, and no slice is ever beyond."""
        rows = [(self.ledger.clock_WS[w], clock) for w, clock in enumerate(clock_W) if self.ledger.live_W[w]]
        return [all(clock_S[i] >= clock for clock_S, clock in rows) for i in slices], False

    def start_of_new(self, slice_E: list[int], clock_W: list[int]) -> tuple[list[int], list[list[int]]]:
        """The versions that new slices start with, and each worker's clock on each: nobody has anything open there."""
        return [0] * len(slice_E), [[clock] * len(slice_E) for clock in clock_W]

    def make_room(self, worker: int) -> None:
        """A row for every rank that the ledger knows."""
        self.admitted_WS += [last_S.copy() for last_S in self.ledger.last_WS[len(self.admitted_WS) :]]

    def prefix_S(self, worker: int) -> list[int]:
        """Per slice the last push number up to which all have a verdict."""
        return self.ledger.last_WS[worker]

    def gate_clock_E(self, worker: int, slices: list[int], clock: int) -> list[int]:
        """The worker's clock on these slices, as the gate asks for it."""
        return [clock] * len(slices)

    def clock_S(self, worker: int) -> list[int]:
        """Clocks that the worker has finished, per slice."""
        return self.ledger.clock_WS[worker]

    def clock_W(self, index: int) -> list[int]:
        """Clocks that each worker has finished on one slice."""
        return [clock_S[index] for clock_S in self.ledger.clock_WS]

    def standing_S(self, worker: int) -> list[int]:
        """Per slice the last clock at which the worker can stand, by what it has finished."""
        return self.ledger.clock_WS[worker]

    def take(self, worker: int, index: int, seq: int, base: int, weight: float, clock: int) -> Code | None:
        """Admits one push; None: its verdict comes with its commit."""
        self.admitted_WS[worker][index] = seq
        self.queue[index].append((Contribution(worker, seq, weight, clock), base))
        self.touched.add(index)
        return None

    def finish(self, worker: int, slices: list[int], clock: int, base_E: list[int]) -> tuple[Record | None, bool]:
        """The worker's clock is closed on these slices; it never comes too late."""
        return Finished(worker, slices, clock), False

    def due(self) -> list[Commit]:
        """Commits that can start now."""
        if not self.touched:
            return []
        free = [index for index in sorted(self.touched) if self.queue[index] and self.in_flight[index] is None]
        self.touched.clear()
        clocks = self.ledger.min_clock_E(free)
        lr_of = {clock: self.lr(clock) for clock in set(clocks)}
        return [self._start(index, lr_of[clock]) for index, clock in zip(free, clocks, strict=True)]

    def applied(self, commit: Commit) -> list[Refused]:
        """The commit is in the ledger: the slice is free for the next. Nothing is ever refused."""
        self.in_flight[commit.slice] = None
        if self.queue[commit.slice]:
            self.touched.add(commit.slice)
        return []

    def discard(self, worker: int) -> list[int]:
        """Forgets what the worker has queued and not in flight; returns per slice the last number still taken."""
        kept_S = self.admitted_WS[worker]
        for index, queue in enumerate(self.queue):
            mine = sum(1 for push, _ in queue if push.worker == worker)
            if mine:
                kept_S[index] -= mine
                self.queue[index] = deque(item for item in queue if item[0].worker != worker)
        return kept_S.copy()

    def ahead(self, worker: int) -> list[tuple[int, int]]:
        """(slice, clock) of each push in an unfinished clock that is applied, or will be."""
        done = [(index, clock) for (w, index), clocks in self.ledger.ahead.items() if w == worker for clock in clocks]
        return done + [(index, push.clock) for index, _, push in self.kept_of(worker) if push.weight]

    def kept_of(self, worker: int) -> list[tuple[int, int, Contribution]]:
        """(slice, base, push): what this worker has pushed that is taken and not in the ledger yet."""
        flying = [(index, item[1], item[0]) for index, item in enumerate(self.in_flight) if item is not None]
        return [one for one in flying if one[2].worker == worker]

    def put_back(self, stays: Stays) -> None:
        """A new primary has what nobody can push again."""
        for slice, base, push in stays.pushes:
            admitted_S = self.admitted_WS[push.worker]
            admitted_S[slice] = max(admitted_S[slice], push.seq)
            self.queue[slice].append((push, base))
            self.touched.add(slice)

    def joining_clock_S(self) -> list[int]:
        """The clock that a joiner has on each slice: the least of all live, so that no minimum goes back."""
        return self.ledger.min_clock_S()

    def join(self, worker: int) -> None:
        """The ledger has its clocks."""

    def leave(self, worker: int) -> None:
        """Nobody has waited for its pushes."""

    def rest(self, worker: int, resting: bool) -> None:
        """Nobody waits for pushes here."""

    def _start(self, index: int, lr: float) -> Commit:
        push, base = self.queue[index].popleft()
        self.in_flight[index] = push, base
        version, noted = self.ledger.version_S[index], self.noted[index]
        staleness = version - base - (sum(1 for _ in takewhile(base.__lt__, noted)) if noted else 0)
        number = self.ledger.number_S[index] + (push.weight > 0)  # a note is no step
        if not push.weight:
            noted.appendleft(version + 1)
        return Commit(index, version + 1, lr, number, staleness, base, (push,))
