"""The `sign` codec: scaled signSGD with error feedback."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Annotated, ClassVar

import numpy as np
from pydantic import Field

from ps import kernels
from ps.compression.base import Codec, Memory
from ps.compression.frame import HEADER_BYTES, check_header, check_units, put_header
from ps.types import Float32, UInt8


@dataclass(frozen=True)
class Sign(Codec):
    """Biased 1-bit quantization: each element decodes to its sign times the mean magnitude of its group.

    Zero counts as positive.

    Frame: option = group; per group, f32 scale | ceil(group / 32) u32 words, packed as in `onebit:rotate=false`.
    Size: 16 + ceil(n / group) * (4 + 4 * ceil(group / 32)) bytes.

    Reference: Karimireddy, Rebjock, Stich & Jaggi, ICML 2019, algorithm 1 (EF-signSGD), applied per group.
    """

    group: Annotated[int, Field(ge=1, lt=2**31)] = 512  # elements that share a magnitude

    ID: ClassVar[int] = 2

    def bytes_max(self, rows: int, columns: int) -> int:
        return HEADER_BYTES + -(-rows * columns // self.group) * (4 + 4 * kernels.words(self.group))

    def encode(self, grad_N: Float32, memory: Memory, frame: UInt8) -> int:
        length = self.bytes_max(memory.rows, memory.columns)
        records = put_header(self, frame[:length], memory.size, 0, self.group)
        kernels.sign_encode(grad_N, memory.residual_N, self.group, records)
        memory.encoded += 1
        return length

    def check(self, frame: UInt8, rows: int, columns: int) -> None:
        body = check_header(self, frame, rows * columns, self.bytes_max(rows, columns), 0, self.group)
        record_C = body.reshape(-1, 4 + 4 * kernels.words(self.group))
        check_units(self, "scale", np.ascontiguousarray(record_C[:, :4]).view(np.float32), kernels.FLOAT32_MAX)

    def decode_add(self, frame: UInt8, out_N: Float32, weight: float) -> None:
        kernels.sign_decode_add(frame[HEADER_BYTES:], self.group, out_N, weight)
