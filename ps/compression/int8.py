"""The `int8` codec."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Annotated, ClassVar

import numpy as np
from pydantic import Field

from ps import kernels
from ps.compression.base import Codec, Memory
from ps.compression.frame import HEADER_BYTES, check_header, check_units, put_header, refuse
from ps.types import Float32, UInt8


@dataclass(frozen=True)
class Int8(Codec):
    """Linear 8-bit quantization with one scale per block.

    An element decodes to q * scale, with scale = max|c| / 127 over its block and q = rint(c / scale) in [-127, 127].
    For normal numbers, |error| <= max|c| / 254.

    Frame: option = block; float32 scales, then int8 q. Size: 16 + 4 * ceil(n / block) + n bytes.

    Reference: the blockwise scheme of Dettmers, Lewis, Shleifer & Zettlemoyer, ICLR 2022, section 2, with linear
    levels.
    """

    block: Annotated[int, Field(ge=1, lt=2**31)] = 512  # elements that share a scale

    ID: ClassVar[int] = 4

    def bytes_max(self, rows: int, columns: int) -> int:
        return HEADER_BYTES + 4 * -(-rows * columns // self.block) + rows * columns

    def encode(self, grad_N: Float32, memory: Memory, frame: UInt8) -> int:
        length = self.bytes_max(memory.rows, memory.columns)
        body = put_header(self, frame[:length], memory.size, 0, self.block)
        kernels.int8_encode(grad_N, memory.residual_N, self.block, body)
        memory.encoded += 1
        return length

    def check(self, frame: UInt8, rows: int, columns: int) -> None:
        n = rows * columns
        body = check_header(self, frame, n, self.bytes_max(rows, columns), 0, self.block)
        scales = 4 * -(-n // self.block)
        check_units(self, "scales", body[:scales].view(np.float32), kernels.unit_max(kernels.INT8_LEVELS))
        if (body[scales:] == 0x80).any():
            refuse(self, "codes", "-127 to 127", -128)

    def decode_add(self, frame: UInt8, out_N: Float32, weight: float) -> None:
        kernels.int8_decode_add(frame[HEADER_BYTES:], self.block, out_N, weight)
