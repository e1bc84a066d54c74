"""This worker's part of a checkpoint: its state, taken between two clocks and written beside the training."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any

from ps.checkpoint.process_files import Part
from ps.checkpoint.series import Series, worker_file
from ps.checkpoint.state_encoding import read_state, write_state
from ps.checkpoint.store import Store
from ps.checkpoint.writer import Writer
from ps.messages import KeepState, StateKept
from ps.types import CONTROLLER, Array, PeerId, WorkerId
from ps.worker.io.event_loop import Engine
from ps.worker.io.features import Feature

DATA_PLACE = "ps.data_place"  # the state that a worker takes over that was not there
TELL_S = 0.05  # at the end it is looked so often whether all is written


class Keeping:
    """Of one worker."""

    def __init__(self, worker: Engine, writer: Writer | None) -> None:
        self._worker, self._writer = worker, writer
        self._begun: KeepState | None = None
        self._request: KeepState | None = None  # received, but not yet started
        if writer is not None:
            worker.features.enable(Feature(from_controller={KeepState: self._on_request}))

    def _on_request(self, sender: PeerId, body: KeepState, buffers: Sequence[Array]) -> None:
        self._request = body

    def resumed(self) -> dict[str, Any]:
        """The state that this rank goes on from; empty where the run begins. A new one begins in the data where another
        was."""
        config, worker = self._worker.config, self._worker
        if config.checkpoint_dir is None or not config.resume.isdecimal() or worker.incarnation > 1:
            return {}
        store = Store(config.checkpoint_dir)
        kept = Series(store).open(int(config.resume)).workers  # more files may lie there, of tries that were given up
        if worker.rank in kept:
            return read_state(store, kept[worker.rank])
        return read_state(store, kept[min(kept)], DATA_PLACE)

    @property
    def is_due(self) -> bool:
        """The state of now is wanted: servers know this clock, and it is the one, or later."""
        session, asked = self._worker.session, self._request
        return asked is not None and session.clock == session.told and session.clock >= max(asked.clock, 1)

    def begin(self) -> bool:
        """Tells the controller at which clock. False: that is too late, and it will choose another."""
        worker, asked = self._worker, self._request
        assert asked is not None
        self._request, clock = None, worker.session.clock
        worker.post(CONTROLLER, StateKept(WorkerId(worker.rank), worker.incarnation, asked.cut, clock))
        self._begun = asked
        return not asked.clock or clock == asked.clock

    def write(self, state: Mapping[str, Any]) -> None:
        """Of the clock at which it was begun."""
        assert self._begun is not None and self._writer is not None

        def write(store: Store, name: str) -> Part:
            return write_state(store, name, state)

        self._writer.write(self._begun.cut, worker_file(self._begun.number, self._worker.rank), write)

    def tell(self) -> None:
        """Says what has been written meanwhile."""
        for written in () if self._writer is None else self._writer.take_done():
            self._worker.post(CONTROLLER, written)

    def close(self) -> None:
        """This worker is gone."""
        if self._writer is not None:
            self._writer.close()

    def end(self, seconds: float) -> None:
        """Waits for what is being written."""
        until = self._worker.port.now() + seconds
        while self._writer is not None and not self._writer.is_idle and self._worker.port.now() < until:
            self.tell()
            if not self._writer.is_idle:
                self._worker.port.spend(TELL_S)
