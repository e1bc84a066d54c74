"""Worker checkpointing: capture the worker's state between two clocks and write it in the background.

Without a common clock, the worker then holds its updates back until the servers have captured theirs; see
`ps.messages.checkpoint_hold`.
"""

from __future__ import annotations

import logging
import math
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from dataclasses import replace
from typing import Any

from ps.checkpoint.background_writer import CheckpointWriter
from ps.checkpoint.exit_files import EXIT_FILE_PREFIX
from ps.checkpoint.numbered_checkpoints import CheckpointSeries, worker_file
from ps.checkpoint.process_files import CheckpointFile
from ps.checkpoint.state_encoding import read_state, write_state
from ps.checkpoint.store import CheckpointStore
from ps.errors import DeadlineError
from ps.messages import CaptureState, CheckpointFileWritten, Holding, HoldReleased, StateCaptured
from ps.messages.final_checkpoint import WriteProgress
from ps.types import CONTROLLER, Array, PeerId, WorkerId
from ps.worker.io.event_loop import EventLoop
from ps.worker.io.feature_hooks import FeatureHooks, Handler

DATA_POSITION_KEY = "ps.data_place"  # the only state entry that a newly added rank inherits
POLL_S = 0.05  # polling interval while waiting for writes at shutdown
HOLD_DOUBLINGS_MAX = 10
SIGNAL_WAIT_S = 1.5  # after SIGTERM, the time in which the controller stops the job if all of it was signaled

log = logging.getLogger("ps")


