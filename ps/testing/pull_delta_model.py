"""A reference model of the values that workers should reconstruct from compressed pulls."""

from __future__ import annotations

from collections.abc import Mapping

import numpy as np

from ps.compression.base import Codec, Memory
from ps.compression.slice_codecs import FACTORS, RAW, UNCHANGED, Codecs, Frame
from ps.keyspace import Keyspace
from ps.types import Array


class ViewModel:
    """The values that workers should hold after compressed pulls (views), derived only from the servers' values."""

    def __init__(
        self, codecs: Codecs, keyspace: Keyspace, shared: bool, history: Mapping[int, Mapping[int, Array]]
    ) -> None:
        self.codecs, self.keyspace, self.shared, self.history = codecs, keyspace, shared, history
        self.by_version: dict[int, dict[int, Array]] = {}  # slice -> version -> shared view
        self.held: dict[tuple[int, int], Array] = {}  # (worker, slice) -> the worker's view
        self.memory: dict[tuple[int, int], Memory] = {}

    def codec(self, slice_id: int) -> Codec | None:
        """Return the slice's pull codec, or None if its pulls are uncompressed."""
        return self.codecs.pull_codec(self.keyspace.slices[slice_id])

    def start(self, slice_id: int, version: int) -> None:
        """Record a slice's initial values as those that workers start from."""
        self.by_version[slice_id] = {version: self.history[slice_id][version]}

    def commit(self, slice_id: int, version: int, clock: int) -> None:
        """Record the values that workers should hold at a new version, compressed if they all get the same frames."""
        codec, values = self.codec(slice_id), self.history[slice_id][version]
        if codec is not None and self.shared and clock > codec.warmup:
            values = self._advance(codec, -1, slice_id, self.by_version[slice_id][version - 1], values)
        self.by_version[slice_id][version] = values

    def expected(self, worker: int, slice_id: int, version: int, frame: Frame) -> Array | None:
        """Return the values that a worker should have after a pull reply, or None if the version does not exist."""
        if self.shared:
            return self.by_version.get(slice_id, {}).get(version)
        values = self.history.get(slice_id, {}).get(version)
        codec = self.codec(slice_id)
        if values is None or frame.codec == RAW or codec is None:
            return values
        return self._advance(codec, worker, slice_id, self.held[worker, slice_id], values)

    def received(self, worker: int, slice_id: int, version: int, frame: Frame) -> Array:
        """Return the values that a worker actually has after a pull reply.

        For a step descriptor, which the worker applies locally, these are taken to be the version's values.
        """
        item, codec = self.keyspace.slices[slice_id], self.codec(slice_id)
        if frame.codec == FACTORS:
            self.held[worker, slice_id] = self.history[slice_id][version]
        elif frame.codec == RAW:  # optimizer state may follow the values
            self.held[worker, slice_id] = np.array(frame.data.view(item.dtype)[: item.size])
            if (memory := self.memory.get((worker, slice_id))) is not None:
                memory.encoded = 0
        elif frame.codec != UNCHANGED:
            assert codec is not None
            self.held[worker, slice_id] = self.held[worker, slice_id].copy()
            codec.decode_add(frame.data, self.held[worker, slice_id], 1.0)
        return self.held[worker, slice_id]

    def _advance(self, codec: Codec, worker: int, slice_id: int, view: Array, values: Array) -> Array:
        """Return a worker's values after one compressed pull of their difference to `values`."""
        item = self.keyspace.slices[slice_id]
        with np.errstate(all="ignore"):
            if not np.isfinite(values - view).all():
                return values
        memory = self.memory.setdefault((worker, slice_id), Memory(item.rows, item.columns, None))
        frame = np.empty(codec.bytes_max(item.rows, item.columns), np.uint8)
        length = codec.encode(values - view, memory, frame)
        if length >= item.nbytes:
            return values
        advanced = view.copy()
        codec.decode_add(frame[:length], advanced, 1.0)
        return advanced
