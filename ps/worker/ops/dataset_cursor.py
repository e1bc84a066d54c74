"""A worker's view of one dataset's record: its assigned batches, its cursor, and its part in re-splitting."""

from __future__ import annotations

import json
import logging
import math
from collections import deque
from collections.abc import Callable, Sequence
from typing import Any, NamedTuple

from ps.intervals import Spans, difference, union
from ps.messages.data_progress import (
    AssignmentPoll,
    DataAssignment,
    DataRevoked,
    DataSkipped,
    DataTrained,
    EpochQuery,
    EpochReply,
    OpenDataset,
    RevokeData,
    StepPeriod,
)
from ps.static_data_sharding import Stream
from ps.types import CONTROLLER, Array, Clock, PeerId, WorkerId
from ps.worker.io.event_loop import EventLoop
from ps.worker.io.feature_hooks import FeatureHooks

log = logging.getLogger("ps")

REPORT_S = 5.0  # interval between reports of the cursor, which bound the repeated data if its servers are lost too


class DatasetSpec(NamedTuple):
    """How a script iterates over a dataset. See `OpenDataset`."""

    examples: int
    epochs: int
    batch: int
    layout: str
    seed: int
    fingerprint: int = 0


class Pace(NamedTuple):
    """A loop that began `clock` with batch `cursor` and takes `batches` batches per `clocks` clocks."""

    clock: int
    cursor: int
    batches: int = 1
    clocks: int = 1


class Datasets(dict[str, "DatasetStream"]):
    """The datasets that a worker has opened, by name."""

    def __init__(self, worker: EventLoop) -> None:
        super().__init__()
        self._worker = worker

    def __missing__(self, name: str) -> DatasetStream:
        if not self:
            handlers = dict.fromkeys((DataAssignment, RevokeData, EpochReply), self._on_message)
            self._worker.features.enable(FeatureHooks(handlers))
        stream = self[name] = DatasetStream(self._worker, name)
        return stream

    def _on_message(self, sender: PeerId, body: Any, buffers: Sequence[Array]) -> None:
        if isinstance(body, EpochReply):
            self[body.data].first_epoch = body.epoch
        else:
            self[body.data].on_message(body)

    def end_loop(self, name: str) -> None:
        """Record that the script has finished or abandoned its loop over a dataset."""
        if name in self:
            self[name].loop_end_clock = self._worker.session.clock
            self.accept_updates()

    def accept_updates(self) -> None:
        """Stop discarding updates after a rejoin, unless a loop still holds a batch from before it."""
        if not any(data.is_in_loop and data.must_reopen for data in self.values()):
            self._worker.session.discards_until = 0

    def positions(self) -> dict[str, Any]:
        """Return the position in each statically sharded dataset, for a checkpoint."""
        started = {name: data for name, data in self.items() if data.stream.pieces}
        return {
            name: {"cursor": data.cursor, "skipped": list(map(list, data.skipped)), "round_start": data.round_start}
            for name, data in started.items()
        }


