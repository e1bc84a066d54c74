"""Saving a shard's checkpoint file: slices are captured one by one during training and written in the background."""

from __future__ import annotations

import json
from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass, field
from functools import partial

import numpy as np

from ps.checkpoint.background_writer import CheckpointWriter
from ps.checkpoint.divergence_marks import with_finite_flags
from ps.checkpoint.numbered_checkpoints import shard_file
from ps.checkpoint.process_files import CheckpointFile, write_checkpoint_file
from ps.checkpoint.safetensors_format import LazyTensor, TensorSpec
from ps.checkpoint.store import BLOCK_BYTES, CheckpointStore, SizedChunks
from ps.messages import CheckpointFileWritten
from ps.messages.final_checkpoint import WriteProgress
from ps.server.core.actions import CaptureSlices
from ps.server.core.ledger import Ledger
from ps.server.storage.slice_state import SliceState, export_for_checkpoint
from ps.server.storage.values import ParameterStore
from ps.tables.snapshot import BucketSnapshot
from ps.types import Array, Int64

PROGRESS_BYTES = 16 << 20  # a write reports its progress at most once per this many bytes


class CountingStore(CheckpointStore):
    """A view of a store that reports the size of each block as the storage backend takes it."""

    def __init__(self, store: CheckpointStore, on_block: Callable[[int], None]) -> None:
        vars(self).update(vars(store))
        self._store, self._on_block = store, on_block

    def put(self, name: str, chunks: Iterable[bytes | memoryview]) -> tuple[int, int]:
        nbytes = chunks.nbytes if isinstance(chunks, SizedChunks) else 0
        return self._store.put(name, SizedChunks(self._blocks(chunks), nbytes))

    def _blocks(self, chunks: Iterable[bytes | memoryview]) -> Iterator[memoryview]:
        for chunk in chunks:
            for start in range(0, len(chunk), BLOCK_BYTES):
                yield (block := memoryview(chunk)[start : start + BLOCK_BYTES])
                self._on_block(len(block))


@dataclass
class CapturedSlices:
    """The slices captured so far for one checkpoint, each with its version and clocks at the time of capture."""

    cut: int
    states: dict[int, SliceState] = field(default_factory=dict)
    rows: list[tuple[int, int, int]] = field(default_factory=list)  # slice, version, steps
    clocks: list[list[int]] = field(default_factory=list)  # per slice: clocks finished by each worker
    ahead: list[tuple[int, int, int]] = field(default_factory=list)  # (slice, worker, clock); see `Ledger.ahead`
    ticks_W: tuple[int, ...] = ()  # see `CaptureSlices`


