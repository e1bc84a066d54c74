"""The worker side of dynamic data sharding: lease ranges of examples from the controller and report completed ones."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Mapping, Sequence
from typing import Any

import numpy as np

from ps.intervals import Span, Spans, difference, union
from ps.messages import RATE_MAX, LeaseDeferred, LeaseGranted, LeaseRequest
from ps.types import CONTROLLER, Array, Clock, PeerId, WorkerId
from ps.worker.io.event_loop import EventLoop
from ps.worker.io.feature_hooks import FeatureHooks
from ps.worker.io.progress_reports import REPORT_S


def enable_leases(worker: EventLoop, leases_by_dataset: Mapping[str, DatasetLeases]) -> None:
    """Route the controller's lease replies to the entries of `leases_by_dataset`, including those added later."""

    def on_reply(sender: PeerId, body: LeaseGranted | LeaseDeferred, buffers: Sequence[Array]) -> None:
        worker.status_replies += isinstance(body, LeaseDeferred)
        if body.data in leases_by_dataset:
            leases_by_dataset[body.data].on_reply(body)

    worker.features.enable(FeatureHooks(from_controller={LeaseGranted: on_reply, LeaseDeferred: on_reply}))


class DatasetLeases:
    """A worker's leases on one dataset. Positions count examples across all epochs.

    Args:
        idle_clock: Called with a timeout to finish one clock without a push, as soon as the consistency model allows.
        data: Name of the dataset.
        size: Number of positions to request per lease.
    """

    def __init__(
        self, worker: EventLoop, idle_clock: Callable[[float], None], data: str, examples: int, epochs: int, size: int
    ) -> None:
        self._worker, self._tick_without_push = worker, idle_clock
        self.data, self.examples, self.epochs, self.size = data, examples, epochs, size
        self.until = 0  # once the data is exhausted, the clock at which every worker ends
        self.pace = self.share = 1.0  # throughput relative to the mean and to the fastest worker
        self.floor = 0  # every position below this has been completed by some worker
        self._floor_before = (0, 0)  # (clock of the last floor update, floor before that clock)
        self.done: Spans = []  # completed by this worker, above the previous floor
        self._unreported: Spans = []  # completed, but possibly unknown to the controller
        self._in_request: Spans = []  # completed ranges that every copy of the pending request includes
        # computed; complete once the servers acknowledge that clock
        self._awaiting_ack: deque[tuple[Span, Clock]] = deque()
        self._request_id = 0
        self._rate = 0.0  # positions per second, or 0 if unknown
        self._observed = [0.0, 0.0]  # positions and seconds since the last request
        self._is_pending = False  # a request is waiting for its reply
        self._request_clock = Clock(0)  # clock at which the request was last sent
        self._grant: LeaseGranted | None = None
        self._deferral: LeaseDeferred | None = None
        self._report_at = 0.0  # earliest time of the next progress-only report

    # ---- positions --------------------------------------------------------------------------------------------------

    @property
    def is_over(self) -> bool:
        """Whether all examples of all epochs are complete."""
        return self._grant is not None and self._grant.start == self._grant.stop

    def begin(self, timeout_s: float) -> None:
        """Finish, without pushing, the clocks that this worker began on other examples before it restarted."""
        while self._worker.session.is_repeating_clock:
            self._idle_clock(timeout_s)

    def reset(self) -> None:
        """Forget the leases that the controller has reclaimed during an outage."""
        self._is_pending, self._grant, self._deferral = False, None, None
        self._awaiting_ack.clear()

    def ask(self) -> None:
        """Request the next lease without waiting, so that the reply arrives while the worker computes."""
        if not self._is_pending and self._grant is None:
            self._settle()
            positions, seconds = self._observed
            if positions and seconds > 0:
                self._rate, self._observed = min(positions / seconds, RATE_MAX), [0.0, 0.0]
            self._request_id += 1
            self._is_pending, self._deferral, self._in_request = True, None, self._unreported
            self._post(self.size)

    def take(self, timeout_s: float) -> Span | None:
        """Return the next leased range, or None if no examples are available or the job is stopping.

        Raises:
            DeadlineError: The controller did not reply in time.
        """
        self.ask()
        worker = self._worker
        # a deferral is valid only for the clock of its request
        if self._is_pending and self._request_clock != worker.session.clock:
            self._deferral = None
            self._post(self.size)
        worker.wait(
            lambda: not self._is_pending or self._deferral is not None or worker.stopped is not None,
            timeout_s,
            lambda: f"dataset {self.data!r}: the controller has not replied",
            lambda: self._post(self.size),
        )
        if self._grant is None or self.is_over:
            return None
        grant, self._grant = self._grant, None
        return grant.start, grant.stop

    def computed(self, span: Span, clock: int) -> None:
        """Record that a range was processed in `clock`. It becomes complete once the servers have its pushes."""
        cadence = self._worker.session.cadence
        begin = clock - clock % cadence.stretch  # every slice is pushed within one round from here
        self._awaiting_ack.append((span, Clock(begin + cadence.push_every - 1)))
        if self._worker.driver.now() >= self._report_at:
            self.report()

    def observe(self, positions: int, seconds: float) -> None:
        """Add a throughput sample. `seconds` must exclude time spent waiting for other workers."""
        self._observed[0] += positions
        self._observed[1] += seconds

    def state(self, with_open_rounds: bool = False) -> dict[str, Any]:
        """Return, for a checkpoint, the positions whose updates are in the parameters at the current clock.

        They include everything sent before this clock, even if unacknowledged, and exclude progress of other workers
        that was learned during this clock.

        Args:
            with_open_rounds: Also include local steps that only some fragments have sent. A checkpoint holds those.
        """
        self._settle()
        clock, (updated_at, before) = self._worker.session.clock, self._floor_before
        cadence = self._worker.session.cadence
        end = clock + (cadence.push_every - cadence.stretch) * with_open_rounds
        sent = [span for span, last in self._awaiting_ack if last < end]
        return {
            "floor": before if updated_at == clock else self.floor,
            "done": [list(span) for span in union([*self.done, *sent])],
        }

    def restore(self, floor: int, done: Spans) -> None:
        """Mark the positions saved in a checkpoint as complete, and report them to the controller immediately."""
        self._add(union([(0, floor), *done]))
        self.report()

    def report(self) -> None:
        """Report newly completed ranges to the controller."""
        self._settle()
        if self._unreported:
            self._post(0)

    def on_reply(self, body: LeaseGranted | LeaseDeferred) -> None:
        """Process the controller's reply to a lease request, ignoring stale and duplicate ones."""
        if not self._is_pending or body.id != self._request_id:
            return
        if isinstance(body, LeaseDeferred):
            if body.request_clock == self._worker.session.clock:
                self._deferral = body
            return
        self._is_pending, self._grant = False, body
        self.pace, self.share, self.until = body.pace, body.share, body.until
        self._unreported = difference(self._unreported, self._in_request)
        if self._worker.session.clock > self._floor_before[0]:
            self._floor_before = self._worker.session.clock, self.floor
        self.floor = max(self.floor, body.floor)
        self.done = difference(self.done, [(0, self._floor_before[1])])

    # ---- while there is nothing to compute --------------------------------------------------------------------------

    def wait(self, timeout_s: float) -> None:
        """Wait for a lease or a status change. If progress depends on this worker's clock, tick without a push instead.

        Raises:
            DeadlineError: The worker that holds the remaining examples made no progress within `timeout_s`.
        """
        worker, incarnation = self._worker, self._worker.incarnation
        round_is_open = bool(self._awaiting_ack) and self._awaiting_ack[-1][1] >= worker.session.clock
        if round_is_open or self._others_wait:
            self._idle_clock(timeout_s)
            if worker.incarnation != incarnation:
                return
            self._settle()
            self._deferral = None
            self._post(self.size)  # one clock per reply lets the controller bound this worker's clock
            return
        worker.wait(self._settle, timeout_s, worker.stalls.describe_pushes)
        if worker.incarnation != incarnation:  # a rejoin has canceled the request
            return
        self._post(self.size, waits=True)
        seen = self._holder_progress
        worker.wait(
            lambda: not self._is_pending or worker.stopped is not None or self._holder_progress != seen,
            timeout_s,
            self._describe_stall,
            lambda: self._post(self.size, waits=True),
        )
        if self._grant is not None and not self.is_over:
            self._idle_clock(timeout_s)  # refresh the cache, which went stale during the wait

    def finish(self, timeout_s: float) -> None:
        """Tick up to the common final clock after the data is exhausted, so that no other worker blocks on this one."""
        while self._others_wait and self._worker.session.clock < self.until and self._worker.stopped is None:
            self._idle_clock(timeout_s)

    def _idle_clock(self, timeout_s: float) -> None:
        """Finish exactly one clock without skipping to the next exchange, because the controller counts idle clocks."""
        self._worker.session.steps = self._worker.session.cadence.stretch
        self._tick_without_push(timeout_s)

    @property
    def _others_wait(self) -> bool:
        """Whether another worker's pull or a round can block on this worker's clock."""
        return self._worker.session.model.waits_for_clocks  # under quorum, the controller marks this worker idle

    @property
    def _holder_progress(self) -> tuple[int, int]:
        """The last reported (rank, clock) of the worker that holds the remaining examples, or (-1, -1)."""
        return (-1, -1) if self._deferral is None else (int(self._deferral.worker), self._deferral.clock)

    def _describe_stall(self) -> str:
        if self._deferral is None:
            return f"dataset {self.data!r}: the controller has not replied"
        holder = self._worker.stalls.describe_blocker(self._deferral)
        return f"dataset {self.data!r}: waiting for {holder}, which holds the remaining examples"

    # ---- internals--------------------------------------------------------------------------------------------------

    def _settle(self) -> bool:
        """Mark computed ranges as complete if the servers have their pushes. Return whether none remain pending."""
        completed = []
        while self._awaiting_ack and self._worker.session.has_closed(self._awaiting_ack[0][1]):
            completed.append(self._awaiting_ack.popleft()[0])
        self._add(union(completed))
        return not self._awaiting_ack

    def _add(self, done: Spans) -> None:
        self.done = union([*self.done, *done])
        self._unreported = union([*self._unreported, *done])

    def _post(self, size: int, waits: bool = False) -> None:
        worker = self._worker
        self._report_at = worker.driver.now() + REPORT_S
        if size:  # a mere report does not renew the request
            self._request_clock = worker.session.clock
        start_P, stop_P = np.array(self._unreported, np.int64).reshape(-1, 2).T
        sender = WorkerId(worker.rank), worker.incarnation, self.data
        numbers = self.examples, self.epochs, self._request_id, int(worker.session.clock), size
        worker.post(
            CONTROLLER, LeaseRequest(*sender, *numbers, waits=waits, rate=self._rate, start_P=start_P, stop_P=stop_P)
        )
