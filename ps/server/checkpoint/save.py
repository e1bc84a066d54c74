"""This shard's part of a checkpoint: collected slice by slice while training goes on, then written beside it."""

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
    """Slices of one checkpoint so far, by id, each with its numbers at its own moment."""

    cut: int
    pieces: dict[int, Piece] = field(default_factory=dict)
    rows: list[tuple[int, int, int]] = field(default_factory=list)  # slice, version, steps
    clocks: list[list[int]] = field(default_factory=list)  # finished on the slice, by worker
    ahead: list[tuple[int, int, int]] = field(default_factory=list)  # slice, worker, clock: as the ledger has it


class Parts:
    """Of one server. Numbers of a slice are taken at once, its arrays before they change: copies of all of them at one
    moment would hold up a step for seconds."""

    def __init__(self, shard: int, ledger: Ledger, values: Values, writer: Writer) -> None:
        self._shard, self._ledger, self._values, self._writer = shard, ledger, values, writer
        self._collected = Collected(0)
        self._open: dict[int, int] = {}  # slices whose arrays are still to be taken: index -> id
        self._write: Callable[[], None] | None = None  # once they are

    def take(self, take: Take) -> None:
        """These slices, as they are now."""
        if take.cut != self._collected.cut:
            self.drop()
            self._collected = Collected(take.cut)
        ledger, collected = self._ledger, self._collected
        for index in take.slices:
            slice_id = ledger.ids_S[index]
            self._open[index] = slice_id
            collected.rows.append((slice_id, ledger.version_S[index], ledger.number_S[index]))
            collected.clocks.append([clock_S[index] for clock_S in ledger.clock_WS])
            ahead = [(worker, clocks) for (worker, at), clocks in ledger.ahead.items() if at == index]
            collected.ahead += [(slice_id, worker, clock) for worker, clocks in ahead for clock in clocks]
        if take.is_last:
            rates = [(change.lr, change.at_clock) for change in ledger.rates]
            states = np.array([ledger.live_W, ledger.done_W], np.int64)
            name = shard_file(take.number, self._shard)
            self._write = lambda: self._writer.write(
                take.cut, name, lambda store, name: _write(store, name, collected, states, rates)
            )
        while self._writer.is_at_once and self._open:
            self.go_on()
        self._finish()

    def before(self, index: int) -> None:
        """This slice is about to change."""
        if (slice_id := self._open.pop(index, None)) is not None:
            self._collected.pieces[slice_id] = frozen(self._values, index)
            self._finish()

    def go_on(self) -> None:
        """One slice more, beside everything else."""
        if self._open:
            self.before(next(iter(self._open)))

    @property
    def is_open(self) -> bool:
        """`go_on` and `take_done` should be called soon."""
        return bool(self._open) or not self._writer.is_idle

    def _finish(self) -> None:
        if self._write is not None and not self._open:
            write, self._write, self._collected = self._write, None, Collected(0)
            write()

    def drop(self) -> None:
        """A cut that is given up."""
        self._open, self._write = {}, None
        for piece in self._collected.pieces.values():
            piece.release()
        self._collected = Collected(0)

    def close(self) -> None:
        """Nobody hears of more."""
        self.drop()
        self._writer.close()

    def take_done(self) -> list[Written]:
        """What the controller is to hear."""
        return self._writer.take_done()


def _write(store: Store, name: str, collected: Collected, state_KW: Int64, rates: list[tuple[float, int]]) -> Part:
    arrays = {f"{i}/{key}": array for i, piece in collected.pieces.items() for key, array in piece.arrays.items()}
    workers = state_KW.shape[1]
    clock_EW = np.zeros((len(collected.clocks), workers), np.int64)
    for row, clock_W in zip(clock_EW, collected.clocks, strict=True):
        row[: len(clock_W)] = clock_W  # who has joined since then had finished nothing here
    arrays |= {
        "slices": np.array(collected.rows, np.int64).reshape(-1, 3),
        "clocks": clock_EW,
        "ahead": np.array(collected.ahead, np.int64).reshape(-1, 3),
        "workers": state_KW,
    }
    last = {f"{i}/{key}": one for i, piece in collected.pieces.items() for key, one in _late(piece.frozen).items()}
    notes = {str(i): piece.notes for i, piece in collected.pieces.items() if piece.notes}
    try:
        return write_part(store, name, arrays, {"notes": json.dumps(notes), "rates": json.dumps(rates)}, last)
    finally:
        for piece in collected.pieces.values():
            piece.release()


def _late(rows: Frozen | None) -> dict[str, Content]:
    """Arrays of a bucket, which are there only while they are written."""
    arrays: dict[str, Array] = {}

    def load(name: str) -> Array:
        assert rows is not None
        if not arrays:
            arrays.update(rows.arrays())
        return arrays.pop(name)

    shapes = {} if rows is None else rows.shapes
    return {name: Content(Form(*form), partial(load, name)) for name, form in shapes.items()}
