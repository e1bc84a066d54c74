"""Worker state in checkpoints: state that the script registers, and compression residuals."""

from __future__ import annotations

import logging
from collections.abc import Callable, Mapping
from dataclasses import astuple, dataclass
from typing import Any

from ps.client.base import ClientBase
from ps.errors import ConfigError
from ps.worker.ops.checkpoint import DATA_POSITION_KEY
from ps.worker.ops.local_replica import LOCAL_STEPS, capture_replica
from ps.worker.runtime import Worker

log = logging.getLogger("ps")

RESIDUALS = "ps.compression"
EXACT_SLICES = "ps.exact_slices"  # slices that bypassed pull compression after a barrier at the checkpoint's clock


@dataclass
class DataPosition:
    """The information needed, in addition to the clock, to locate a worker within the data epochs."""

    skipped_clocks: int = 0  # clocks skipped because an epoch ended early
    workers: int = 0  # number of data shards that the position refers to; 0 until data is read


class CheckpointStateMixin(ClientBase):
    """Client methods that register, save and restore worker state."""

    def __init__(self, worker: Worker) -> None:
        super().__init__(worker)
        encoder = worker.arrays.encoder
        self._states: dict[str, tuple[Callable[[], Any], Callable[[Any], None]]]
        self._states = {RESIDUALS: (encoder.state, encoder.load_state)}
        self._deferred: set[str] = set()  # states that are up to date only when the next step begins
        self._captured: dict[str, Any] | None = None  # checkpoint state waiting for the deferred entries
        self.is_resuming = False  # true while restoring state from the same checkpoint as the servers' values
        self._resumed = worker.checkpointer.load_state()  # checkpoint entries, each restored when it is registered
        self.data_place = DataPosition(*self._resumed.pop(DATA_POSITION_KEY, ()))
        worker.session.exact_slices = frozenset(self._resumed.pop(EXACT_SLICES, ()))
        self._trains_after_barriers = False  # some step has started from a barrier's exact values
        worker.checkpointer.capture = self._capture_state
        if worker.session.by_version:  # a late push returns to the residual only after the tick
            self._deferred.add(RESIDUALS)
        self._resumed.pop(LOCAL_STEPS, None)  # the worker restores it at registration
        if worker.resumed_job is not None:
            self._resumed[RESIDUALS] = worker.resumed_job.merge_residuals(RESIDUALS, self._resumed.get(RESIDUALS, {}))

    def register_state(
        self, name: str, get: Callable[[], Any], set: Callable[[Any], None], *, moves_behind: bool = False
    ) -> None:
        """Include worker state, such as an RNG, a data position or local optimizer moments, in checkpoints.

        Args:
            name: A unique name for the state.
            get: Returns a copy of the state, built from None, numbers, strings, bytes, arrays, lists and dicts with
                string keys.
            set: Restores a value returned by `get`. It is called immediately if the run resumes from a checkpoint that
                contains this state.
            moves_behind: Capture the state at the start of the next step instead of during `tick`. Use it for objects
                that advance after `tick`, such as learning-rate schedulers.

        Raises:
            ConfigError: The name is already registered, or `set` fails.
        """
        if name in self._states:
            raise ConfigError(f"register_state: {name!r} is already registered. Give each state a unique name.")
        self._states[name] = (get, set)
        if moves_behind:
            self._deferred.add(name)
        if name in self._resumed:
            self.is_resuming = True
            self.load_state({name: self._resumed.pop(name)})
            self.is_resuming = False

    def _restore_residuals(self) -> None:
        """Restore the checkpoint's residuals once all of their slices are registered."""
        if self._worker.arrays.encoder.can_load_state(self._resumed.get(RESIDUALS, {})):
            self.load_state({RESIDUALS: self._resumed.pop(RESIDUALS)})

    def _capture_state(self) -> None:
        """Capture this worker's state at the end of a clock if a checkpoint is due."""
        if self._resumed:
            if names := sorted(name for name, state in self._resumed.items() if state or name != RESIDUALS):
                log.warning(
                    "worker %d: Ignoring checkpoint state that the script did not register before its first tick: %s",
                    self.rank, ", ".join(names),
                )  # fmt: skip
            self._resumed = {}
        checkpointer = self._worker.checkpointer
        if checkpointer.is_due and checkpointer.begin():
            self._captured = {name: get() for name, (get, _) in self._states.items() if name not in self._deferred}
            if replica := capture_replica(self._worker):
                self._captured[LOCAL_STEPS] = replica
            awaits_barrier = self._worker.session.is_lockstep and self._worker.arrays.slices_with_compressed_pulls
            if not (self._deferred or awaits_barrier):
                self._finish_state()
        checkpointer.report_writes()

    def _finish_state(self, is_final: bool = False) -> None:
        """Add the deferred entries to the captured state and write it. Called at the next step or on close."""
        exact = self._worker.session.pulled_exact
        if exact and not is_final:
            self._trains_after_barriers = True
        if self._captured is not None:
            state, self._captured = self._captured, None
            # A longer run would have passed a periodic barrier here too, but not one that follows the training loop.
            if exact and self._trains_after_barriers and not (is_final and self._worker.stopped is not None):
                state[EXACT_SLICES] = sorted(exact)
            state |= {name: self._states[name][0]() for name in self._deferred}
            self._worker.checkpointer.write(state | {DATA_POSITION_KEY: list(astuple(self.data_place))})

    def state(self) -> dict[str, Any]:
        """Return the current value of all registered worker state, by name."""
        return {name: get() for name, (get, _) in self._states.items()}

    def load_state(self, state: Mapping[str, Any]) -> None:
        """Restore registered worker state.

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
            try:
                self._states[name][1](value)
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
