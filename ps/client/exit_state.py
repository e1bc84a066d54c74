"""A worker's part in the final checkpoint: stopping at its cut, and saving the state with which the worker exits."""

from __future__ import annotations

import logging
import math
import threading
import traceback
from contextlib import suppress
from itertools import pairwise
from types import FrameType
from typing import Any

from ps.checkpoint.exit_files import LOCAL_STEPS, RESIDUALS
from ps.checkpoint.worker_state_keys import MOMENT
from ps.client.data_progress import DatasetsMixin
from ps.client.nonfinite_step_limit import FINAL_SKIPS_MAX
from ps.client.state_entry import StepPoint
from ps.errors import Error
from ps.messages.final_checkpoint import ExitState
from ps.types import Clock, WorkerId
from ps.worker.ops.local_sgd_checkpoint import capture_replica
from ps.worker.runtime import Worker

log = logging.getLogger("ps")

SETTLE_AFTER_ERROR_S = 2.0  # time for the pushes of a failed script's finished clocks to reach the servers


def is_clean_exit(error: BaseException) -> bool:
    """Return whether the script has called `sys.exit(0)`, other than from a signal handler, which interrupts a step."""
    if not isinstance(error, SystemExit) or error.code not in (0, None):
        return False
    frames = [frame for frame, _ in traceback.walk_tb(error.__traceback__)]
    return not any(_is_signal_handler(callee, caller) for caller, callee in pairwise(frames))


def _is_signal_handler(callee: FrameType, caller: FrameType) -> bool:
    """Return whether a function was passed its caller's frame, as a signal handler is."""
    values = callee.f_locals.values()
    return any(item is caller for value in values for item in (value if type(value) is tuple else (value,)))


