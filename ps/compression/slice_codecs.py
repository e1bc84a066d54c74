"""Per-slice codec selection, and validation and aggregation of received frames.

A parameter's own codec overrides the run's. Slices that are small, not trainable or not float32 are sent raw.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from functools import cache
from typing import NamedTuple

from ps import kernels
from ps.compression import compressor, factors, parameter_override_frames, partial_slice_push
from ps.compression.base import Codec
from ps.compression.none import Identity
from ps.errors import FrameError
from ps.keyspace import Slice
from ps.messages.codec_ids import FACTORS, OVERRIDE_IDS, PARTIAL_BUNDLE, RAW, TABLE_ROWS, UNCHANGED
from ps.tables.frame import check as check_rows
from ps.types import Array, Float, Float32

__all__ = ["FACTORS", "RAW", "UNCHANGED", "PARTIAL_BUNDLE", "Codecs", "Frame", "validate_frame"]


class Frame(NamedTuple):
    """The payload of one slice in a message.

    Attributes:
        codec: The codec id.
        data: Values in the slice's master dtype if the codec is RAW, and otherwise encoded bytes.
        shared: A buffer shared with other frames: the factor V of a factored gradient.
    """

    codec: int
    data: Array
    shared: Array | None = None

    @property
    def nbytes(self) -> int:
        """The payload size in bytes, including the shared buffer."""
        return int(self.data.nbytes + (0 if self.shared is None else self.shared.nbytes))

    def copy(self) -> Frame:
        """Return a deep copy of the frame."""
        return Frame(self.codec, self.data.copy(), None if self.shared is None else self.shared.copy())


_cached_codec = cache(compressor)


@dataclass(frozen=True)
class Codecs:
    """A run's default codec specs for pushes and pulls, resolved per slice."""

    push: str = "none"
    pull: str = "none"

    def push_codec(self, item: Slice) -> Codec | None:
        """Return the codec for pushes to a slice, or None if they are uncompressed."""
        return _if_applicable(self._configured_push_codec(item), item)

    def pull_codec(self, item: Slice) -> Codec | None:
        """Return the codec for pulls of a slice, or None if they are uncompressed."""
        return _if_applicable(_cached_codec(item.options.pull_compression or self.pull), item)

    def push_bytes(self, item: Slice) -> int:
        """Return the maximum payload size of a push to a slice, in bytes."""
        return _bytes_max(self.push_codec(item), item)

    def pull_bytes(self, item: Slice) -> int:
        """Return the maximum payload size of a pull of a slice, in bytes."""
        return _bytes_max(self.pull_codec(item), item)

    def has_error_feedback(self, item: Slice) -> bool:
        """Return whether a slice's compression errors and rejected pushes are added to its next push."""
        return self._configured_push_codec(item).error_feedback

    def check_push(self, item: Slice, frame: Frame) -> None:
        """Raise FrameError unless an encoded (not raw) frame is a valid push to the slice."""
        if frame.codec == PARTIAL_BUNDLE and frame.shared is None:
            partial_slice_push.check(item, frame.data)
        elif frame.codec == TABLE_ROWS and item.table is not None and frame.shared is None:
            check_rows(item, frame.data)
        elif frame.codec in OVERRIDE_IDS and frame.shared is None:
            parameter_override_frames.check(item, frame.codec, frame.data)
        elif frame.codec != FACTORS or item.dtype != "float32":
            validate_frame(self.push_codec(item), frame, item)
        else:
            factors.check(frame.data, frame.shared, item.rows, item.columns)

    def decode_add(self, item: Slice, frame: Frame, out_N: Float32, weight: float) -> None:
        """Decode a frame that has passed `check_push` and accumulate it: out += float32(weight) * decoded."""
        if frame.codec == FACTORS:
            assert frame.shared is not None
            factors.decode_add(frame.data, frame.shared, out_N, weight)
        else:
            self._required_push_codec(item).decode_add(frame.data, out_N, weight)

    def mean(self, item: Slice, frames: Sequence[Frame], weights: Sequence[float], total: float, out_N: Float) -> None:
        """Aggregate frames in the given order and in the slice's dtype: out = sum(weight * decoded) / total.

        Encoded frames must have passed `check_push`. If any frame is encoded, the sum starts from zeros rather than
        from the first term.
        """
        codecs, data = {frame.codec for frame in frames}, [frame.data for frame in frames]
        if codecs == {RAW}:
            kernels.weighted_sum(data, weights, total, out_N)
        elif codecs.isdisjoint((RAW, FACTORS)):
            self._required_push_codec(item).mean(data, weights, total, out_N)
        else:  # factored gradients or mixed formats
            out_N.fill(0.0)
            for frame, weight in zip(frames, weights, strict=True):
                if frame.codec == RAW:
                    kernels.weighted_sum([out_N, frame.data], [1.0, weight], 1.0, out_N)
                else:
                    self.decode_add(item, frame, out_N, weight)
            if total != 1.0:
                kernels.divide(out_N, total, out_N)

    def _required_push_codec(self, item: Slice) -> Codec:
        codec = self.push_codec(item)
        assert codec is not None  # frames are validated on arrival
        return codec

    @property
    def is_enabled(self) -> bool:
        """Whether the run compresses pushes or pulls by default, ignoring per-parameter settings."""
        return not all(isinstance(_cached_codec(spec), Identity) for spec in (self.push, self.pull))

    def _configured_push_codec(self, item: Slice) -> Codec | Identity:
        return _cached_codec(item.options.push_compression or self.push)


def validate_frame(codec: Codec | None, frame: Frame, item: Slice) -> Codec:
    """Validate a received frame against the slice's codec, and return that codec.

    Raises:
        FrameError: The frame is malformed or was encoded with another codec.
    """
    if codec is None or frame.codec != codec.ID:
        raise FrameError(f"codec: expected {RAW if codec is None else codec.ID}, got {frame.codec}")
    if frame.shared is not None:
        raise FrameError(f"shared buffer: expected none with codec {codec.ID}, got one")
    codec.check(frame.data, item.rows, item.columns)
    return codec


def _bytes_max(codec: Codec | None, item: Slice) -> int:
    return item.nbytes if codec is None else min(codec.bytes_max(item.rows, item.columns), item.nbytes)


def _if_applicable(codec: Codec | Identity, item: Slice) -> Codec | None:
    if isinstance(codec, Identity) or item.dtype != "float32" or not item.trainable:
        return None
    return codec if item.size and item.smallest >= codec.min_elements else None
