"""What lies beside the headers of workers, checked before a shard hears of it: no honest worker sends anything else."""

from __future__ import annotations

from collections.abc import Sequence

import numpy as np

from ps import kernels
from ps.compression.codecs import RAW, Codecs, Frame
from ps.errors import FrameError, PeerError
from ps.kernels.rows import UInt64
from ps.keyspace import Keyspace, Slice
from ps.messages import Pull, Push, Read
from ps.messages.codec_ids import ROWS
from ps.metrics import Metrics
from ps.tables.frame import check as check_rows
from ps.tables.frame import check_keys, unpacked_keys
from ps.types import Array


class Payloads:
    """Frames of pushes, and initial values."""

    def __init__(self, keyspace: Keyspace, codecs: Codecs, metrics: Metrics) -> None:
        self._keyspace, self._codecs, self._metrics = keyspace, codecs, metrics

    def check_values(self, slice_E: Sequence[int], buffers: Sequence[Array]) -> None:
        """Raises: PeerError unless these buffers can be values of these slices."""
        slices = self._keyspace.slices
        if len(buffers) != len(slice_E):
            raise PeerError(f"expected {len(slice_E)} buffers, got {len(buffers)}")
        for slice_id, buffer in zip(slice_E, buffers, strict=True):
            if slice_id >= len(slices):
                raise PeerError(f"slice {slice_id}: expected one below {len(slices)}")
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

    def keys_of(self, pull: Pull | Read, buffers: Sequence[Array]) -> dict[int, UInt64]:
        """The rows that a pull wants of each bucket of a table, by slice, in memory of their own. Raises: PeerError."""
        slices = self._keyspace.slices
        ids = [slice_id for slice_id in pull.slice_E if slice_id < len(slices) and slices[slice_id].table is not None]
        if buffers and not ids:
            raise PeerError(f"pull: expected no keys, as it names no table, got {len(buffers)} buffers")
        found, slice_id = dict[int, UInt64](), 0
        try:
            for slice_id, key_U in zip(ids, unpacked_keys(buffers, len(ids)) if ids else (), strict=True):
                check_keys(slices[slice_id], key_U)
                found[slice_id] = key_U
        except FrameError as error:
            raise PeerError(f"pull of {self._keyspace.describe(slice_id)}: {error}") from None
        return found

    def frames_of(self, push: Push, buffers: Sequence[Array]) -> list[Frame]:
        """What a push brings, by place; raw frames in the dtype of their slice. Raises: FrameError saying what cannot
        be."""
        slices, ids, codecs, numbers = self._keyspace.slices, push.slice_E, push.codec_K, push.shared_K
        shared = sorted(set(numbers) - {0}) if numbers else []
        if shared != list(range(1, len(shared) + 1)):
            raise FrameError(f"shared_K: expected 1 to {len(shared)}, each at least once, got {shared[:8]}")
        if len(buffers) != len(ids) + len(shared):
            raise FrameError(f"expected {len(ids) + len(shared)} buffers, got {len(buffers)}")
        frames = []
        for place, slice_id in enumerate(ids):
            if slice_id >= len(slices):
                raise FrameError(f"slice {slice_id}: expected one below {len(slices)}")
            codec, number = codecs[place] if codecs else RAW, numbers[place] if numbers else 0
            frame = Frame(codec, buffers[place], buffers[len(ids) + number - 1] if number else None)
            try:
                frames.append(self._checked(slices[slice_id], frame))
            except FrameError as error:
                raise FrameError(f"{self._keyspace.describe(slice_id)}: {error}") from None
        return frames

    def _checked(self, item: Slice, frame: Frame) -> Frame:
        codec, data, shared = frame
        if not item.is_float:
            raise FrameError(f"expected no push, its dtype is {item.dtype}")
        if item.table is not None and codec != ROWS:
            raise FrameError(f"codec: expected {ROWS}, got {codec}")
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
