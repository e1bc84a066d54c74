"""Compressed pulls: tracking the values each worker holds, and encoding the difference to the current values.

A *view* is the values that a worker has reconstructed from compressed pulls. Each frame encodes `w - view`, so
compression error is corrected by later frames (difference coding). Server and worker add the same decoded frame, which
keeps their views bitwise identical.

View versions start at 1. A pull states the version that the worker holds; the reply is either the frame that advances
it by one, or the full view. Synchronous models share one view, which every commit advances and the follower replicates.
Asynchronous models keep one view per worker, which that worker's pulls advance. Those views are not replicated: losing
one costs a single dense pull.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import TypeAlias

import numpy as np

from ps.buffer_pool import Buffer, Pool
from ps.compression.base import Codec, Memory
from ps.compression.slice_codecs import RAW, Codecs
from ps.keyspace import Slice
from ps.types import Array, Float, PeerId, UInt8

EMPTY_PAYLOAD: UInt8 = np.empty(0, np.uint8)
# One slice of a pull reply: (codec, payload, backing buffer, view version, slice version, minimum clock). The sender
# must take its own reference to the buffer.
SliceReply: TypeAlias = tuple[int, Array, Buffer | None, int, int, int]


class PullView:
    """The server's copy of the values that workers reconstructed for one slice, and the last frame applied to it."""

    def __init__(self, codec: Codec, item: Slice, pool: Pool, values: Buffer) -> None:
        """Start tracking workers that hold `values`, taking ownership of one reference to that buffer."""
        self.codec, self.pool, self.values = codec, pool, values
        self.memory = Memory(item.rows, item.columns, None)
        self.frame: Buffer | None = None  # None if the last update replaced the view entirely
        self.frame_bytes = 0

    def reset(self, values: Buffer) -> None:
        """Replace the server's copy of the workers' values with `values`, taking ownership of one reference."""
        self._drop_frame()
        self.values.release()
        self.values = values

    def advance(self, w_N: Float) -> None:
        """Compress `w_N` minus the workers' values into a frame, and apply it to the server's copy of those values."""
        self._drop_frame()
        if self.values.holders > 1:
            self._copy(self.values.array)
        frame = self.pool.take("uint8", self.codec.bytes_max(self.memory.rows, self.memory.columns))
        length = self.codec.move(w_N, self.values.array, self.memory, frame.array, self.pool)
        if length is None or length >= w_N.nbytes:  # non-finite values cannot be encoded, or the frame saves nothing
            frame.release()
            self._copy(w_N)
            return
        self.frame, self.frame_bytes = frame, length

    def last_frame(self) -> tuple[int, Array, Buffer]:
        """Return (codec, payload, backing buffer) of the last update: its frame, or all values after a reset."""
        if self.frame is None:
            return RAW, self.values.array, self.values
        return self.codec.ID, self.frame.array[: self.frame_bytes], self.frame

    def release(self) -> None:
        """Release the view's buffers."""
        self._drop_frame()
        self.values.release()

    def _copy(self, values_N: Float) -> None:
        copied = self.pool.copy(values_N)
        self.values.release()
        self.values = copied

    def _drop_frame(self) -> None:
        if self.frame is not None:
            self.frame.release()
            self.frame = None


@dataclass(slots=True)
class WorkerView:
    """The server's copy of one worker's values of a slice, with the last reply's details for a retried pull."""

    view: PullView
    view_version: int
    id: int
    version: int
    min_clock: int


class WorkerViews:
    """The server's copies of the values that each worker holds, for compressed pulls under asynchronous models."""

    def __init__(self, codecs: Codecs, pool: Pool) -> None:
        self.codecs, self.pool = codecs, pool
        self.views: dict[PeerId, dict[int, WorkerView]] = {}

    def reply(
        self, to: PeerId, id: int, index: int, item: Slice, current: Buffer, clock: int, view_version: int,
        version: int, min_clock: int,
    ) -> SliceReply:  # fmt: skip
        """Return the reply to a worker's pull `id`, made at `clock`, and apply it to the copy of that worker's
        values.
        """
        codec = self.codecs.pull_codec(item)
        assert codec is not None
        worker_views = self.views.setdefault(to, {})
        entry = worker_views.get(index)
        if entry is None:
            view = PullView(codec, item, self.pool, current.hold())
            entry = worker_views[index] = WorkerView(view, 1, id, version, min_clock)
        elif entry.id != id:  # the same id means that the reply was lost and is repeated
            if view_version == entry.view_version and clock >= codec.warmup:
                entry.view.advance(current.array)
            else:
                entry.view.reset(current.hold())
            if entry.view.frame is None:  # after a dense reply, random codecs continue as for a new view
                entry.view.memory.encoded = 0
            entry.view_version, entry.id, entry.version, entry.min_clock = (
                entry.view_version + 1,
                id,
                version,
                min_clock,
            )
        return *entry.view.last_frame(), entry.view_version, entry.version, entry.min_clock

    def remove_worker(self, worker: PeerId) -> None:
        """Free the server's copies of a departed worker's values."""
        for entry in self.views.pop(worker, {}).values():
            entry.view.release()
