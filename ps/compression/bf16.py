"""The `bf16` codec."""

from __future__ import annotations

from dataclasses import dataclass
from typing import ClassVar

import numpy as np

from ps import kernels
from ps.compression.base import Codec, Memory
from ps.compression.frame import HEADER_BYTES, check_header, put_header, refuse
from ps.types import Float32, UInt8

_BITS_MAX = 0x7F7F  # bit pattern of the largest finite bfloat16


@dataclass(frozen=True)
class Bf16(Codec):
    """Rounds each element to the nearest bfloat16, with ties to even, and saturates instead of overflowing.

    For normal numbers, |error| <= 2^-8 |c|.

    Frame: n bfloat16 values. Size: 16 + 2n bytes.

    Reference: Kalamkar et al., arXiv 1905.12322, section 3.
    """

    ID: ClassVar[int] = 6

    def bytes_max(self, rows: int, columns: int) -> int:
        return HEADER_BYTES + 2 * rows * columns

    def encode(self, grad_N: Float32, memory: Memory, frame: UInt8) -> int:
        length = self.bytes_max(memory.rows, memory.columns)
        kernels.bfloat_encode(grad_N, memory.residual_N, put_header(self, frame[:length], memory.size))
        memory.encoded += 1
        return length

    def check(self, frame: UInt8, rows: int, columns: int) -> None:
        body = check_header(self, frame, rows * columns, self.bytes_max(rows, columns))
        if (largest := kernels.bits_max(body.view(np.uint16))) > _BITS_MAX:
            refuse(self, "values", f"magnitude bits at most {_BITS_MAX:#06x}", f"{largest:#06x}")

    def decode_add(self, frame: UInt8, out_N: Float32, weight: float) -> None:
        kernels.bfloat_decode_add(frame[HEADER_BYTES:], out_N, weight)
