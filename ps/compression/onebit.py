"""The `onebit` codec: 1-bit SGD."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Annotated, ClassVar, Literal

from pydantic import Field

from ps import kernels
from ps.buffers import Pool
from ps.compression.base import Codec, Memory
from ps.compression.frame import HEADER_BYTES, check_header, put_header, refuse
from ps.types import Float32, UInt8


@dataclass(frozen=True)
class OneBit(Codec):
    """Biased 1-bit quantization with two reconstruction values per group.

    Each element decodes to the mean of the elements of its group that are on the same side of the threshold.

    Frame: flags bit 0 = mean threshold, option = group; per group, f32 v0 | f32 v1 | ceil(group / 32) u32 words.
    Element i is bit i mod 32 of word i div 32, and the last group is zero-padded. Size: 16 + ceil(n / group) * (8 + 4 *
    ceil(group / 32)) bytes.

    Reference: Seide, Fu, Droppo, Li & Yu, Interspeech 2014, section 3.
    """

    group: Annotated[int, Field(ge=1, lt=2**31)] = 512  # elements that share two reconstruction values
    threshold: Literal["zero", "mean"] = "zero"  # split each group at zero or at its mean

    ID: ClassVar[int] = 1

    def bytes_max(self, rows: int, columns: int) -> int:
        return HEADER_BYTES + -(-rows * columns // self.group) * (8 + 4 * kernels.words(self.group))

    def encode(self, grad_N: Float32, memory: Memory, frame: UInt8) -> int:
        records = self._start_frame(memory, frame)
        kernels.onebit_encode(grad_N, memory.residual_N, self.group, self.threshold == "mean", records)
        return HEADER_BYTES + records.size

    def check(self, frame: UInt8, rows: int, columns: int) -> None:
        length, flags = self.bytes_max(rows, columns), int(self.threshold == "mean")
        records = check_header(self, frame, rows * columns, length, flags, self.group)
        if not kernels.onebit_finite(records, self.group):
            refuse(self, "v0, v1", "finite", "NaN or Inf")

    def decode_add(self, frame: UInt8, out_N: Float32, weight: float) -> None:
        kernels.onebit_decode_add(frame[HEADER_BYTES:], self.group, out_N, weight)

    def mean(self, frames: Sequence[UInt8], weights: Sequence[float], total: float, out_N: Float32) -> None:
        """Decode frames into their weighted mean in a single pass over the output."""
        kernels.onebit_mean([frame[HEADER_BYTES:] for frame in frames], weights, total, self.group, out_N)

    def move(self, w_N: Float32, view_N: Float32, memory: Memory, frame: UInt8, pool: Pool) -> int | None:
        """Compress a pull and update the view in a single pass; see `Codec.move`."""
        records = self._start_frame(memory, frame)
        is_finite = kernels.onebit_move(w_N, view_N, self.group, self.threshold == "mean", records)
        return HEADER_BYTES + records.size if is_finite else None

    def _start_frame(self, memory: Memory, frame: UInt8) -> UInt8:
        """Count a new frame, write its header, and return the space for its group records."""
        memory.encoded += 1
        length = self.bytes_max(memory.rows, memory.columns)
        return put_header(self, frame[:length], memory.size, int(self.threshold == "mean"), self.group)
