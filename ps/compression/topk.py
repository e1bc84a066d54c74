"""The `topk` codec."""

from __future__ import annotations

import math
from dataclasses import dataclass
from typing import Annotated, ClassVar

from pydantic import Field

from ps import kernels
from ps.compression.base import Codec, Memory
from ps.compression.sparse_frame import ValueFormat, add_sparse, check_sparse, encode_largest, frame_bytes_max
from ps.types import Float32, UInt8


@dataclass(frozen=True)
class TopK(Codec):
    """Biased sparsification that sends the k = max(1, ceil(ratio * n)) elements of largest magnitude.

    Lower indices win ties. Values are sent exactly as float32, or as scaled float16.

    Frame: see `ps.compression.sparse_frame`. Size: 16 + min(4k, ceil(n / 8), varint length) bytes, plus 4k for float32
    values or 4 * ceil(k / 2048) + 2k for float16.

    References: Aji & Heafield, EMNLP 2017, section 3; Stich, Cordonnier & Jaggi, NeurIPS 2018.
    """

    ratio: Annotated[float, Field(gt=0, le=1)] = 0.01  # fraction of the elements to send
    values: ValueFormat = "fp32"  # precision of the transmitted values

    ID: ClassVar[int] = 7

    def bytes_max(self, rows: int, columns: int) -> int:
        n = rows * columns
        return frame_bytes_max(n, selected_count(self.ratio, n), self.values == "fp16")

    def encode(self, grad_N: Float32, memory: Memory, frame: UInt8) -> int:
        c_N, halves = grad_N, self.values == "fp16"
        if memory.residual_N is not None:
            kernels.accumulate(grad_N, memory.residual_N)
            c_N = memory.residual_N
        length, index_K, value_K = encode_largest(self, c_N, selected_count(self.ratio, memory.size), halves, frame)
        if memory.residual_N is not None:
            kernels.scatter_add(index_K, value_K, memory.residual_N, -1.0)
        memory.encoded += 1
        return length

    def check(self, frame: UInt8, rows: int, columns: int) -> None:
        n = rows * columns
        k = selected_count(self.ratio, n)
        check_sparse(self, frame, n, k, k, self.values == "fp16")

    def decode_add(self, frame: UInt8, out_N: Float32, weight: float) -> None:
        add_sparse(frame, out_N, weight)


def selected_count(ratio: float, n: int) -> int:
    """Return how many of n elements to send: ceil(ratio * n), and at least one unless n is 0."""
    return min(n, max(1, math.ceil(ratio * n)))
