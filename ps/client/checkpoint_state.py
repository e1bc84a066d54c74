"""Worker state: registering it, capturing it for checkpoints, and restoring it when a process joins a running job."""

from __future__ import annotations

import logging
import threading
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from dataclasses import astuple, dataclass
from typing import Any

from ps.checkpoint.exit_files import EXACT_SLICES, LOCAL_STEPS, RESIDUALS
from ps.checkpoint.worker_state_keys import DATA_CURSORS, MOMENT
from ps.client.base import ClientBase
from ps.client.replicated_state_upload import StateSharing
from ps.client.state_entry import SavedState, SetupObserver, StateEntry, StepPoint
from ps.client.state_restore import BUILT_IN_PREFIX, StateRestorer
from ps.client.state_sources import StateSources
from ps.errors import ConfigError, PeerError
from ps.worker.ops.checkpoint import DATA_POSITION_KEY
from ps.worker.ops.local_sgd_checkpoint import capture_replica
from ps.worker.ops.state_transfer import StateTransfer
from ps.worker.runtime import Worker

log = logging.getLogger("ps")

BANDWIDTH = "ps.bandwidth"  # it decides between factored and dense gradients, which round differently


@dataclass
class DataPosition:
    """The information that `Client.data_clock` needs, in addition to the clock, to locate a worker in the epochs."""

    skipped_clocks: int = 0  # clocks skipped because an epoch ended early
    workers: int = 0  # number of data shards that the position refers to; 0 until data is read


