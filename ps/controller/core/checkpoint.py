"""Checkpoint coordination: when to start one, at which clock, and whether all its files have been written.

A *cut* is the set of worker clocks at which a checkpoint captures the job. Fields named `cut` hold the id of one
attempt to capture it. Without a common clock, workers hold their updates back until the shards have captured the cut;
see `ps.messages.checkpoint_hold`.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from typing import Any, Protocol

import numpy as np

from ps.checkpoint.numbered_checkpoints import shard_file, worker_file
from ps.config.every import CheckpointInterval
from ps.consistency import Consistency, Gather
from ps.controller.core.checkpoint_hold import CheckpointHold
from ps.intervals import Spans
from ps.messages import (
    CaptureState,
    CheckpointCut,
    CheckpointFileWritten,
    CutMissed,
    CutTaken,
    Holding,
    HoldReleased,
    StateCaptured,
)
from ps.types import Clock, PeerId, server_peer, worker_peer

FINAL_CHECKPOINT_TIMEOUT_S = 300.0  # maximum time that the writing of a checkpoint may make no progress
RETRY_S = 1.0  # retry delay if a checkpoint cannot start yet
FINAL_RETRY_S = 0.05  # the same, if the job is waiting to stop


@dataclass
class JobEnding:
    """What a checkpoint without live workers knows about their states. See `ps.controller.core.exit_checkpoint`."""

    cause: str
    is_exact: bool = False  # it is as good as a checkpoint that the workers took part in
    files: dict[int, tuple[str, int]] = field(default_factory=dict)  # rank -> (file, clock) of its exit state
    exact_ranks: set[int] = field(default_factory=set)  # those whose exit state matches the servers' cut
    trained_clocks: dict[int, int] = field(default_factory=dict)  # where ranks resume, if closing skipped clocks


@dataclass
class CheckpointAttempt:
    """A checkpoint that is in progress or finished."""

    cut: int  # id of this attempt; a retry keeps the checkpoint number but gets a new id
    number: int
    clock: int  # clock of the cut, or 0 if each worker has its own (see `clocks`)
    started_at: float
    leased: Mapping[str, Spans]  # completed ranges per dataset at the start, including those of departed workers
    data: Mapping[str, Any] = field(default_factory=dict)  # the datasets' records at the start
    clocks: dict[int, int] = field(default_factory=dict)  # rank -> clock of its saved state
    files: dict[str, CheckpointFileWritten] = field(default_factory=dict)
    seconds: float = 0.0
    error: str = ""  # empty unless the checkpoint failed
    is_final: bool = False  # the job ends with it
    is_hopeless: bool = False  # it failed in a way that another attempt would too
    is_redundant: bool = False  # it adds nothing to the newest checkpoint, so it is discarded
    ending: JobEnding | None = None  # set if it is written without live workers

    @property
    def nbytes(self) -> int:
        """The total size of the files written so far."""
        return sum(file.nbytes for file in self.files.values())


class CheckpointedJob(Protocol):
    """The job state and messaging that checkpoint coordination needs from the controller."""

    def clocks(self) -> dict[int, int]: ...  # by rank of the running workers
    def nonempty_shards(self) -> list[int]: ...  # shards that hold slices; empty until they are initialized
    def completed_ranges(self) -> Mapping[str, Spans]: ...  # completed ranges per leased dataset
    def data_records(self) -> Mapping[str, Any]: ...
    def departed_clock(self) -> int: ...  # the highest clock of a finished or lost worker, or 0
    def waiting_rank(self) -> int: ...  # a worker that waits at a barrier or for a data lease, or -1
    def post(self, to: PeerId, body: object) -> None: ...


class CheckpointCoordinator:
    """The state machine that takes one checkpoint at a time while training continues.

    It chooses a cut ahead of all workers and retries with a later one if a worker or shard has already passed it.

    Args:
        every: The checkpoint interval, in seconds or clocks.
        exact: Servers commit clock by clock, so all state is saved at one clock. Otherwise each worker reports the
            clock of its saved state, and each slice is saved once it has reached those clocks.
        exchange_period: Clocks between a worker's exchanges with the servers. State is saved only at an exchange.
        number: Number of the first checkpoint to write.
        finish: Commits a checkpoint's files and sets `last`, or discards them after a failure. It must then call
            `on_finalized`, from any thread.
        stages: Number of pipeline stages. All stages of a pipeline save their state at the same clock.
        model: The consistency model, which tells how workers without a common clock can block each other.
    """

    def __init__(
        self,
        job: CheckpointedJob,
        every: CheckpointInterval,
        exact: bool,
        exchange_period: int,
        number: int,
        finish: Callable[[CheckpointAttempt], None],
        stages: int = 1,
        model: Consistency | None = None,
    ) -> None:
        self._job, self._interval, self.exact, self._exchange_period, self._stages = (
            job,
            every,
            exact,
            exchange_period,
            stages,
        )
        self._has_quorum = model is not None and isinstance(model.commit(1), Gather)
        self._has_bounded_lead = model is not None and model.BY_CLOCKS
        self._cut_period = exchange_period  # cuts lie at multiples of it
        self._can_cut_rounds = exact and model is not None and not (model.cadence.overlap or model.cadence.mix)
        self._hold: CheckpointHold | None = None
        self._expiries = 0  # attempts at the current checkpoint whose hold timed out
        self._postponed_for: tuple[int, int] | None = None  # (rank, clock) of a worker that must advance first
        self.every_s = every.seconds  # 0 if the interval is measured in clocks
        self.resumed_from = 0  # number of the checkpoint that the job resumed from
        self.number, self._finish = number, finish  # `number` is 0 while the previous checkpoint is finalized
        self._cut = 0
        self._attempt: CheckpointAttempt | None = None  # the checkpoint in progress
        self._awaited: set[int] = set()  # workers that have not reported the clock of their saved state
        self._requested_clocks: dict[int, int] = {}  # by rank; 0 means any clock
        self._missing_files: set[str] = set()
        self._lead_clocks = 1  # margin between the latest reported clock and the cut
        self._due_at = float("inf")
        self._due_clock = every.clocks
        self._now = 0.0
        self.last: CheckpointAttempt | None = None  # the latest complete checkpoint
        self.error = ""  # why the latest attempt failed, if it did
        self._step_period = (1, 0)  # clocks per batch, and a clock at which a batch began
        self.is_finalizing = False
        self.resumed_clocks: dict[int, int] = {}  # the workers' clocks in the checkpoint that the job resumed from
        self.is_suspended = False  # the write-ahead log is being replayed, so no attempt may start
        self._stops_job = self._is_closed = False
        self._progress_at = 0.0  # when the attempt last advanced
        self._awaits_finalizer = False  # an attempt is due as soon as the previous checkpoint is finalized
        self._stalls = 0  # attempts in a row whose writes made no progress; each doubles the deadline

    @property
    def is_busy(self) -> bool:
        """Whether no further checkpoint can start yet."""
        return self._attempt is not None or self.is_finalizing or self.is_suspended

    @property
    def round_clocks(self) -> int:
        """The clocks between two exchanges if workers share their rounds, and otherwise 1."""
        return self._exchange_period if self.exact else 1

    @property
    def has_shared_rounds(self) -> bool:
        """Whether workers have a common clock only at the ends of rounds of local steps."""
        return self.round_clocks > 1

    @property
    def trails_departed_worker(self) -> bool:
        """Whether a running worker has yet to reach the clock at which another one has exited from a shared round."""
        return (
            self.has_shared_rounds and min(self._job.clocks().values(), default=math.inf) < self._job.departed_clock()
        )

    @property
    def is_capturing(self) -> bool:
        """Whether the checkpoint that stops the job still needs the workers to train or to hold."""
        if self._attempt is None:
            return not self._is_closed and self._awaits_finalizer
        return bool(self._awaited) or (self._hold is not None and not self._hold.is_released)

    # Scheduling

    def start_interval(self, now: float) -> None:
        """Start a time-based interval. Called when the job completes its first clock."""
        if not self._interval.clocks:
            self._due_at = min(self._due_at, now + self._interval.seconds)

    def restart_interval(self, now: float) -> None:
        """Restart the interval after controller recovery, with attempt ids that no server or worker has seen."""
        self._cut, self.is_suspended = int(now * 1e6), False
        self.start_interval(now)

    def schedule_after(self, clock: int) -> None:
        """If the interval is measured in clocks, schedule the next checkpoint for its first multiple after `clock`."""
        if self._interval.clocks:
            self._due_clock = _round_up(clock + 1, self._interval.clocks)

    def next_timer(self) -> float:
        """Return the time at which `on_timer` should next be called."""
        return min(self._due_at, self._stalls_at)

    @property
    def _stalls_at(self) -> float:
        if self._attempt is None or self._awaited:  # the workers may be far from the cut
            return math.inf
        return self._progress_at + FINAL_CHECKPOINT_TIMEOUT_S * (1 if self._attempt.is_final else 1 << self._stalls)

    def is_finalizer_stalled(self, now: float) -> bool:
        """Return whether the `finish` callback is overdue, and if so, report that as the error."""
        is_stalled = self.is_finalizing and now >= self._progress_at + FINAL_CHECKPOINT_TIMEOUT_S
        if is_stalled:
            self.error = f"The checkpoint storage has not responded for {FINAL_CHECKPOINT_TIMEOUT_S:g} s"
        return is_stalled

    def on_timer(self, now: float) -> None:
        """Start a checkpoint if one is due, or fail one that makes no progress."""
        self._now, attempt = now, self._attempt
        if attempt is not None and now >= self._stalls_at:
            missing, seconds = min(self._missing_files), now - self._progress_at
            self._stalls, attempt.is_hopeless = self._stalls + 1, True
            self._end_attempt(attempt, f"checkpoint {attempt.number}: {missing}: no progress for {seconds:.0f} s")
        elif now >= self._due_at:
            self.start()

    def on_clock(self, now: float) -> None:
        """Start a checkpoint if a progress report has made a clock-based interval due.

        A cut at a common clock is announced as soon as the previous checkpoint ends, long before workers reach it.
        """
        self._now = now
        if self._postponed_for is not None:
            rank, clock = self._postponed_for
            if self._job.clocks().get(rank) != clock:
                self.start()
            return
        if self._stops_job and self._awaited:  # a worker beyond the cut may be blocked by those that wait at it
            for rank, clock in self._job.clocks().items():
                if self._attempt is not None and rank in self._awaited and clock > self._requested_clocks[rank] > 0:
                    self.on_state_saved(rank, self._attempt.cut, clock, now)
        if not self._interval.clocks or self._attempt is not None:
            return
        if self.exact or min(self._job.clocks().values(), default=0) >= self._due_clock:
            self.start()

    def request_final(self, now: float, stops_job: bool = False) -> None:
        """Take a last checkpoint at the earliest possible clock. With `stops_job`, the workers stop at that clock."""
        self._now, self._interval, self._lead_clocks = now, CheckpointInterval(seconds=math.inf), 1
        self._stops_job |= stops_job
        if stops_job or self._attempt is None or not self._attempt.files:
            self.start()

    def cut_open_round(self, now: float) -> None:
        """Move the final cut from the end of a shared round to the next clock. Workers then save their local steps."""
        self._now, attempt = now, self._attempt
        if self._can_cut_rounds:
            self._cut_period = 1
            if (
                attempt is not None
                and self._awaited
                and max(self._job.clocks().values(), default=0) + 1 < attempt.clock
            ):
                self.start()

    def close(self, abandon: bool = False) -> None:
        """Start no further attempt with workers. One in progress continues if all have captured, unless `abandon`."""
        self._is_closed, self._due_at, self._postponed_for = True, math.inf, None
        if self._awaited or abandon:
            self._abandon()

    def start_without_workers(self, now: float) -> tuple[CheckpointAttempt | None, list[int]]:
        """Have the shards write what they hold. Return the attempt, if one is possible, and those shards."""
        self._now, shards = now, self._job.nonempty_shards()
        if not shards or not self.number:
            return None, []
        attempt = self._begin_attempt(0, [], shards)
        attempt.is_final = True
        self._announce_cut([])
        return attempt, shards

    def _begin_attempt(self, clock: int, ranks: list[int], shards: list[int]) -> CheckpointAttempt:
        self._cut, self._progress_at = self._cut + 1, self._now
        progress = self._job.completed_ranges(), self._job.data_records()
        self._attempt = CheckpointAttempt(self._cut, self.number, clock, self._now, *progress, is_final=self._stops_job)
        self._missing_files = {worker_file(self.number, rank) for rank in ranks}
        self._missing_files |= {shard_file(self.number, shard) for shard in shards}
        return self._attempt

    def start(self, min_clock: int = 0) -> None:
        """Start a checkpoint at `min_clock` or later, abandoning any attempt in progress."""
        clocks, shards = self._job.clocks(), self._job.nonempty_shards()
        self._abandon()
        if self._is_closed:
            return
        self._awaits_finalizer = self.is_finalizing or self.is_suspended
        if not clocks or not shards or not self.number or self._awaits_finalizer:
            self._due_at = self._now + (FINAL_RETRY_S if self._stops_job and self._awaits_finalizer else RETRY_S)
            return
        if not self.exact and (rank := self._unready_rank(clocks)) >= 0:
            self._postpone(rank)
            return
        min_clock = max(min_clock, self._job.departed_clock())  # until then, its last pushes wait in open rounds
        clock = self._next_cut(max(min_clock, max(clocks.values()) + self._lead_clocks)) if self.exact else 0
        self._begin_attempt(clock, list(clocks), shards)
        self._awaited, self._requested_clocks = set(clocks), self._choose_worker_clocks(clocks, clock)
        for rank, requested in sorted(self._requested_clocks.items()):
            request = CaptureState(self._cut, self.number, Clock(requested), self._expiries, self._stops_job)
            self._job.post(worker_peer(rank), request)
        if self.exact:
            self._announce_cut([clock])
        else:
            self._hold = CheckpointHold(self._job.post, self._cut, clocks, shards, self._has_quorum)

    def _abandon(self) -> None:
        """Forget the attempt in progress, if any, and release its workers."""
        self._attempt, self._due_at, self._postponed_for, self._awaited = None, float("inf"), None, set()
        if self._hold is not None:
            self._hold.release()
            self._hold = None

    def _unready_rank(self, clocks: Mapping[int, int]) -> int:
        """Return a worker that is waiting for others or has not begun to train, or -1. Nobody should hold for it."""
        rank = self._job.waiting_rank()
        return rank if rank in clocks else next((rank for rank, clock in clocks.items() if not clock), -1)

    def _postpone(self, rank: int) -> None:
        """Let training continue, and try again once this worker has advanced."""
        self._abandon()
        self._postponed_for = rank, self._job.clocks().get(rank, -1)

    def _choose_worker_clocks(self, clocks: Mapping[int, int], clock: int) -> dict[int, int]:
        """Return the clock at which each worker should save its state, where 0 lets the worker choose.

        Args:
            clock: The common clock of the cut, or 0 if only the stages of each pipeline must agree.
        """
        if clock or self._stages == 1:
            return dict.fromkeys(clocks, clock)
        latest: dict[int, int] = {}
        for rank, reached in clocks.items():
            latest[rank // self._stages] = max(latest.get(rank // self._stages, 0), reached)
        if self._has_bounded_lead:  # a pipeline could not reach a later clock while another is held
            latest = dict.fromkeys(latest, max(latest.values()))
        step = self._exchange_period  # workers can save their state only at an exchange
        return {rank: _round_up(latest[rank // self._stages] + self._lead_clocks, step) for rank in clocks}

    def _next_cut(self, clock: int) -> int:
        """Return the earliest checkpoint clock from `clock` on: the first server exchange once an interval ends."""
        step = self._cut_period
        previous_exchange = _round_up(clock, step) - step
        cut = _round_up(_round_up(previous_exchange + 1, self._interval.clocks or 1), step)
        period, origin = self._step_period  # prefer a cut between two batches
        candidates = range(cut, cut + period * step, step)
        return next((candidate for candidate in candidates if (candidate - origin) % period == 0), cut)

    def _announce_cut(self, clock_W: list[int]) -> None:
        for shard in self._job.nonempty_shards():
            self._job.post(server_peer(shard), CheckpointCut(self._cut, self.number, np.array(clock_W, np.int64)))

    # Events

    def handle(self, message: object, now: float) -> None:
        """Process a worker's or shard's message about a checkpoint."""
        match message:
            case CheckpointFileWritten():
                self.on_file_written(message, now)
            case CutMissed(_, cut):
                self.on_cut_missed(cut, now)
            case CutTaken(shard, cut):
                self.on_cut_taken(shard, cut)
            case StateCaptured(rank, _, cut, clock):
                self.on_state_saved(int(rank), cut, int(clock), now)
            case Holding():
                self.on_holding(message, now)

    def on_write_progress(self, now: float) -> None:
        """Extend the deadline of the attempt in progress."""
        self._progress_at = now

    def on_state_saved(self, rank: int, cut: int, clock: int, now: float) -> None:
        """Record the clock at which a worker saved its state. Retry further ahead if it missed the requested clock."""
        self._now, attempt = now, self._attempt
        if attempt is None or cut != attempt.cut:
            return
        if (requested := self._requested_clocks[rank]) and clock != requested:
            self._lead_clocks = 2 * self._lead_clocks + clock - requested
            self.start(clock + self._lead_clocks)
            return
        attempt.clocks[rank], self._progress_at = clock, now
        self._awaited.discard(rank)
        if self._hold is not None:
            self._hold.on_worker_captured(rank, clock)
        if not self._awaited and not self.exact:  # all worker clocks are known, so shards can cut
            self._announce_cut([attempt.clocks.get(other, 0) for other in range(max(attempt.clocks) + 1)])

    def on_cut_missed(self, cut: int, now: float) -> None:
        """Retry the checkpoint at a later clock, because a shard has passed the requested one or has new slices."""
        self._now = now
        if self._attempt is not None and cut == self._attempt.cut:
            self._lead_clocks *= 2 if self.exact else 1
            self.start()

    def on_cut_taken(self, shard: int, cut: int) -> None:
        """Record that a shard has captured its slices. The last one releases the workers."""
        if self._hold is not None and cut == self._hold.cut:
            self._hold.on_shard_captured(shard)

    def on_holding(self, report: Holding, now: float) -> None:
        """Release a worker that holds for an attempt that is over, or postpone an attempt whose hold has timed out."""
        self._now = now
        if self._hold is None or self._hold.is_released or report.cut != self._hold.cut:
            self._job.post(worker_peer(report.worker), HoldReleased(report.cut))
        elif report.has_expired:
            self._expiries += 1
            slow = min(self._awaited, default=-1)
            cause = f"worker {slow} did not reach its next exchange" if slow >= 0 else "a server did not capture it"
            self.error = (
                f"checkpoint {self.number}: {cause} in time; training continues and checkpointing will be retried "
                "with twice the wait (see --timeout-s)"
            )
            self._postpone(slow if slow >= 0 else int(report.worker))

    def on_worker_waiting(self, rank: int, blocked_on: int = -1) -> None:
        """Postpone the attempt if a worker cannot capture its state before held workers continue.

        Args:
            blocked_on: The worker that it waits for, or -1 if that may be any, as at a barrier.
        """
        attempt = self._attempt
        if attempt is None or self.exact or rank not in self._awaited:
            return
        if blocked_on < 0 or blocked_on in attempt.clocks:
            self._postpone(rank)

    def restart(self) -> None:
        """Replace the checkpoint in progress, if any, with a new attempt."""
        if self._attempt is not None or self._postponed_for is not None:
            self.start()

    def align(self, period: int, clock: int) -> None:
        """Place cuts between two batches, given that each takes `period` clocks and that one began at `clock`."""
        if self._step_period != (period, clock % period):
            self._step_period = period, clock % period
            if self._attempt is not None and self.exact and (self._attempt.clock - clock) % period:
                self.on_data_changed()

    def on_data_changed(self) -> None:
        """Restart an attempt whose data records are outdated, unless all workers have already captured their state."""
        if self._awaited:
            self.restart()

    def on_barrier(self) -> None:
        """Start a postponed attempt, or restart one that would mix worker states from before and after a barrier."""
        if not self.exact and (self._awaited or self._postponed_for is not None):
            self.restart()

    def on_worker_exit(self, rank: int) -> None:
        """Restart the checkpoint without a finished or lost worker, unless its file has already been written."""
        self._is_closed |= self._stops_job  # a final checkpoint must not lack its state
        if self._attempt is None or worker_file(self._attempt.number, rank) in self._missing_files:
            self.restart()
        elif not self._is_closed and worker_file(self._attempt.number, rank) not in self._attempt.files:
            self.restart()  # it joined after the attempt began

    def on_file_written(self, file: CheckpointFileWritten, now: float) -> None:
        """Record that a checkpoint file was written or failed, and end the attempt after the last file or a failure."""
        self._now, attempt = now, self._attempt
        if attempt is None or file.cut != attempt.cut:
            return
        if file.error:
            self._end_attempt(attempt, f"checkpoint {attempt.number}: {file.name}: {file.error}")
            return
        attempt.files[file.name], self._progress_at = file, now
        self._missing_files.discard(file.name)
        if not self._missing_files:
            attempt.seconds = self._now - attempt.started_at
            self._end_attempt(attempt)

    def on_finalized(self, next_number: int, error: str) -> None:
        """Record that the `finish` callback has completed its I/O. May be called from any thread.

        Args:
            next_number: Number of the next checkpoint, or 0 if no more can be written.
            error: What went wrong, or empty on success.
        """
        self.error, self.number = error, next_number
        self.is_finalizing = False  # set last, because the shutdown then reads the result

    def _end_attempt(self, attempt: CheckpointAttempt, error: str = "") -> None:
        """Hand a complete or failed checkpoint to the `finish` callback and schedule the next one."""
        self._abandon()
        self.number, self._expiries, attempt.error = 0, 0, error
        self._lead_clocks = max(self._lead_clocks // 2, 1)  # steps may take longer now
        self.is_finalizing, self._progress_at = True, self._now
        self._stalls *= bool(error)
        self._is_closed |= attempt.is_final
        self._finish(attempt)
        if self._is_closed:
            return
        if self._interval.clocks:
            self.schedule_after(attempt.clock or min(attempt.clocks.values(), default=0))
        else:
            self._due_at = self._now + self._interval.seconds


def _round_up(clock: int, step: int) -> int:
    return -(-clock // step) * step