class WorkerCheckpointer:
    """A worker's side of checkpointing, which serves the controller's capture requests and loads saved state."""

    def __init__(self, worker: EventLoop, writer: CheckpointWriter | None) -> None:
        self._worker, self._writer = worker, writer
        self._active: CaptureState | None = None
        self._request: CaptureState | None = None  # received, but not yet started
        self.capture: Callable[[], None] = lambda: None  # set by the client: captures its state if `is_due`
        self.hold: CaptureState | None = None  # the attempt for which this worker holds its updates back
        self._pulled_clock = -1  # under quorum, the last clock in which a pull began
        self._leave_at = math.inf  # when this worker leaves after SIGTERM, unless the job stops
        self._awaits_stop = False  # it is at the cut where the job is to stop
        self._written: CheckpointFileWritten | None = None  # the latest finished write
        self._job_stops = self._is_closed = False
        if writer is not None:
            handlers: dict[type[Any], Handler] = {CaptureState: self._on_request, HoldReleased: self._on_released}
            worker.features.enable(FeatureHooks(from_controller=handlers, timer=self))

    @property
    def is_enabled(self) -> bool:
        """Whether the job takes checkpoints."""
        return self._writer is not None

    @property
    def job_stops(self) -> bool:
        """Whether the controller has asked for the checkpoint at which the job stops."""
        return self._job_stops

    def _on_request(self, sender: PeerId, body: CaptureState, buffers: Sequence[Array]) -> None:
        self._request, self.hold, self._awaits_stop = body, None, False
        if body.stops_job:
            self._active = None if self._active is None else replace(self._active, stops_job=False)
            self._job_stops = True

    def _on_released(self, sender: PeerId, body: HoldReleased, buffers: Sequence[Array]) -> None:
        if self.hold is not None and self.hold.cut == body.cut:
            self.hold = None
        if self._request is not None and self._request.cut == body.cut:
            self._request = None

    def forget_attempt(self) -> None:
        """Leave a checkpoint that has gone ahead without this worker during an outage."""
        self._request, self.hold, self._awaits_stop = None, None, False

    def load_state(self) -> dict[str, Any]:
        """Load this rank's state from the checkpoint being resumed, or return an empty dict if there is none.

        A rank that is not in the checkpoint inherits only the data position of the lowest saved rank.
        """
        config, worker = self._worker.config, self._worker
        if config.checkpoint_dir is None or not config.resume.isdecimal() or worker.joins_late:
            return {}
        store = CheckpointStore(config.checkpoint_dir)
        # use the manifest, because aborted attempts may have left other files
        files = CheckpointSeries(store).open(int(config.resume)).workers
        if worker.rank in files:
            return read_state(store, files[worker.rank])
        return read_state(store, files[min(files)], DATA_POSITION_KEY) if files else {}

    @property
    def is_due(self) -> bool:
        """Whether to capture state now: the requested clock is reached, and the last tick sent the pending updates.

        Only a final checkpoint may ask for a clock in mid-round, and then holds the unsent local steps.
        """
        session, request = self._worker.session, self._request
        if request is not None and request.clock % session.cadence.stretch:
            return session.clock >= request.clock
        if request is None or session.clock % session.cadence.stretch or session.clock == self._pulled_clock:
            return False
        return session.clock == session.reported_clock and session.clock >= max(request.clock, 1)

    @property
    def has_fixed_clock(self) -> bool:
        """Whether the pending request names the clock of its capture."""
        return self._request is not None and bool(self._request.clock)

    def begin(self) -> bool:
        """Report the capture clock to the controller.

        Return False if it is too late, in which case the controller retries.
        """
        worker, request = self._worker, self._request
        assert request is not None
        self._request, clock = None, worker.session.clock
        worker.post(CONTROLLER, StateCaptured(WorkerId(worker.rank), worker.incarnation, request.cut, clock))
        self._active = request
        is_on_time = not request.clock or clock == request.clock
        self._awaits_stop = is_on_time and request.stops_job
        if is_on_time and not worker.session.is_lockstep:
            self.hold = request
        return is_on_time

    def before_quorum_pull(self) -> None:
        """Serve the hold before a pull: a checkpoint may commit the open round, which would make the next push late."""
        self._pulled_clock = self._worker.session.clock
        self.await_release()

    def await_release(self) -> None:
        """Block while this worker is held. If that takes too long, give the checkpoint up rather than fail."""
        if (hold := self.hold) is None:
            return
        worker = self._worker

        def report(has_expired: bool = False) -> None:
            worker.post(CONTROLLER, Holding(WorkerId(worker.rank), worker.incarnation, hold.cut, has_expired))

        def is_released() -> bool:
            self.report_writes()
            return self.hold is None or worker.stopped is not None

        timeout_s = worker.config.timeout_s * 2 ** min(hold.expiries, HOLD_DOUBLINGS_MAX)
        try:
            worker.wait(is_released, timeout_s, lambda: f"checkpoint {hold.number}", report)
        except DeadlineError:
            report(has_expired=True)
        self.hold = None

    def write(self, state: Mapping[str, Any]) -> None:
        """Start writing `state` to this worker's file of the checkpoint that `begin` accepted."""
        assert self._active is not None and self._writer is not None
        if self._job_stops:
            self._worker.post(CONTROLLER, WriteProgress())
        self._start_write(self._active.cut, worker_file(self._active.number, self._worker.rank), state)

    def _start_write(self, cut: int, name: str, state: Mapping[str, Any]) -> None:
        def write(store: CheckpointStore, name: str) -> CheckpointFile:
            return write_state(store, name, state)

        assert self._writer is not None and self._worker.config.checkpoint_dir is not None
        try:
            self._writer.write(cut, name, write)
        except RuntimeError:  # the interpreter is exiting, and has ended the writer's thread
            self.report_writes()
            self._writer = CheckpointWriter(self._worker.config.checkpoint_dir, synchronous=True)
            self._writer.write(cut, name, write)

    def report_writes(self) -> None:
        """Report the checkpoint writes that have finished to the controller."""
        for written in () if self._writer is None else self._writer.take_finished():
            self._written = written
            if written.cut:  # otherwise it is an exit state
                self._worker.post(CONTROLLER, written)

    def close(self) -> None:
        """Shut down the background writer."""
        self._is_closed = True
        if self._writer is not None:
            self._writer.close()

    def drain(self, seconds: float) -> None:
        """Wait up to `seconds` for pending checkpoint writes, and report them as they finish."""
        until = self._worker.driver.now() + seconds
        while self._writer is not None and not self._writer.is_idle and self._worker.driver.now() < until:
            self.report_writes()
            if not self._writer.is_idle:
                self._worker.driver.spend(POLL_S)

    # ---- the end of the job -----------------------------------------------------------------------------------------

    def leave_unless_job_stops(self) -> None:
        """Leave the job soon, unless the controller stops all of it at a checkpoint. A signal handler may call this."""
        self._leave_at = self._worker.driver.now() + SIGNAL_WAIT_S

    def next_timer(self) -> float:
        """Return when this worker is to leave."""
        return math.inf if self._job_stops or self._worker.stopped is not None else self._leave_at

    def on_timer(self, now: float) -> None:
        """Leave alone, because the rest of the job continues."""
        self._worker.is_leaving, self._leave_at = True, math.inf

    def await_stop(self) -> None:
        """Block while it is undecided whether this worker stops at its current clock."""
        worker = self._worker

        def is_decided() -> bool:
            return not (self._awaits_stop or self.next_timer() < math.inf) or worker.stopped is not None

        if not is_decided():
            worker.reports.report(worker.driver.now(), force=True)
            steps = worker.session.cadence.stretch  # that the slowest worker may have yet to take
            timeout_s = min(steps * worker.config.timeout_s, worker.config.outage_s)
            with suppress(DeadlineError):
                worker.wait(is_decided, timeout_s, lambda: "the final checkpoint")
            self._awaits_stop = False

    @property
    def is_final(self) -> bool:
        """Whether the latest capture belongs to the checkpoint at which the job stops."""
        return self._active is not None and self._active.stops_job

    @property
    def final_file(self) -> str:
        """This worker's file of the checkpoint at which the job stops, once it is written."""
        written, active = self._written, self._active
        is_saved = written is not None and active is not None and written.cut == active.cut and not written.error
        return written.name if written is not None and is_saved and self.is_final else ""

    @property
    def has_saved_final(self) -> bool:
        """Whether this worker has nothing more to add to a final checkpoint."""
        return self.is_enabled and (self._is_closed or bool(self.final_file))

    def write_exit_state(self, state: Mapping[str, Any], timeout_s: float) -> str:
        """Write the state with which this worker exits. Return the file's name, or an empty string on failure."""
        assert self._writer is not None
        name = f"{EXIT_FILE_PREFIX}{self._worker.job.hex()[:8]}-worker-{self._worker.rank}.safetensors"
        self._worker.post(CONTROLLER, WriteProgress())
        self._start_write(0, name, state)
        self.drain(timeout_s)
        error = self._written.error if self._writer.is_idle and self._written is not None else "The write timed out."
        if error:
            log.warning("worker %d: Cannot save its state for the final checkpoint: %s", self._worker.rank, error)
        return "" if error else name
