"""The `qsgd` codec."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Annotated, ClassVar, Literal

import numpy as np
from pydantic import Field

from ps import kernels
from ps.compression.base import Codec, Memory
from ps.compression.frame import HEADER_BYTES, check_header, check_units, put_header, refuse
from ps.types import Float32, UInt8


@dataclass(frozen=True)
class Qsgd(Codec):
    """Unbiased quantization by stochastic rounding to a small number of levels.

    An element decodes to +-q * norm / levels, where q is one of the two integers nearest to |c| * levels / norm. A code
    takes bits = 1 + ceil(log2(levels + 1)), so 7 levels take 4 bits. The random draws depend only on the seed, the
    frame number and the element index.

    The `l2` norm matches the paper's analysis but has more variance than `max`: for a bucket of d elements, E|Q - c|^2
    <= min(d / levels^2, sqrt(d) / levels) |c|^2. With fewer than sqrt(d) levels this exceeds |c|^2, so error feedback
    would make the residual diverge and must stay off.

    Frame: flags = levels (+ 256 for `max`), option = bucket; float32 norm / levels per bucket, then the codes levels +-
    q as one little-endian bit string. Size: 16 + 4 * ceil(n / bucket) + ceil(n * bits / 8) bytes.

    Reference: Alistarh, Grubic, Li, Tomioka & Vojnovic, NIPS 2017, section 3.
    """

    error_feedback: bool = False  # off by default, because the codec is unbiased
    levels: Annotated[int, Field(ge=1, le=127)] = 7  # quantization levels between 0 and the norm
    bucket: Annotated[int, Field(ge=8, lt=2**31, multiple_of=8)] = 512  # elements per norm; a multiple of 8
    norm: Literal["max", "l2"] = "max"  # scale each bucket by its largest magnitude or its L2 norm

    ID: ClassVar[int] = 3
    PULLS: ClassVar[str | None] = "its quantization noise can exceed the parameter change being encoded"

    @property
    def bits(self) -> int:
        """The number of bits per encoded element."""
        return kernels.bits_per_code(self.levels)

    def bytes_max(self, rows: int, columns: int) -> int:
        n = rows * columns
        return HEADER_BYTES + 4 * -(-n // self.bucket) + -(-n * self.bits // 8)

    def encode(self, grad_N: Float32, memory: Memory, frame: UInt8) -> int:
        length, key = self.bytes_max(memory.rows, memory.columns), kernels.random_key(memory.seed, memory.encoded)
        body = put_header(self, frame[:length], memory.size, self._flags, self.bucket)
        kernels.qsgd_encode(grad_N, memory.residual_N, self.bucket, self.levels, self.norm == "l2", key, body)
        memory.encoded += 1
        return length

    def check(self, frame: UInt8, rows: int, columns: int) -> None:
        n = rows * columns
        body = check_header(self, frame, n, self.bytes_max(rows, columns), self._flags, self.bucket)
        units = body[: 4 * -(-n // self.bucket)].view(np.float32)
        check_units(self, "norm / levels", units, kernels.unit_max(self.levels))
        code = kernels.qsgd_code_max(body, n, self.bucket, self.levels)
        if code > 2 * self.levels:
            refuse(self, "codes", f"at most {2 * self.levels}", code)

    def decode_add(self, frame: UInt8, out_N: Float32, weight: float) -> None:
        kernels.qsgd_decode_add(frame[HEADER_BYTES:], self.bucket, self.levels, out_N, weight)

    @property
    def _flags(self) -> int:
        return self.levels + 256 * (self.norm == "max")
