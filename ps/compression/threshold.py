"""The `threshold` codec."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Annotated, ClassVar

import numpy as np
from pydantic import Field

from ps import kernels
from ps.compression.base import Codec, Memory
from ps.compression.frame import HEADER_BYTES, check_prefix, expect, put_header, read_header, refuse
from ps.errors import ConfigError
from ps.types import Float32, UInt8

_DENSE = 1  # header flag: two bits per element instead of a list of indices
_STEP = 0.5 ** (1 / 20)  # factor of one adjustment of the adaptive threshold
_T_MIN, _T_MAX = 1e-8, 1e30  # without a floor, zero gradients would drive t to 0
_SPARSE_MIN, _SPARSE_MAX = 1e-4, 1e-2  # target range for the fraction of elements sent


@dataclass(frozen=True)
class Threshold(Codec):
    """Sends +-t for each element whose accumulated gradient has reached magnitude t. Requires error feedback.

    With `adaptive`, t is multiplied by 0.5^(1/20) after a frame with fewer than 0.01% of the elements, down to 1e-8,
    and divided by it after a frame with more than 1%. Every `clip_every` frames, the residual is clipped to +-5t, and
    the discarded magnitude is added to `arrays["clipped"]`.

    Frame: flags bit 0 = dense, option = the bit pattern of float32 t. A sparse body lists int32 +-(i + 1) in order of
    i. If more than n / 16 elements are sent, a dense body has two bits per element, lowest first: 0, 1 (+t) or 2 (-t).
    Size: 16 + 4 * sent bytes, or 16 + ceil(n / 4) if dense.

    References: Strom, Interspeech 2015, section 3; adaptation and clipping follow Deeplearning4j's gradient sharing.
    """

    t: Annotated[float, Field(ge=_T_MIN, le=_T_MAX)] = 1e-3  # initial magnitude at which an element is sent
    adaptive: bool = True  # adjust t so that 0.01% to 1% of the elements are sent
    clip_every: Annotated[int, Field(ge=0)] = 5  # frames between clipping the residual to +-5t; 0: never

    ID: ClassVar[int] = 8
    PULLS: ClassVar[str | None] = "it requires a residual, which would count unsent parameter changes twice"

    def __post_init__(self) -> None:
        if not self.error_feedback:
            raise ConfigError("threshold: error_feedback: expected true, got false. Gradients below t would be lost.")

    def memory(self, rows: int, columns: int, seed: int = 0) -> Memory:
        """Create the codec state, including the current "threshold" and the total "clipped" magnitude."""
        memory = super().memory(rows, columns, seed)
        memory.arrays = {"threshold": np.array([self.t]), "clipped": np.zeros(1)}
        return memory

    def bytes_max(self, rows: int, columns: int) -> int:
        """Return the size of a dense frame, which a sparse frame never exceeds."""
        return HEADER_BYTES + -(-rows * columns // 4)

    def encode(self, grad_N: Float32, memory: Memory, frame: UInt8) -> int:
        n, residual_N, t = memory.size, memory.residual_N, float(memory.arrays["threshold"][0])
        assert residual_N is not None
        sent = kernels.threshold_count(grad_N, residual_N, t)
        is_dense = 16 * sent > n
        length = HEADER_BYTES + (-(-n // 4) if is_dense else 4 * sent)
        body = put_header(self, frame[:length], n, _DENSE * is_dense, _float_to_bits(t))
        (kernels.threshold_dense if is_dense else kernels.threshold_sparse)(residual_N, t, body)
        memory.encoded += 1
        self._adapt(memory, sent)
        return length

    def _adapt(self, memory: Memory, sent: int) -> None:
        t, n, residual_N = memory.arrays["threshold"], memory.size, memory.residual_N
        assert residual_N is not None
        if self.adaptive and sent < _SPARSE_MIN * n:
            t[0] = max(t[0] * _STEP, _T_MIN)
        elif self.adaptive and sent > _SPARSE_MAX * n:
            t[0] = min(t[0] / _STEP, _T_MAX)
        if self.clip_every and memory.encoded % self.clip_every == 0:
            memory.arrays["clipped"] += kernels.threshold_clip(residual_N, 5.0 * t[0])

    def check(self, frame: UInt8, rows: int, columns: int) -> None:
        n = rows * columns
        flags, option = check_prefix(self, frame, n)
        low, high = (_T_MIN, _T_MAX) if self.adaptive else (self.t, self.t)
        if not _float_to_bits(low) <= option <= _float_to_bits(high):
            refuse(self, "t", f"{low:g} to {high:g}", _bits_to_float(option))
        body = frame[HEADER_BYTES:]
        if flags == _DENSE:
            expect(self, "length", HEADER_BYTES + -(-n // 4), frame.size)
            if fault := kernels.threshold_dense_fault(body, n):
                refuse(self, "codes", "0, 1, 2", fault)
        else:
            expect(self, "flags", 0, flags)
            self._check_sparse(body, n)

    def _check_sparse(self, body: UInt8, n: int) -> None:
        if body.size % 4 or body.size // 4 > n // 16:
            refuse(self, "length", f"16 + 4 * sent, sent at most n / 16 = {n // 16}", HEADER_BYTES + body.size)
        number = np.abs(body.view(np.int32).astype(np.int64))
        if number.size and (number[0] < 1 or number[-1] > n or not (number[1:] > number[:-1]).all()):
            refuse(self, "indices", f"+-1 to +-{n}, ascending", "an unordered or out-of-range index")

    def decode_add(self, frame: UInt8, out_N: Float32, weight: float) -> None:
        flags, option, _ = read_header(frame)
        add = kernels.threshold_dense_add if flags & _DENSE else kernels.threshold_sparse_add
        add(frame[HEADER_BYTES:], _bits_to_float(option), out_N, weight)


def _float_to_bits(t: float) -> int:
    """Return the bit pattern of float32(t). For positive numbers, bit patterns sort like the values."""
    return int(np.array([t], np.float32).view(np.uint32)[0])


def _bits_to_float(option: int) -> float:
    """Reinterpret a 32-bit header field as float32."""
    return float(np.array([option], np.uint32).view(np.float32)[0])