class ExitStateMixin(DatasetsMixin):
    """Client methods that capture this worker's state when training ends."""

    def __init__(self, worker: Worker) -> None:
        super().__init__(worker)
        # The clock, point and script state when the loop was told to stop. Code after the loop may change that state.
        self._at_stop: tuple[int, StepPoint, dict[str, Any]] | None = None

    @property
    def should_stop(self) -> bool:
        """Whether the training loop should exit because the job was stopped or this worker was asked to leave.

        If the job takes checkpoints, a stop takes effect at the clock of the final one. Check it between two steps.

        Raises:
            StoppedError: The job failed elsewhere. Raising keeps the code after the loop from treating a partly trained
                model as finished.
        """
        return self._check_stop(captures=True)

    def _check_stop(self, captures: bool) -> bool:
        """Return `should_stop`. Without `captures`, state is left for later, because the step may not have ended."""
        worker = self._worker
        if not worker.checkpointer.is_enabled or self._closed or not self._is_between_steps:
            return super().should_stop
        worker.check_process()
        with self.lock:
            try:
                worker.checkpointer.await_stop()
                return super().should_stop
            finally:
                if captures and (worker.stopped is not None or worker.is_leaving):
                    self._capture_at_stop()

    @property
    def _is_between_steps(self) -> bool:
        is_training_thread = self._training_thread in (None, threading.get_ident())
        return is_training_thread and self._updated_clock < self._worker.session.clock

    def _capture_at_stop(self) -> None:
        """Save the final checkpoint's state now, so that it need not wait for the code after the loop."""
        worker, clock = self._worker, self._worker.session.clock
        if self._in_setup or (self._at_stop is not None and self._at_stop[0] == clock):
            return
        if self._final_clock != clock or clock % worker.session.cadence.stretch:  # the cut may yet be given up
            script_state = {name: entry.get() for name, entry in self._states.items() if not entry.is_internal}
            self._at_stop = clock, self._stop_point(), script_state
        if self._final_clock == clock and self._captured is not None:
            self._reach(self._stop_point())
            self._write_captured(is_final=True)
        if self._final_clock == clock:
            worker.checkpointer.drain(math.inf)

    def _stop_point(self) -> StepPoint:
        """Return the point that the loop would have reached next."""
        epoch, datasets = self._epoch, self._worker.datasets.values()
        if epoch is None or self._epoch_end_clock == self._worker.session.clock:
            return StepPoint.BATCH
        ends_epoch = any(data.stream.pieces and data.stream.batch_at(data.cursor).epoch > epoch for data in datasets)
        return StepPoint.EPOCH_END if ends_epoch else StepPoint.BATCH

    def _capture_exit_state(self, trained_clock: int) -> dict[str, Any] | None:
        """Return the state to exit with, or None if the job takes no checkpoints or the final one already has it."""
        worker = self._worker
        if not worker.checkpointer.is_enabled or self._final_clock == worker.session.clock or self._in_setup:
            return None
        is_unchanged = self._at_stop is not None and self._at_stop[0] == trained_clock
        _, point, state = self._at_stop if self._at_stop is not None and is_unchanged else (0, StepPoint.BATCH, {})
        self._step_point = point
        try:
            state |= {name: entry.get() for name, entry in self._states.items() if name not in state}
        except Exception as error:  # the script may have released what its state refers to, or an accelerator failed
            log.warning("worker %d: Cannot capture its state for the final checkpoint: %s", self.rank, error)
            return None
        finally:
            self._step_point = None
        if replica := capture_replica(worker):
            state[LOCAL_STEPS] = replica
        state = self._with_position(state, point, is_final=True)
        state[MOMENT][0] = int(trained_clock)  # ending an open round has moved the clock, but not the script
        return state

    def _save_exit_state(
        self, state: dict[str, Any] | None, trained_clock: int, timeout_s: float, is_between_steps: bool = True
    ) -> None:
        """Finish this worker's checkpoint writes, and tell the controller where its last state is."""
        worker, checkpointer = self._worker, self._worker.checkpointer
        if not checkpointer.is_enabled:
            return
        checkpointer.drain(timeout_s)
        name = checkpointer.final_file if self._final_clock == worker.session.clock else ""
        if state is not None:
            name = checkpointer.write_exit_state(state, timeout_s)
        moment = WorkerId(self.rank), worker.incarnation, worker.session.clock, Clock(trained_clock)
        self._post(ExitState(*moment, name, is_between_steps, self._is_stateless(), self._has_diverged()))

    def _save_after_error(self) -> None:
        """Save what can be saved after a failure, without hiding that failure."""
        worker, clock = self._worker, self._worker.session.clock
        if not worker.checkpointer.is_enabled:
            return
        stopped, worker.stopped = worker.stopped, None  # a failed job would end the wait at once
        with suppress(Error):
            worker.poll()
            worker.wait(lambda: worker.session.is_settled, SETTLE_AFTER_ERROR_S, lambda: "close")
        worker.stopped = stopped or worker.stopped
        is_between_steps = self._has_ended_training()
        if self._captured is not None and self._final_clock == clock and self._is_between_steps:
            self._write_captured(is_final=True)
        state = None if self._has_diverged() else self._capture_exit_state(clock)
        self._save_exit_state(state, clock, worker.config.timeout_s, is_between_steps)

    def _has_ended_training(self) -> bool:
        """Return whether the loop is known to have ended, so that an error cannot have interrupted a step."""
        worker, clock = self._worker, self._worker.session.clock
        has_stopped = self._final_clock == clock or (self._at_stop is not None and self._at_stop[0] == clock)
        has_no_data = bool(worker.datasets) and all(data.is_finished for data in worker.datasets.values())
        return (has_stopped or has_no_data) and self._updated_clock < clock and not worker.arrays.accumulators

    def _is_stateless(self) -> bool:
        worker = self._worker
        return not (
            any(not entry.is_internal for entry in self._states.values())
            or self._states[RESIDUALS].get()
            or worker.arrays.slices_with_compressed_pulls
            or worker.session.keeps_own_replica
            or worker.session.cadence.fragments > 1
            or any(data.is_mid_batch for data in worker.datasets.values())
        )

    def _has_diverged(self) -> bool:
        limit = self.config.max_skipped_steps
        return bool(limit) and self._divergence.state()["skipped_in_a_row"] >= min(limit, FINAL_SKIPS_MAX)
