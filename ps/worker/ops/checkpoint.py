"""Worker checkpointing: capture the worker's state between two clocks and write it in the background.

Without a common clock, the worker then holds its updates back until the servers have captured theirs; see
`ps.messages.checkpoint_hold`.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from typing import Any

from ps.checkpoint.background_writer import CheckpointWriter
from ps.checkpoint.numbered_checkpoints import CheckpointSeries, worker_file
from ps.checkpoint.process_files import CheckpointFile
from ps.checkpoint.state_encoding import read_state, write_state
from ps.checkpoint.store import CheckpointStore
from ps.errors import DeadlineError
from ps.messages import CaptureState, Holding, HoldReleased, StateCaptured
from ps.types import CONTROLLER, Array, PeerId, WorkerId
from ps.worker.io.event_loop import EventLoop
from ps.worker.io.feature_hooks import FeatureHooks, Handler

DATA_POSITION_KEY = "ps.data_place"  # the only state entry that a newly added rank inherits
POLL_S = 0.05  # polling interval while waiting for writes at shutdown
HOLD_DOUBLINGS_MAX = 10


class WorkerCheckpointer:
    """A worker's side of checkpointing, which serves the controller's capture requests and loads saved state."""

    def __init__(self, worker: EventLoop, writer: CheckpointWriter | None) -> None:
        self._worker, self._writer = worker, writer
        self._active: CaptureState | None = None
        self._request: CaptureState | None = None  # received, but not yet started
        self.capture: Callable[[], None] = lambda: None  # set by the client: captures its state if `is_due`
        self.hold: CaptureState | None = None  # the attempt for which this worker holds its updates back
        self._pulled_clock = -1  # under quorum, the last clock in which a pull began
        if writer is not None:
            handlers: dict[type[Any], Handler] = {CaptureState: self._on_request, HoldReleased: self._on_released}
            worker.features.enable(FeatureHooks(from_controller=handlers))

    def _on_request(self, sender: PeerId, body: CaptureState, buffers: Sequence[Array]) -> None:
        self._request, self.hold = body, None

    def _on_released(self, sender: PeerId, body: HoldReleased, buffers: Sequence[Array]) -> None:
        if self.hold is not None and self.hold.cut == body.cut:
            self.hold = None
        if self._request is not None and self._request.cut == body.cut:
            self._request = None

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
        return read_state(store, files[min(files)], DATA_POSITION_KEY)

    @property
    def is_due(self) -> bool:
        """Whether to capture state now: the requested clock is reached, and the last tick sent the pending updates."""
        session, request = self._worker.session, self._request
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

        def write(store: CheckpointStore, name: str) -> CheckpointFile:
            return write_state(store, name, state)

        self._writer.write(self._active.cut, worker_file(self._active.number, self._worker.rank), write)

    def report_writes(self) -> None:
        """Report the checkpoint writes that have finished to the controller."""
        for written in () if self._writer is None else self._writer.take_finished():
            self._worker.post(CONTROLLER, written)

    def close(self) -> None:
        """Shut down the background writer."""
        if self._writer is not None:
            self._writer.close()

    def drain(self, seconds: float) -> None:
        """Wait up to `seconds` for pending checkpoint writes, and report them as they finish."""
        until = self._worker.driver.now() + seconds
        while self._writer is not None and not self._writer.is_idle and self._worker.driver.now() < until:
            self.report_writes()
            if not self._writer.is_idle:
                self._worker.driver.spend(POLL_S)