class DatasetStream:
    """One worker's batches of one dataset.

    Attributes:
        cursor: The batches below this index are part of the updates so far. For a leased dataset, it counts examples.
        started: The batches below this index have been handed to the script, so a re-split leaves them alone.
        round_start: The cursor at the latest exchange with the servers, or -1 if this process has not seen one.
        on_update: Called before each update of the script, to advance the cursor.
        is_mid_batch: The last clock did not complete its batch, so a checkpoint should wait if it can.
        loop_end_clock: The clock in which the script left its loop over this dataset, or infinity until then.
        can_reopen: Returns whether the loop can continue with other batches after a rejoin.
    """

    def __init__(self, worker: EventLoop, name: str) -> None:
        self._worker, self.name = worker, name
        self.spec: DatasetSpec | None = None
        self.stream = Stream()
        self.assignment: DataAssignment | None = None
        self.cursor = self.started = 0
        self.round_start = -1
        self.skipped: Spans = []
        self.first_epoch: int | None = None  # the reply to `query_epoch`
        self.pace: Pace | None = None
        self.expected_period = 1  # clocks per batch in the job so far, which a new process has yet to observe
        self.is_finished = self.is_mid_batch = False
        self.on_update: Callable[[], None] = lambda: None
        self.loop_end_clock: float = 0
        self.can_reopen: Callable[[], bool] = lambda: False
        self._seeds: list[tuple[int, int]] = []
        self._is_waiting = False  # for an assignment
        self._updated_at = -1  # the clock in which the cursor last moved
        self._exchanged: deque[tuple[int, int]] = deque(maxlen=4)  # (clock, cursor) of the latest exchanges
        self._report_at = worker.driver.now() + REPORT_S
        self._period = (1, 0)  # as last reported

    @property
    def _sender(self) -> tuple[WorkerId, int, str]:
        return WorkerId(self._worker.rank), self._worker.incarnation, self.name

    def open(self, spec: DatasetSpec, derived_cursor: int = 0) -> bool:
        """Ask for this worker's batches. Return False if the job stops or the worker must leave before they arrive."""
        session, self.spec, self.is_finished, self._is_waiting = self._worker.session, spec, False, True
        cursors = session.cursors_at_join()
        request = OpenDataset(
            *self._sender, **spec._asdict(), clock=session.clock, derived_cursor=derived_cursor,
            cursor_key_P=list(cursors), cursor_P=list(cursors.values()),
        )  # fmt: skip
        self._worker.post(CONTROLLER, request)
        self.loop_end_clock = math.inf
        return self.await_assignment()

    @property
    def is_in_loop(self) -> bool:
        """Whether the script is iterating over this dataset."""
        return self.loop_end_clock == math.inf

    @property
    def must_reopen(self) -> bool:
        """Whether this worker has no batches, because it has rejoined since it opened the dataset."""
        return self.assignment is None

    def reset(self) -> None:
        """Forget this worker's batches, which others have taken over during an outage. The loop must open it again."""
        self.stream, self.assignment, self.skipped, self.pace = Stream(), None, [], None
        self.on_update, self.is_mid_batch, self._is_waiting = lambda: None, False, False
        self._exchanged.clear()

    def query_epoch(self) -> int:
        """Ask for the earliest epoch that this worker may have to pass through."""
        if self.first_epoch is None:
            self._worker.post(CONTROLLER, EpochQuery(*self._sender))
            self._worker.blocker = None
            self._worker.wait(lambda: self.first_epoch is not None, math.inf, self._describe_wait)
        return self.first_epoch or 0

    def await_assignment(self) -> bool:
        """Wait while the data is being split anew. Return False if the job stops or the worker must leave meanwhile."""
        worker = self._worker
        if self._is_waiting:
            worker.blocker = None
            worker.wait(
                lambda: not self._is_waiting or worker.stopped is not None or worker.is_leaving,
                math.inf,
                self._describe_wait,
                lambda: worker.post(CONTROLLER, AssignmentPoll(*self._sender)),
            )
        return not self._is_waiting

    def _describe_wait(self) -> str:
        worker, prefix = self._worker, f"dataset {self.name!r}:"
        if worker.blocker is None:
            return f"{prefix} the controller has not replied"
        return f"{prefix} waiting for {worker.stalls.describe_blocker(worker.blocker)} to report its position"

    def on_message(self, body: DataAssignment | RevokeData) -> None:
        """Adopt an assignment, or give back the batches that have not been started."""
        worker, self._is_waiting = self._worker, isinstance(body, RevokeData)
        if isinstance(body, RevokeData):
            self.report()
            pace = self.pace or Pace(0, 0, 0, 0)
            worker.post(CONTROLLER, DataRevoked(*self._sender, self.started, self.is_finished, *pace))
            return
        plan = json.loads(body.plan)
        self.stream, self._seeds = Stream.from_json(plan), plan["seeds"]
        if self.assignment is None:
            self.expected_period = plan["period"]
            self._period = (1, 0) if self.expected_period == 1 else (0, 0)  # otherwise the first report is news
            self.assignment, self.cursor, self.started = body, body.cursor, body.cursor
            self.pace = Pace(max(worker.session.clock, body.begin_clock), body.cursor)
        self.skipped = difference(self.skipped, [(0, self.stream.base)])
        if body.notice:
            log.warning("Dataset %r: %s", self.name, body.notice)

    def seed(self, epoch: int) -> int:
        """Return the seed that shuffles an epoch."""
        return next(seed for first, seed in reversed(self._seeds) if first <= epoch)

    def advance(self, cursor: int) -> None:
        """Record that the updates up to and including this clock's contain the batches below `cursor`."""
        assert self.assignment is not None
        worker, session = self._worker, self._worker.session
        if session.clock != self._updated_at:
            if not session.clock % session.cadence.stretch:
                self.round_start = self.cursor
            # The first clock's cursor is left out, because it may count batches that the loop has only fetched ahead.
            if self._updated_at > worker.start_clock and not session.clock % session.cadence.stretch:
                self._exchanged.append((session.clock - 1, self.cursor))
            if worker.driver.now() >= self._report_at:
                self.report()
        session.cursors[self.assignment.key] = self.cursor = max(cursor, self.stream.base)
        self._updated_at = session.clock

    def settle(self, cursor: int) -> None:
        """Move the cursor past batches that need no update."""
        assert self.assignment is not None
        self._worker.session.cursors[self.assignment.key] = self.cursor = cursor

    def skip(self, start: int, stop: int) -> None:
        """Record that the batches [start, stop) are not trained on."""
        self.skipped = union([*self.skipped, (start, stop)])
        self._worker.post(CONTROLLER, DataSkipped(*self._sender, start, stop))

    def report_period(self, clocks: int, clock: int) -> None:
        """Tell the controller that each batch takes `clocks` clocks and that one begins at `clock`, if that is news."""
        if (clocks, clock % clocks) != self._period:
            self._period = clocks, clock % clocks
            self._worker.post(CONTROLLER, StepPeriod(*self._sender, clocks, clock))

    def report(self, is_settled: bool = False) -> None:
        """Tell the controller this worker's epoch, and the latest cursor whose updates have all reached the servers.

        Args:
            is_settled: The servers have acknowledged everything that this worker has sent.
        """
        worker, session, cursor = self._worker, self._worker.session, 0
        self._report_at = worker.driver.now() + REPORT_S
        if is_settled and session.has_closed(Clock(self._updated_at)) and not worker.arrays.accumulators:
            cursor = self.cursor
        elif session.cadence.fragments == 1:
            cursor = next((at for clock, at in reversed(self._exchanged) if session.has_closed(Clock(clock))), 0)
        if self.stream.pieces:
            worker.post(CONTROLLER, DataTrained(*self._sender, cursor, self.stream.batch_at(self.cursor).epoch))
