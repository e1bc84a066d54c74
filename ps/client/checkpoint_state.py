"""Worker state that belongs to a checkpoint, by name: what the script registers, and the residuals of `ps` itself."""

from __future__ import annotations

import logging
from collections.abc import Callable, Mapping
from dataclasses import astuple, dataclass
from typing import Any

from ps.client.base import Calls
from ps.errors import ConfigError
from ps.worker.ops.checkpoint import DATA_PLACE
from ps.worker.runtime import Worker

log = logging.getLogger("ps")

RESIDUALS = "ps.compression"


@dataclass
class DataPlace:
    """What the clock does not say of where a worker is in its data epochs. workers: whose parts it has had; 0: none."""

    left_out: int = 0  # clocks of epochs that ended before it was through them
    workers: int = 0


class StateCalls(Calls):
    """Registers state, gives it, takes it back."""

    def __init__(self, worker: Worker) -> None:
        super().__init__(worker)
        encoder = worker.arrays.encoder  # residuals belong to a checkpoint
        self._states: dict[str, tuple[Callable[[], Any], Callable[[Any], None]]]
        self._states = {RESIDUALS: (encoder.state, encoder.load_state)}
        self._behind: set[str] = set()  # states that are right only when the next step begins
        self._kept: dict[str, Any] | None = None  # for a checkpoint, until the next step begins
        self.is_resuming = False  # a state is taken back that belongs to the values of the servers
        self._resumed = worker.keeping.resumed()  # of a checkpoint, by name; each is taken back once its owner is there
        self.data_place = DataPlace(*self._resumed.pop(DATA_PLACE, ()))

    def register_state(
        self, name: str, get: Callable[[], Any], set: Callable[[Any], None], *, moves_behind: bool = False
    ) -> None:
        """Names worker state (RNG, data position, inner moments) that belongs to a checkpoint of this worker.

        get: gives it as None, numbers, text, bytes, arrays, lists, and dicts with text as keys, in memory of its own:
        what MessagePack carries. set: takes that back; what it raises becomes a ConfigError. It is called at once where
        the run goes on from a checkpoint (`--resume`) that has this state.
        moves_behind: its owner goes on only behind `tick`, as schedules of learning rates do.
        """
        if name in self._states:
            raise ConfigError(f"register_state: {name!r} is registered already; give each state its own name")
        self._states[name] = (get, set)
        if moves_behind:
            self._behind.add(name)
        if name in self._resumed:
            self.is_resuming = True
            self.load_state({name: self._resumed.pop(name)})
            self.is_resuming = False

    def _take_back_residuals(self) -> None:
        """More slices are there: once all are that a checkpoint names, their residuals go on."""
        if self._worker.arrays.encoder.knows(self._resumed.get(RESIDUALS, {})):
            self.load_state({RESIDUALS: self._resumed.pop(RESIDUALS)})

    def _keep_state(self) -> None:
        """A clock has ended: a checkpoint gets this worker's state as it is now, if one is due."""
        if self._resumed:
            if names := sorted(name for name, state in self._resumed.items() if state or name != RESIDUALS):
                log.warning(
                    "worker %d: the checkpoint has state that this script registers too late or not at all, and begins "
                    "without: %s",
                    self.rank, ", ".join(names),
                )  # fmt: skip
            self._resumed = {}
        keeping = self._worker.keeping
        if keeping.is_due and keeping.begin():
            self._kept = {name: get() for name, (get, _) in self._states.items() if name not in self._behind}
            if not self._behind:
                self._finish_state()
        keeping.tell()

    def _finish_state(self) -> None:
        """The next step begins, or there is none: what moves behind a clock is where it belongs now."""
        if self._kept is not None:
            kept, self._kept = self._kept, None
            kept |= {name: self._states[name][0]() for name in self._behind}
            self._worker.keeping.write(kept | {DATA_PLACE: list(astuple(self.data_place))})

    def state(self) -> dict[str, Any]:
        """All registered worker state, as `get` gives it now."""
        return {name: get() for name, (get, _) in self._states.items()}

    def load_state(self, state: Mapping[str, Any]) -> None:
        """Hands each registered state its part; what is not named stays as it is. The state need not outlive the call.

        Raises: ConfigError when a name is not registered, before anything is loaded; ConfigError naming state and
        field where one does not fit.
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
                raise ConfigError(f"load_state: {name!r}: expected {error}, as state() gives it, got none") from error
            except (TypeError, ValueError, AttributeError, IndexError, RuntimeError) as error:
                raise ConfigError(
                    f"load_state: {name!r}: expected what state() gives, got a state that fails with "
                    f"{type(error).__name__}: {error}"
                ) from error
