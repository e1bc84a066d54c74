"""The `powersgd` codec."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Annotated, ClassVar

import numpy as np
from pydantic import Field

from ps import kernels
from ps.compression.base import Codec, Memory
from ps.compression.frame import HEADER_BYTES, check_finite, check_header, put_header, read_header, refuse
from ps.types import Float32, UInt8

_FACTORS = 1  # header flag: the body holds factors rather than raw values


@dataclass(frozen=True)
class PowerSgd(Codec):
    """Biased low-rank compression that approximates an m x n slice C by P Q^T with one power iteration.

    P = orthonormalize(C Q), using the previous frame's Q or a seeded random one, and then Q = C^T P. Each worker runs
    both half-steps locally and sends one message, so this variant also suits asynchronous training. A slice is sent raw
    unless 2 * rank * (m + n) < m * n.

    Encoding is reproducible only with the same machine, BLAS and thread count. Decoding uses a fixed order, so the
    worker's residual always agrees with what the server applied.

    Frame: flags = 256 * rank + 1, option = m; row-major float32 P and Q. Size: 16 + 4 * rank * (m + n) bytes. A raw
    frame has flags = 0 and 16 + 4 * m * n bytes.

    Reference: Vogels, Karimireddy & Jaggi, NeurIPS 2019, algorithm 1.
    """

    rank: Annotated[int, Field(ge=1, le=32)] = 2  # rank of the approximation

    ID: ClassVar[int] = 10
    PULLS: ClassVar[str | None] = (
        "its output depends on the machine's BLAS, but replicas must encode pulls bitwise identically"
    )

    def memory(self, rows: int, columns: int, seed: int = 0) -> Memory:
        """Create the codec state, including a random float32 "q" of shape (columns, rank) if the slice is factored."""
        memory = super().memory(rows, columns, seed)
        if self._should_factor(rows, columns):
            random = np.random.default_rng(seed)
            memory.arrays = {"q": random.standard_normal((columns, self.rank)).astype(np.float32)}
        return memory

    def bytes_max(self, rows: int, columns: int) -> int:
        elements = self.rank * (rows + columns) if self._should_factor(rows, columns) else rows * columns
        return HEADER_BYTES + 4 * elements

    def encode(self, grad_N: Float32, memory: Memory, frame: UInt8) -> int:
        rows, columns, residual_N, c_N = memory.rows, memory.columns, memory.residual_N, grad_N
        length = self.bytes_max(rows, columns)
        body = put_header(self, frame[:length], memory.size, self._flags(rows, columns), rows).view(np.float32)
        if residual_N is not None:
            kernels.accumulate(grad_N, residual_N)
            c_N = residual_N
        memory.encoded += 1
        if not self._should_factor(rows, columns):
            body[:] = c_N
            if residual_N is not None:
                residual_N.fill(0)
            return length
        p_MR, q_NR = np.empty((rows, self.rank), np.float32), np.empty((columns, self.rank), np.float32)
        kernels.factor(c_N.reshape(rows, columns), memory.arrays["q"], p_MR, q_NR)
        body[: p_MR.size], body[p_MR.size :] = p_MR.reshape(-1), q_NR.reshape(-1)
        if residual_N is not None:
            kernels.product_add(p_MR, q_NR, residual_N.reshape(rows, columns), -1.0)
        nonzero_R = q_NR.any(axis=0)  # a zero column would stay zero forever, so keep its previous value
        np.copyto(memory.arrays["q"], q_NR, where=nonzero_R)
        return length

    def check(self, frame: UInt8, rows: int, columns: int) -> None:
        length, flags = self.bytes_max(rows, columns), self._flags(rows, columns)
        values = check_header(self, frame, rows * columns, length, flags, rows).view(np.float32)
        check_finite(self, "values", values)
        if flags and not (bound := kernels.product_bound(*self._split_factors(values, rows))) <= float(
            kernels.FLOAT32_MAX
        ):
            refuse(self, "P Q^T", "finite", f"up to {bound:g}")

    def decode_add(self, frame: UInt8, out_N: Float32, weight: float) -> None:
        flags, rows, _ = read_header(frame)
        values = frame[HEADER_BYTES:].view(np.float32)
        if flags & _FACTORS:
            kernels.product_add(*self._split_factors(values, rows), out_N.reshape(rows, -1), weight)
        else:
            kernels.scaled_add(values, out_N, weight)

    def _split_factors(self, values: Float32, rows: int) -> tuple[Float32, Float32]:
        p_size = rows * self.rank
        return values[:p_size].reshape(-1, self.rank), values[p_size:].reshape(-1, self.rank)

    def _should_factor(self, rows: int, columns: int) -> bool:
        return 2 * self.rank * (rows + columns) < rows * columns

    def _flags(self, rows: int, columns: int) -> int:
        return _FACTORS + 256 * self.rank if self._should_factor(rows, columns) else 0