class CheckpointSaver:
    """The component that captures one server's slices and writes its checkpoint files.

    A slice's version and clocks are captured immediately. Its arrays are captured lazily, at the latest just before
    they change, because copying all slices together would stall a step for seconds.
    """

    def __init__(self, shard: int, ledger: Ledger, values: ParameterStore, writer: CheckpointWriter) -> None:
        self._shard, self._ledger, self._values, self._writer = shard, ledger, values, writer
        self._captured = CapturedSlices(0)
        self._pending: dict[int, int] = {}  # local index -> id of slices whose arrays are not captured yet
        self._write: Callable[[], None] | None = None  # starts the write once all arrays are captured
        self._written_bytes = self._reported_bytes = 0  # over all files; the writer's thread counts the former

    def _count(self, nbytes: int) -> None:
        self._written_bytes += nbytes

    def add_slices(self, action: CaptureSlices) -> None:
        """Add the current state of the action's slices to its checkpoint."""
        if action.cut != self._captured.cut:
            self.abandon()
            self._captured = CapturedSlices(action.cut)
        ledger, captured = self._ledger, self._captured
        for index in action.slices:
            slice_id = ledger.ids_S[index]
            self._pending[index] = slice_id
            captured.rows.append((slice_id, ledger.version_S[index], ledger.steps_S[index]))
            captured.clocks.append([clock_S[index] for clock_S in ledger.clock_WS])
            ahead = [(worker, clocks) for (worker, slice_index), clocks in ledger.ahead.items() if slice_index == index]
            captured.ahead += [(slice_id, worker, clock) for worker, clocks in ahead for clock in clocks]
        if action.is_last:
            captured.ticks_W = action.ticks_W
            lr_changes = [(change.lr, change.at_clock) for change in ledger.rates]
            states = np.array([ledger.live_W, ledger.done_W], np.int64)
            name = shard_file(action.number, self._shard)
            self._write = lambda: self._writer.write(
                action.cut,
                name,
                lambda store, name: _write(CountingStore(store, self._count), name, captured, states, lr_changes),
            )
        while self._writer.is_synchronous and self._pending:
            self.capture_next()
        self._write_if_complete()

    def capture(self, index: int) -> None:
        """Capture a slice's arrays if the checkpoint still needs them. Must be called before the slice changes."""
        if (slice_id := self._pending.pop(index, None)) is not None:
            self._captured.states[slice_id] = export_for_checkpoint(self._values, index)
            self._write_if_complete()

    def capture_next(self) -> None:
        """Capture the arrays of one more pending slice, if there is one."""
        if self._pending:
            self.capture(next(iter(self._pending)))

    @property
    def in_progress(self) -> bool:
        """Whether a checkpoint is in progress, so that `capture_next` and `take_done` should be called soon."""
        return bool(self._pending) or not self._writer.is_idle

    def _write_if_complete(self) -> None:
        if self._write is not None and not self._pending:
            write, self._write, self._captured = self._write, None, CapturedSlices(0)
            write()

    def abandon(self) -> None:
        """Abandon the checkpoint being captured and release its buffers."""
        self._pending, self._write = {}, None
        for state in self._captured.states.values():
            state.release()
        self._captured = CapturedSlices(0)

    def close(self) -> None:
        """Abandon any unfinished capture and close the file writer."""
        self.abandon()
        self._writer.close()

    def take_done(self) -> list[CheckpointFileWritten | WriteProgress]:
        """Return the messages for the controller about writes that have advanced or finished since the last call."""
        if self._written_bytes < self._reported_bytes + PROGRESS_BYTES:
            return [*self._writer.take_finished()]
        self._reported_bytes = self._written_bytes
        return [WriteProgress(), *self._writer.take_finished()]


def _write(
    store: CheckpointStore, name: str, captured: CapturedSlices, state_KW: Int64, lr_changes: list[tuple[float, int]]
) -> CheckpointFile:
    arrays = {f"{i}/{key}": array for i, state in captured.states.items() for key, array in state.arrays.items()}
    workers = state_KW.shape[1]
    clock_EW = np.zeros((len(captured.clocks), workers), np.int64)
    for row, clock_W in zip(clock_EW, captured.clocks, strict=True):
        row[: len(clock_W)] = clock_W  # workers that joined after the capture keep clock 0
    arrays |= {
        "slices": np.array(captured.rows, np.int64).reshape(-1, 3),
        "clocks": clock_EW,
        "ahead": np.array(captured.ahead, np.int64).reshape(-1, 3),
        "workers": state_KW,
    }
    if captured.ticks_W:
        arrays["ticks"] = np.array(captured.ticks_W, np.int64)
    lazy_arrays = {
        f"{i}/{key}": content
        for i, state in captured.states.items()
        for key, content in _lazy_arrays(state.table_snapshot).items()
    }
    lazy_arrays = with_finite_flags([row[0] for row in captured.rows], arrays, lazy_arrays)
    metadata = {str(i): state.metadata for i, state in captured.states.items() if state.metadata}
    try:
        return write_checkpoint_file(
            store, name, arrays, {"notes": json.dumps(metadata), "rates": json.dumps(lr_changes)}, lazy_arrays
        )
    finally:
        for state in captured.states.values():
            state.release()


def _lazy_arrays(rows: BucketSnapshot | None) -> dict[str, LazyTensor]:
    """Return loaders that materialize a table bucket's arrays only while they are being written."""
    arrays: dict[str, Array] = {}

    def load(name: str) -> Array:
        assert rows is not None
        if not arrays:
            arrays.update(rows.arrays())
        return arrays.pop(name)

    shapes = {} if rows is None else rows.shapes
    return {name: LazyTensor(TensorSpec(*spec), partial(load, name)) for name, spec in shapes.items()}
