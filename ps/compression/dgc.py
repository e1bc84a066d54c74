"""The `dgc` codec: Deep Gradient Compression."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Annotated, ClassVar

import numpy as np
from pydantic import Field

from ps import kernels
from ps.compression.base import Codec, Memory
from ps.compression.sparse_frame import ValueFormat, add_sparse, check_sparse, encode_largest, frame_bytes_max
from ps.compression.topk import selected_count
from ps.errors import ConfigError
from ps.types import Float32, UInt8

_DOUBLE_MOMENTUM = (
    "dgc applies momentum on the worker, so the server would apply it twice. Use sgd and set dgc's momentum option"
)


@dataclass(frozen=True)
class Dgc(Codec):
    """Top-k sparsification with worker-side momentum correction.

    Each push computes u <- momentum * u + g and v <- v + u, sends the elements with the largest |v|, and zeroes them in
    v and, with `masking`, in u. v is the residual, to which rejected frames return; u is `arrays["velocity"]`.
    Selection is exact rather than based on a sampled threshold. Clip gradients beforehand, to clip / sqrt(workers).

    The density falls by a factor of 4 every `stage` frames until it reaches `ratio`: 25, 6.25, 1.6, 0.4, 0.1%.

    Frame: see `ps.compression.sparse_frame`, with k = max(1, ceil(density * n)). Size: as for `topk`.

    Reference: Lin, Han, Mao, Wang & Dally, ICLR 2018, sections 3.1 to 3.3.
    """

    ratio: Annotated[float, Field(gt=0, le=1)] = 0.001  # final fraction of the elements to send
    momentum: Annotated[float, Field(ge=0, lt=1)] = 0.9  # worker-side momentum coefficient
    masking: bool = True  # also reset the velocity of the elements that are sent
    stage: Annotated[int, Field(ge=0)] = 100  # frames between 4x density reductions; 0: start at `ratio`
    values: ValueFormat = "fp32"  # precision of the transmitted values

    ID: ClassVar[int] = 9
    REFUSES: ClassVar[dict[str, str]] = dict.fromkeys(
        ("momentum", "nesterov", "delayed_nesterov", "adam", "adamw"), _DOUBLE_MOMENTUM
    )
    CARRIES: ClassVar[tuple[str, ...]] = ("gradient",)  # a pseudo-gradient already includes the local momentum
    PULLS: ClassVar[str | None] = "it adds momentum, which applies only to gradients"

    def __post_init__(self) -> None:
        if not self.error_feedback:
            raise ConfigError("error_feedback: expected true, got false. dgc accumulates its updates in the residual.")

    def memory(self, rows: int, columns: int, seed: int = 0) -> Memory:
        """Create the codec state, including a zeroed float32 "velocity" array."""
        memory = super().memory(rows, columns, seed)
        memory.arrays = {"velocity": np.zeros(memory.size, np.float32)}
        return memory

    def density(self, encoded: int) -> float:
        """Return the fraction of elements to send after `encoded` earlier frames."""
        stages = encoded // self.stage + 1 if self.stage else 64
        return max(self.ratio, 0.25 ** min(stages, 64))

    def bytes_max(self, rows: int, columns: int) -> int:
        """Return an upper bound on the frame size at the initial, highest density."""
        n = rows * columns
        return frame_bytes_max(n, selected_count(self.density(0), n), self.values == "fp16")

    def encode(self, grad_N: Float32, memory: Memory, frame: UInt8) -> int:
        velocity_N, residual_N = memory.arrays["velocity"], memory.residual_N
        assert residual_N is not None
        kernels.momentum_accumulate(grad_N, velocity_N, residual_N, self.momentum)
        k = selected_count(self.density(memory.encoded), memory.size)
        length, index_K, value_K = encode_largest(self, residual_N, k, self.values == "fp16", frame)
        kernels.scatter_add(index_K, value_K, residual_N, -1.0)
        if self.masking:
            kernels.clear(index_K, velocity_N)
        memory.encoded += 1
        return length

    def check(self, frame: UInt8, rows: int, columns: int) -> None:
        """Validate a frame. The receiver does not track the sender's density schedule, so any k within it is valid."""
        n = rows * columns
        check_sparse(
            self, frame, n, selected_count(self.ratio, n), selected_count(self.density(0), n), self.values == "fp16"
        )

    def decode_add(self, frame: UInt8, out_N: Float32, weight: float) -> None:
        add_sparse(frame, out_N, weight)
