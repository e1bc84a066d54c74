"""Validation of the payload buffers that workers send, before their messages reach the shard state machine."""

from __future__ import annotations

from collections.abc import Sequence

import numpy as np

from ps import kernels
from ps.compression.slice_codecs import RAW, Codecs, Frame
from ps.errors import FrameError, PeerError
from ps.kernels.embedding_rows import UInt64
from ps.keyspace import Keyspace, Slice
from ps.messages import Pull, Push, Read
from ps.messages.codec_ids import TABLE_ROWS
from ps.metrics import Metrics
from ps.tables.frame import check as check_rows
from ps.tables.frame import check_keys, unpack_keys
from ps.types import Array


class PayloadValidator:
    """A validator for push frames, initial values and requested table keys."""

    def __init__(self, keyspace: Keyspace, codecs: Codecs, metrics: Metrics) -> None:
        self._keyspace, self._codecs, self._metrics = keyspace, codecs, metrics

    def check_values(self, slice_E: Sequence[int], buffers: Sequence[Array]) -> None:
        """Raise PeerError unless the buffers are valid initial values for these slices."""
        slices = self._keyspace.slices
        if len(buffers) != len(slice_E):
            raise PeerError(f"expected {len(slice_E)} buffers, got {len(buffers)}")
        for slice_id, buffer in zip(slice_E, buffers, strict=True):
            if slice_id >= len(slices):
                raise PeerError(f"slice {slice_id}: expected an id below {len(slices)}")
            if slices[slice_id].table is not None:
                self._check_rows(slice_id, buffer)
            elif buffer.nbytes != slices[slice_id].nbytes:
                name, nbytes = self._keyspace.describe(slice_id), slices[slice_id].nbytes
                raise PeerError(f"{name}: expected {nbytes} bytes, got {buffer.nbytes}")

    def _check_rows(self, slice_id: int, buffer: Array) -> None:
        try:
            check_rows(self._keyspace.slices[slice_id], buffer.view(np.uint8))
        except FrameError as error:
            raise PeerError(f"{self._keyspace.describe(slice_id)}: {error}") from None

    def parse_keys(self, pull: Pull | Read, buffers: Sequence[Array]) -> dict[int, UInt64]:
        """Return copies of the table row keys that a pull requests, by slice id.

        Raises PeerError if they are invalid.
        """
        slices = self._keyspace.slices
        ids = [slice_id for slice_id in pull.slice_E if slice_id < len(slices) and slices[slice_id].table is not None]
        if buffers and not ids:
            raise PeerError(f"The pull includes {len(buffers)} key buffers but requests no table.")
        keys, slice_id = dict[int, UInt64](), 0
        try:
            for slice_id, key_U in zip(ids, unpack_keys(buffers, len(ids)) if ids else (), strict=True):
                check_keys(slices[slice_id], key_U)
                keys[slice_id] = key_U
        except FrameError as error:
            raise PeerError(f"pull of {self._keyspace.describe(slice_id)}: {error}") from None
        return keys

    def parse_frames(self, push: Push, buffers: Sequence[Array]) -> list[Frame]:
        """Validate a push and return its frames in message order, with raw frames viewed in their slice's dtype.

        Raises:
            FrameError: The payload is malformed or contains non-finite values.
        """
        slices, ids, codecs, shared_ids = self._keyspace.slices, push.slice_E, push.codec_K, push.shared_K
        shared = sorted(set(shared_ids) - {0}) if shared_ids else []
        if shared != list(range(1, len(shared) + 1)):
            raise FrameError(f"shared_K: expected 1 to {len(shared)}, each at least once, got {shared[:8]}")
        if len(buffers) != len(ids) + len(shared):
            raise FrameError(f"expected {len(ids) + len(shared)} buffers, got {len(buffers)}")
        frames = []
        for position, slice_id in enumerate(ids):
            if slice_id >= len(slices):
                raise FrameError(f"slice {slice_id}: expected an id below {len(slices)}")
            codec, shared_id = codecs[position] if codecs else RAW, shared_ids[position] if shared_ids else 0
            frame = Frame(codec, buffers[position], buffers[len(ids) + shared_id - 1] if shared_id else None)
            try:
                frames.append(self._validate_frame(slices[slice_id], frame))
            except FrameError as error:
                raise FrameError(f"{self._keyspace.describe(slice_id)}: {error}") from None
        return frames

    def _validate_frame(self, item: Slice, frame: Frame) -> Frame:
        codec, data, shared = frame
        if not item.is_float:
            raise FrameError(f"Cannot push a gradient to a parameter of dtype {item.dtype}.")
        if item.table is not None and codec != TABLE_ROWS:
            raise FrameError(f"codec: expected {TABLE_ROWS}, got {codec}")
        if codec != RAW:
            self._codecs.check_push(item, frame)
            return frame
        if shared is not None:
            raise FrameError("shared buffer: expected none with a raw slice, got one")
        if data.nbytes != item.nbytes:
            raise FrameError(f"expected {item.nbytes} bytes, got {data.nbytes}")
        values_N = data.view(item.dtype)
        if not kernels.all_finite(values_N):
            self._metrics.count("nonfinite_pushes")
            raise FrameError("expected finite numbers, got NaN or Inf")
        return Frame(RAW, values_N)