class CheckpointStateMixin(ClientBase):
    """Client methods that register, save and restore worker state."""

    def __init__(self, worker: Worker) -> None:
        super().__init__(worker)
        encoder = worker.arrays.encoder
        self._states = {RESIDUALS: StateEntry(encoder.state, encoder.load_state, is_internal=True)}
        self._captured: dict[str, Any] | None = None  # checkpoint state that is written when the next step begins
        self._captured_at: StepPoint | None = None  # where its entries that advance after the tick were captured
        self._resumed = worker.checkpointer.load_state()  # this rank's entries, if the whole job resumes
        self.data_place = DataPosition(*self._resumed.pop(DATA_POSITION_KEY, ()))
        worker.session.exact_slices = frozenset(self._resumed.pop(EXACT_SLICES, ()))
        bandwidth, *cluster_size = self._resumed.pop(BANDWIDTH, (0.0,))
        worker.saved_bandwidth = bandwidth if cluster_size == [worker.config.workers, worker.config.servers] else 0.0
        self._trains_after_barriers = False  # some step has started from a barrier's exact values
        self._transfer = StateTransfer(worker)
        self._sharing = StateSharing(worker, self._transfer, self._states)
        self._restoring: SavedState | None = None  # the saved state of the entry that is being restored
        if worker.start_clock:
            self._start_restoring(self._resumed)
        self._step_point: StepPoint | None = None  # the point at which state is being captured or restored
        self._in_setup, self._is_idle = True, False
        self._epoch_end_clock = -1  # the last clock in which a sampler reached the end of an epoch
        self._updated_clock = self._final_clock = -1  # of the last update, and of the capture at which the job stops
        self._padding_clock = -1  # the last clock whose batches were only padding, so that its update is dropped
        self._training_thread: int | None = None  # the thread of the latest update
        self._last_setup_point: StepPoint | None = None
        self._setup_observers: list[SetupObserver] = []
        self._watch_forward: Callable[[bool], None] = lambda _: None  # starts or stops reporting the next forward pass
        self._has_outdated_state = False  # this worker has rejoined, and has yet to fetch a peer's replicated state
        worker.rejoiner.before_rejoin.append(self._outdate_state)
        worker.checkpointer.capture = self._capture_state
        self._resumed.pop(LOCAL_STEPS, None)  # the worker restores it at registration
        if worker.resumed_job is not None:
            self._resumed[RESIDUALS] = worker.resumed_job.merge_residuals(RESIDUALS, self._resumed.get(RESIDUALS, {}))

    def _start_restoring(
        self, resumed: dict[str, Any], states: Mapping[str, StateEntry] | None = None
    ) -> StateRestorer:
        """Create the restorer, and restore `states` if the script has already registered them."""
        sources = StateSources(self._worker, self._transfer, resumed)
        self._restorer = StateRestorer(self._worker, sources, self._states if states is None else states, self._restore)
        for name in states or ():
            self._restorer.on_register(name)
        return self._restorer

    def _outdate_state(self) -> None:
        self._has_outdated_state, self._captured = True, None
        self._sharing.suspend()

    def _catch_up(self) -> None:
        """After a rejoin, restore the replicated state from a peer in the next step, as a new worker does."""
        self._has_outdated_state, self._in_setup, self._last_setup_point = False, True, None
        restorer = self._start_restoring({}, {name: entry for name, entry in self._states.items() if entry.replicated})
        restorer.uses_data = restorer.knows_clock = True  # the script's loop has not started over

    def register_state(
        self,
        name: str,
        get: Callable[[], Any],
        set: Callable[[Any], None],
        *,
        moves_behind: bool = False,
        replicated: bool = False,
    ) -> None:
        """Include worker state, such as an RNG, a data position or a weight average, in checkpoints.

        Args:
            name: A unique name for the state.
            get: Returns a copy of the state, built from None, numbers, strings, bytes, arrays, lists and dicts with
                string keys.
            set: Restores a value returned by `get`. In a process that continues a job, it is called immediately, and
                again when the setup code has ended.
            moves_behind: Capture the state at the start of the next step instead of during `tick`. Use it for objects
                that advance after `tick`, such as learning-rate schedulers.
            replicated: The state is equal on all workers, so a restarted or new worker takes it from a live one.
                Otherwise it comes from the same rank's newest checkpoint.

        Raises:
            ConfigError: The name is already registered, or `set` fails.
        """
        self._register_entry(name, StateEntry(get, set, moves_behind, replicated))

    def _register_entry(self, name: str, entry: StateEntry) -> None:
        if name in self._states:
            raise ConfigError(f"register_state: {name!r} is already registered. Give each state a unique name.")
        with self.lock:
            self._states[name] = entry
            if self._restorer is not None:
                self._restorer.on_register(name)
            elif not self._in_setup:
                self._sharing.start()

    def end_setup(self) -> None:
        """Apply the restored state now, so that later changes to the model or to registered state take effect.

        In a process that continues a job, the setup code otherwise lasts until the first batch or forward pass, and
        whatever it writes is discarded. In a new job, this call has no effect.
        """
        with self.lock:
            if self._restorer is not None:
                self._reach(StepPoint.BATCH)
                self._restorer.is_released = True

    @property
    def is_resuming(self) -> bool:
        """Whether `ps` is calling a state's `set` function to continue a job, as opposed to `load_state`."""
        return self._restoring is not None

    def _restore(self, name: str, value: Any, saved: SavedState) -> None:
        self._restoring = saved
        try:
            self._load_entry(name, value)
        finally:
            self._restoring = None

    def _restore_residuals(self) -> None:
        """Restore the checkpoint's residuals once all of their slices are registered."""
        if self._worker.arrays.encoder.can_load_state(self._resumed.get(RESIDUALS, {})):
            self._load_entry(RESIDUALS, self._resumed.pop(RESIDUALS))

    # ---- the points of a step ---------------------------------------------------------------------------------------

    def _reach(self, point: StepPoint) -> None:
        """Restore, capture and share the state that belongs to this point of a step."""
        if self._has_outdated_state:
            self._catch_up()
        if point is StepPoint.EPOCH_END:
            self._epoch_end_clock = self._worker.session.clock
        if self._in_setup or self._captured is not None:
            self._step_point = point
            try:
                self._restore_at(point)
                self._capture_at(point)
            finally:
                self._step_point = None
        if self._sharing.is_active:
            self._sharing.on_point(point)

    def _restore_at(self, point: StepPoint) -> None:
        if self._in_setup and (self._last_setup_point is None or point > self._last_setup_point):
            self._last_setup_point = point
            is_restore = self._restorer is not None and self._restorer.on_point(point)
            for observer in self._setup_observers:
                observer.on_setup(point, is_restore)
            if is_restore and point >= StepPoint.BATCH:
                self._sharing.remember_start(point)

    def _capture_at(self, point: StepPoint) -> None:
        if self._captured is None or self._captured_at is not None:
            return
        captured, self._captured_at = self._captured, point  # a rejoin while `get` waits discards the capture
        for name, entry in self._states.items():
            # Up to its next batch, the script may have changed any of its state since the tick.
            if entry.moves_behind or (point <= StepPoint.BATCH and not entry.is_internal):
                captured[name] = entry.get()

    def _reopen_setup(self) -> None:
        """Undo `end_setup`, so that its next call applies the newest state that a peer has."""
        if self._restorer is not None:
            self._restorer.is_released, self._last_setup_point = False, None
            self._restorer.rewind()

    def _restore_early(self) -> None:
        """Apply the restored state without ending the setup, for a script that may evaluate or save but never train."""
        if self._restorer is not None and self._last_setup_point is None:
            self._reach(StepPoint.EPOCH_END)
            self._last_setup_point = None
            self._restorer.rewind()
        elif self._restorer is not None and self._last_setup_point is StepPoint.EPOCH_END:
            self._restorer.undo_replayed_epoch()

    @contextmanager
    def _idling(self) -> Iterator[None]:
        """Mark the clocks of a block as ones that `ps` finishes for the script, which does not train in them."""
        self._is_idle = True
        try:
            yield
        finally:
            self._is_idle = False

    def _begin_update(self) -> None:
        """Handle the start of the script's push, local step or tick."""
        self._reach(StepPoint.EPOCH_END if self._is_idle and self._in_setup else StepPoint.UPDATE)
        self._updated_clock = self._worker.session.clock
        if self._worker.datasets and not self._is_idle:
            self._training_thread = threading.get_ident()
            for dataset in self._worker.datasets.values():
                dataset.on_update()

    @property
    def _is_padding(self) -> bool:
        return self._padding_clock == self._worker.session.clock

    def _finish_setup(self) -> None:
        self._in_setup = False
        if unused := sorted(
            name
            for name, state in self._resumed.items()
            if (state if name == RESIDUALS else name not in self._states and not name.startswith(BUILT_IN_PREFIX))
        ):
            log.warning(
                "worker %d: Ignoring checkpoint state that the script did not register before its first tick: %s",
                self.rank, ", ".join(unused),
            )  # fmt: skip
        if self._restorer is not None:
            self._restorer.finish()
        for observer in self._setup_observers:
            observer.end_setup()
        self._resumed, self._restorer = {}, None
        self._sharing.start()

    # ---- checkpoints ------------------------------------------------------------------------------------------------

    def _capture_state(self) -> None:
        """Capture this worker's state at the end of a clock if a checkpoint is due."""
        session = self._worker.session
        if 0 < session.discards_until <= session.clock and not self._is_idle:
            raise PeerError(
                f"Worker {self.rank} has rejoined after an outage, but its loop keeps training on a batch that another "
                "worker has taken over. Restart it, or run with --on-worker-loss wait."
            )
        if self._in_setup and session.discards_until:
            self._reopen_setup()  # the step was discarded, so training has yet to continue
        elif self._in_setup and not self._is_idle:
            self._finish_setup()
        checkpointer = self._worker.checkpointer
        if (
            checkpointer.is_due
            and not self._has_outdated_state
            and not self._can_finish_batch()
            and checkpointer.begin()
        ):
            incarnation = self._worker.incarnation
            captured = {name: entry.get() for name, entry in self._states.items() if not entry.moves_behind}
            if self._worker.incarnation != incarnation:  # it has rejoined while `get` waited for a pull
                return
            self._captured, self._captured_at = captured, None
            self._final_clock = self._worker.session.clock if checkpointer.is_final else -1
            if replica := capture_replica(self._worker):
                self._captured[LOCAL_STEPS] = replica
            is_deferred = self._worker.datasets or self._worker.session.by_version
            is_deferred = is_deferred or any(entry.moves_behind for entry in self._states.values())
            awaits_barrier = self._worker.session.is_lockstep and self._worker.arrays.slices_with_compressed_pulls
            if not (is_deferred or awaits_barrier):
                self._write_captured()
            elif not self._worker.datasets:
                self._watch_forward(True)
        checkpointer.report_writes()

    def _can_finish_batch(self) -> bool:
        """Return whether a capture that is not tied to a clock should wait for the remaining clocks of a batch."""
        worker = self._worker
        return not worker.checkpointer.has_fixed_clock and any(data.is_mid_batch for data in worker.datasets.values())

    def _finish_state(self, is_final: bool = False) -> None:
        """Complete the captured state, if any, and write it. Called before each update and on close."""
        if not is_final:
            self._begin_update()
            self._trains_after_barriers |= bool(self._worker.session.pulled_exact)
        if self._captured is not None:
            self._write_captured(is_final)

    def _write_captured(self, is_final: bool = False) -> None:
        if self._captured_at is None:
            self._reach(StepPoint.BATCH if is_final else StepPoint.UPDATE)
        self._watch_forward(False)
        if self._captured is None:  # a rejoin has discarded it
            return
        assert self._captured_at is not None
        state, self._captured, worker = self._captured, None, self._worker
        if worker.session.by_version:  # a late push returns to the residual only after the tick
            state[RESIDUALS] = self._states[RESIDUALS].get()
        worker.checkpointer.write(self._with_position(state, self._captured_at, is_final))

    def _with_position(self, state: dict[str, Any], point: StepPoint, is_final: bool) -> dict[str, Any]:
        """Return a captured state with the entries that locate it in the run."""
        worker = self._worker
        # A longer run would have passed a periodic barrier here too, but not one that follows the training loop.
        if (
            worker.session.pulled_exact
            and self._trains_after_barriers
            and not (is_final and worker.stopped is not None)
        ):
            state[EXACT_SLICES] = sorted(worker.session.pulled_exact)
        if worker.bandwidth:
            state[BANDWIDTH] = [worker.bandwidth, worker.config.workers, worker.config.servers]
        state[MOMENT] = [int(worker.session.clock), int(point), self.rank]
        return state | {DATA_POSITION_KEY: list(astuple(self.data_place))}

    def state(self) -> dict[str, Any]:
        """Return the current value of all registered worker state, by name."""
        return {name: entry.get() for name, entry in self._states.items() if name != DATA_CURSORS}

    def load_state(self, state: Mapping[str, Any]) -> None:
        """Restore registered worker state. It takes precedence over what a checkpoint or a peer provides.

        Args:
            state: Values by name, as returned by `state()`. State that is not listed stays unchanged. The values need
                not outlive the call.

        Raises:
            ConfigError: A name is not registered (nothing is loaded in that case), or a value cannot be restored.
        """
        for name in state:
            if name not in self._states:
                raise ConfigError(f"load_state: {name!r} is not registered; known: {', '.join(self._states) or 'none'}")
        for name, value in state.items():
            self._load_entry(name, value)
            if self._restorer is not None:
                self._restorer.release(name)

    def _load_entry(self, name: str, value: Any) -> None:
        try:
            self._states[name].set(value)
        except ConfigError as error:
            raise ConfigError(f"load_state: {name!r}: {error}") from error
        except KeyError as error:
            raise ConfigError(
                f"load_state: {name!r}: Missing key {error}. Pass a value returned by state()."
            ) from error
        except (TypeError, ValueError, AttributeError, IndexError, RuntimeError) as error:
            raise ConfigError(
                f"load_state: {name!r}: Restoring failed with {type(error).__name__}: {error}. Pass a value "
                "returned by state()."
            ) from error
