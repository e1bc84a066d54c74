"""1-bit quantization with error feedback."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from functools import cached_property
from typing import Annotated, ClassVar, Literal

from pydantic import Field

from ps import kernels
from ps.buffer_pool import Pool
from ps.compression import onebit_rotated
from ps.compression.base import Codec, Memory
from ps.compression.frame import HEADER_BYTES, check_header, put_header, refuse
from ps.types import Float32, UInt8

DEFAULT_GROUP = 512


@dataclass(frozen=True)
class OneBit(Codec):
    """Send one bit per element: the signs of randomly rotated blocks (see `ps.compression.onebit_rotated`).

    With `rotate=false`, or with a non-default `group` or `threshold`, this is the original 1-bit SGD (Seide et al.,
    Interspeech 2014, section 3), which loses accuracy with momentum and Adam. Each element is then replaced by the mean
    of the elements of its group on the same side of the threshold.

    Frame without rotation: flags bit 0 = mean threshold, option = group; then per group f32 v0 | f32 v1 |
    ceil(group / 32) u32 words. Element i is bit i mod 32 of word i div 32, and the last group is padded with zeros.
    """

    group: Annotated[int, Field(ge=1, lt=2**31)] = DEFAULT_GROUP  # elements per group; other values disable `rotate`
    threshold: Literal["zero", "mean"] = "zero"  # where a group is split; `mean` disables `rotate`
    rotate: bool = True  # rotate blocks before taking signs; `false` selects the original 1-bit SGD

    ID: ClassVar[int] = 1

    @cached_property
    def is_rotated(self) -> bool:
        """Whether these options select the rotated format."""
        return self.rotate and self.group == DEFAULT_GROUP and self.threshold == "zero"

    def bytes_max(self, rows: int, columns: int) -> int:
        if self.is_rotated:
            return onebit_rotated.frame_bytes(rows, columns, self.error_feedback)
        return HEADER_BYTES + -(-rows * columns // self.group) * (8 + 4 * kernels.words(self.group))

    def encode(self, grad_N: Float32, memory: Memory, frame: UInt8) -> int:
        if self.is_rotated:
            return onebit_rotated.encode(self, grad_N, memory, frame)
        records = self._start_frame(memory, frame)
        kernels.onebit_encode(grad_N, memory.residual_N, self.group, self.threshold == "mean", records)
        return HEADER_BYTES + records.size

    def check(self, frame: UInt8, rows: int, columns: int) -> None:
        if self.is_rotated:
            onebit_rotated.check(self, frame, rows, columns)
            return
        length, flags = self.bytes_max(rows, columns), int(self.threshold == "mean")
        records = check_header(self, frame, rows * columns, length, flags, self.group)
        if not kernels.onebit_finite(records, self.group):
            refuse(self, "v0, v1", "finite", "NaN or Inf")

    def decode_add(self, frame: UInt8, out_N: Float32, weight: float) -> None:
        if self.is_rotated:
            onebit_rotated.decode_add(frame, out_N, weight)
        else:
            kernels.onebit_decode_add(frame[HEADER_BYTES:], self.group, out_N, weight)

    def mean(self, frames: Sequence[UInt8], weights: Sequence[float], total: float, out_N: Float32) -> None:
        if self.is_rotated and any(map(onebit_rotated.is_masked, frames)):
            super().mean(frames, weights, total, out_N)
        elif self.is_rotated and frames:
            kernels.hadamard_mean([onebit_rotated.unpack(frame) for frame in frames], weights, total, out_N)
        else:
            kernels.onebit_mean([frame[HEADER_BYTES:] for frame in frames], weights, total, self.group, out_N)

    def move(self, w_N: Float32, view_N: Float32, memory: Memory, frame: UInt8, pool: Pool) -> int | None:
        if self.is_rotated:
            return onebit_rotated.move(self, w_N, view_N, memory, frame)
        records = self._start_frame(memory, frame)
        is_finite = kernels.onebit_move(w_N, view_N, self.group, self.threshold == "mean", records)
        return HEADER_BYTES + records.size if is_finite else None

    def _start_frame(self, memory: Memory, frame: UInt8) -> UInt8:
        """Write the header of a frame without rotation, and return the space for its records."""
        memory.encoded += 1
        length = self.bytes_max(memory.rows, memory.columns)
        return put_header(self, frame[:length], memory.size, int(self.threshold == "mean"), self.group)


def uses_rotation(codec: object) -> bool:
    """Return whether `codec` is `onebit` in its rotated format."""
    return isinstance(codec, OneBit) and codec.is_rotated
