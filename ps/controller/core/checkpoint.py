"""When a checkpoint is made, of which clock, and whether all its parts are there. No I/O."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from typing import Protocol

import numpy as np

from ps.checkpoint.series import shard_file, worker_file
from ps.config.every import Every
from ps.intervals import Spans
from ps.messages import Cut, KeepState, Written
from ps.types import Clock, PeerId, server_peer, worker_peer

LAST_S = 300.0  # that the end of a run waits for one
RETRY_S = 1.0  # before the first clock there is nothing to keep


@dataclass
class Made:
    """One checkpoint, complete or on its way. clock: of the cut; 0: each worker has one of its own, see `clocks`."""

    cut: int
    number: int
    clock: int
    began: float
    leased: Mapping[str, Spans]  # what was done of each data set when it began, also by who is gone
    clocks: dict[int, int] = field(default_factory=dict)  # of each worker whose state is in it
    parts: dict[str, Written] = field(default_factory=dict)
    seconds: float = 0.0
    why: str = ""  # it has failed

    @property
    def nbytes(self) -> int:
        """Of all parts."""
        return sum(part.nbytes for part in self.parts.values())


class Run(Protocol):
    """What it has to know of the job."""

    def clocks(self) -> dict[int, int]: ...  # of the workers that run; empty once the job ends
    def holders(self) -> list[int]: ...  # shards that hold slices; empty before there are values
    def leased(self) -> Mapping[str, Spans]: ...  # what is done of each data set
    def post(self, to: PeerId, body: object) -> None: ...


class Checkpoints:
    """One at a time. The cut lies ahead of all workers, and is tried again where somebody was faster.

    exact: servers commit clock by clock, so all states are of one clock, a multiple of `stretch`. Else each worker says
    at which it has kept its state, and each slice waits for these; the `parts` of a replica keep theirs at one clock.
    finish: makes one of the parts that are there, or lets go of them, sets `last` and `failed`, and `number` to that of
    the next one, by any thread.
    """

    def __init__(
        self,
        run: Run,
        every: Every,
        exact: bool,
        stretch: int,
        number: int,
        finish: Callable[[Made], None],
        parts: int = 1,
    ) -> None:
        self._run, self._every, self._exact, self._stretch, self._parts = run, every, exact, stretch, parts
        self.every_s = every.seconds  # 0: it counts clocks
        self.began_from = 0  # the number of the one that the run goes on from
        self.number, self._finish = number, finish  # 0: the last one is still being finished
        self._cut = 0
        self._made: Made | None = None  # under way
        self._awaited: set[int] = set()  # workers that have not said at which clock
        self._asked: dict[int, int] = {}  # the clock that each was told; 0: any
        self._owed: set[str] = set()  # files that are to come
        self._ahead = 1  # clocks by which the cut lies ahead of what is known
        self._due_at = float("inf")
        self._due_clock = every.clocks
        self._now = 0.0
        self.last: Made | None = None  # that is whole
        self.failed = ""  # why the last one could not be made
        self._is_finalizing = False
        self._through_at = float("inf")  # when all workers were

    # ---- when -------------------------------------------------------------------------------------------------------

    def begin(self, now: float) -> None:
        """The first clock is finished: the time until the first checkpoint runs."""
        if not self._every.clocks:
            self._due_at = min(self._due_at, now + self._every.seconds)

    def begin_again(self, now: float) -> None:
        """In a controller that was started again: its cuts have numbers that servers and workers have not seen."""
        self._cut = int(now * 1e6)
        self.begin(now)

    def schedule_after(self, clock: int) -> None:
        """If the interval is measured in clocks, schedule the next checkpoint for its first multiple after `clock`."""
        if self._every.clocks:
            self._due_clock = _round_up(clock + 1, self._every.clocks)

    def next_timer(self) -> float:
        """When `on_timer` has something to do."""
        return self._due_at

    def on_timer(self, now: float) -> None:
        """Begins one that is due."""
        self._now = now
        if now >= self._due_at:
            self.make()

    def on_clock(self, now: float) -> None:
        """A worker has told its clock. Where all states are of one clock the cut is told well ahead."""
        self._now = now
        if not self._every.clocks or self._made is not None:
            return
        if self._exact or min(self._run.clocks().values(), default=0) >= self._due_clock:
            self.make()

    def hurry(self, now: float) -> None:
        """One of the next clock that can be had: the run is about to end."""
        self._now, self._every, self._ahead = now, Every(seconds=float("inf")), 1
        if self._made is None or not self._made.parts:  # else none can be there sooner than this one
            self.make()

    def make(self, at: int = 0) -> None:
        """Begins one, of this clock or a later one; 0: soon. One that is under way is given up."""
        clocks, holders = self._run.clocks(), self._run.holders()
        self._made, self._due_at = None, float("inf")
        if not clocks or not holders or not self.number:
            self._due_at = self._now + RETRY_S
            return
        clock = self._cut_from(max(at, max(clocks.values()) + self._ahead)) if self._exact else 0
        self._cut += 1
        self._made = Made(self._cut, self.number, clock, self._now, self._run.leased())
        self._awaited, self._asked = set(clocks), self._clocks_asked(clocks, clock)
        self._owed = {worker_file(self.number, rank) for rank in clocks}
        self._owed |= {shard_file(self.number, shard) for shard in holders}
        for rank in sorted(clocks):
            self._run.post(worker_peer(rank), KeepState(self._cut, self.number, Clock(self._asked[rank])))
        if self._exact:
            self._tell_shards([clock])

    def _clocks_asked(self, clocks: Mapping[int, int], clock: int) -> dict[int, int]:
        """clock: that of all; 0: each has its own, but parts of one replica the same."""
        if clock or self._parts == 1:
            return dict.fromkeys(clocks, clock)
        latest: dict[int, int] = {}
        for rank, reached in clocks.items():
            latest[rank // self._parts] = max(latest.get(rank // self._parts, 0), reached)
        step = self._stretch  # workers keep their state between two exchanges alone
        return {rank: _round_up(latest[rank // self._parts] + self._ahead, step) for rank in clocks}

    def _cut_from(self, clock: int) -> int:
        """Return the earliest cut at or after `clock`: the first exchange at or after the end of an interval."""
        previous_exchange = _round_up(clock, self._stretch) - self._stretch
        return _round_up(_round_up(previous_exchange + 1, self._every.clocks or 1), self._stretch)

    def _tell_shards(self, clock_W: list[int]) -> None:
        for shard in self._run.holders():
            self._run.post(server_peer(shard), Cut(self._cut, self.number, np.array(clock_W)))

    # ---- what comes back --------------------------------------------------------------------------------------------

    def kept(self, rank: int, cut: int, clock: int, now: float) -> None:
        """A worker has taken its state."""
        self._now, made = now, self._made
        if made is None or cut != made.cut:
            return
        if (asked := self._asked[rank]) and clock != asked:
            self._ahead = 2 * self._ahead + clock - asked
            self.make(clock + self._ahead)
            return
        made.clocks[rank] = clock
        self._awaited.discard(rank)
        if not self._awaited and not self._exact:  # now servers can know which clocks they wait for
            self._tell_shards([made.clocks.get(other, 0) for other in range(max(made.clocks) + 1)])

    def passed(self, cut: int, now: float) -> None:
        """A shard has gone beyond the cut, or has got new slices."""
        self._now = now
        if self._made is not None and cut == self._made.cut:
            self._ahead *= 2
            self.make()

    def again(self) -> None:
        """One that is under way is given up for another."""
        if self._made is not None:
            self.make()

    def met(self) -> None:
        """All workers have been at a barrier: states from before it do not go with those from behind it."""
        if self._awaited and not self._exact:
            self.again()

    def outlasts(self, now: float) -> bool:
        """All workers are through, and one that has their states is not whole yet."""
        self._through_at = min(self._through_at, now)
        is_under_way = self._made is not None or self._is_finalizing
        return is_under_way and now < self._through_at + LAST_S

    def gone(self, rank: int) -> None:
        """This worker is done, or lost. What is under way goes on if it has its state, else another begins without."""
        if self._made is not None and worker_file(self._made.number, rank) not in self._made.parts:
            self.make()

    def written(self, part: Written, now: float) -> None:
        """A part is there, or cannot be."""
        self._now, made = now, self._made
        if made is None or part.cut != made.cut:
            return
        if part.why:
            self._leave(made, f"checkpoint {made.number}: {part.name}: {part.why}")
            return
        made.parts[part.name] = part
        self._owed.discard(part.name)
        if not self._owed:
            made.seconds = self._now - made.began
            self._leave(made)

    def on_finalized(self, next_number: int, error: str) -> None:
        """Record that the `finish` callback has completed its I/O. May be called from any thread.

        Args:
            next_number: Number of the next checkpoint, or 0 if no more can be written.
            error: What went wrong, or empty on success.
        """
        self.failed, self._is_finalizing = error, False
        self.number = next_number  # set last, because it allows the next checkpoint to start

    def _leave(self, made: Made, why: str = "") -> None:
        """Nothing more comes of its parts, and the next one is due. why: it has failed."""
        self._made, self.number, made.why = None, 0, why
        self._ahead = max(self._ahead // 2, 1)  # steps may take longer now
        self._is_finalizing = True
        self._finish(made)
        if self._every.clocks:
            self.schedule_after(made.clock or min(made.clocks.values(), default=0))
        else:
            self._due_at = self._now + self._every.seconds


def _round_up(clock: int, step: int) -> int:
    return -(-clock // step) * step
