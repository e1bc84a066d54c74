"""Saving a shard's checkpoint file: slices are captured one by one during training and written in the background."""

from __future__ import annotations

import json
from collections.abc import Callable
from dataclasses import dataclass, field
from functools import partial

import numpy as np

from ps.checkpoint.process_files import Part, write_part
from ps.checkpoint.series import shard_file
from ps.checkpoint.store import Store
from ps.checkpoint.tensors import Content, Form
from ps.checkpoint.writer import Writer
from ps.messages import Written
from ps.server.core.actions import Take
from ps.server.core.ledger import Ledger
from ps.server.storage.slice_state import Piece, frozen
from ps.server.storage.values import Values
from ps.tables.snapshot import Frozen
from ps.types import Array, Int64


@dataclass
class Collected:
    """The slices captured so far for one checkpoint, each with its version and clocks at the time of capture."""

    cut: int
    pieces: dict[int, Piece] = field(default_factory=dict)
    rows: list[tuple[int, int, int]] = field(default_factory=list)  # slice, version, steps
    clocks: list[list[int]] = field(default_factory=list)  # per slice: clocks finished by each worker
    ahead: list[tuple[int, int, int]] = field(default_factory=list)  # (slice, worker, clock); see `Ledger.ahead`


class Parts:
    """The component that captures one server's slices and writes its checkpoint files.

    A slice's version and clocks are captured immediately. Its arrays are captured lazily, at the latest just before
    they change, because copying all slices together would stall a step for seconds.
    """

    def __init__(self, shard: int, ledger: Ledger, values: Values, writer: Writer) -> None:
        self._shard, self._ledger, self._values, self._writer = shard, ledger, values, writer
        self._collected = Collected(0)
        self._pending: dict[int, int] = {}  # local index -> id of slices whose arrays are not captured yet
        self._write: Callable[[], None] | None = None  # starts the write once all arrays are captured

    def take(self, action: Take) -> None:
        """Add the current state of the action's slices to its checkpoint."""
        if action.cut != self._collected.cut:
            self.drop()
            self._collected = Collected(action.cut)
        ledger, collected = self._ledger, self._collected
        for index in action.slices:
            slice_id = ledger.ids_S[index]
            self._pending[index] = slice_id
            collected.rows.append((slice_id, ledger.version_S[index], ledger.number_S[index]))
            collected.clocks.append([clock_S[index] for clock_S in ledger.clock_WS])
            ahead = [(worker, clocks) for (worker, slice_index), clocks in ledger.ahead.items() if slice_index == index]
            collected.ahead += [(slice_id, worker, clock) for worker, clocks in ahead for clock in clocks]
        if action.is_last:
            rates = [(change.lr, change.at_clock) for change in ledger.rates]
            states = np.array([ledger.live_W, ledger.done_W], np.int64)
            name = shard_file(action.number, self._shard)
            self._write = lambda: self._writer.write(
                action.cut, name, lambda store, name: _write(store, name, collected, states, rates)
            )
        while self._writer.is_at_once and self._pending:
            self.go_on()
        self._write_if_complete()

    def before(self, index: int) -> None:
        """Capture a slice's arrays if the checkpoint still needs them. Must be called before the slice changes."""
        if (slice_id := self._pending.pop(index, None)) is not None:
            self._collected.pieces[slice_id] = frozen(self._values, index)
            self._write_if_complete()

    def go_on(self) -> None:
        """Capture the arrays of one more pending slice, if there is one."""
        if self._pending:
            self.before(next(iter(self._pending)))

    @property
    def is_open(self) -> bool:
        """Whether a checkpoint is in progress, so that `capture_next` and `take_done` should be called soon."""
        return bool(self._pending) or not self._writer.is_idle

    def _write_if_complete(self) -> None:
        if self._write is not None and not self._pending:
            write, self._write, self._collected = self._write, None, Collected(0)
            write()

    def drop(self) -> None:
        """Abandon the checkpoint being captured and release its buffers."""
        self._pending, self._write = {}, None
        for state in self._collected.pieces.values():
            state.release()
        self._collected = Collected(0)

    def close(self) -> None:
        """Abandon any unfinished capture and close the file writer."""
        self.drop()
        self._writer.close()

    def take_done(self) -> list[Written]:
        """Return the file writes that have finished since the last call, for reporting to the controller."""
        return self._writer.take_done()


def _write(store: Store, name: str, collected: Collected, state_KW: Int64, rates: list[tuple[float, int]]) -> Part:
    arrays = {f"{i}/{key}": array for i, state in collected.pieces.items() for key, array in state.arrays.items()}
    workers = state_KW.shape[1]
    clock_EW = np.zeros((len(collected.clocks), workers), np.int64)
    for row, clock_W in zip(clock_EW, collected.clocks, strict=True):
        row[: len(clock_W)] = clock_W  # workers that joined after the capture keep clock 0
    arrays |= {
        "slices": np.array(collected.rows, np.int64).reshape(-1, 3),
        "clocks": clock_EW,
        "ahead": np.array(collected.ahead, np.int64).reshape(-1, 3),
        "workers": state_KW,
    }
    lazy_arrays = {
        f"{i}/{key}": content
        for i, state in collected.pieces.items()
        for key, content in _lazy_arrays(state.frozen).items()
    }
    metadata = {str(i): state.notes for i, state in collected.pieces.items() if state.notes}
    try:
        return write_part(store, name, arrays, {"notes": json.dumps(metadata), "rates": json.dumps(rates)}, lazy_arrays)
    finally:
        for state in collected.pieces.values():
            state.release()


def _lazy_arrays(rows: Frozen | None) -> dict[str, Content]:
    """Return loaders that materialize a table bucket's arrays only while they are being written."""
    arrays: dict[str, Array] = {}

    def load(name: str) -> Array:
        assert rows is not None
        if not arrays:
            arrays.update(rows.arrays())
        return arrays.pop(name)

    shapes = {} if rows is None else rows.shapes
    return {name: Content(Form(*form), partial(load, name)) for name, form in shapes.items()}
