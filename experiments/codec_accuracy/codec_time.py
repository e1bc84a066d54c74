"""Compare the codec CPU time of one `bsp` step in the two formats of `onebit`.

A step is all the codec work of four workers and one server in both directions. The floor adds to `rotate=false` the
time to read each gradient and residual once more, which any encoder with exact column scales needs. The measurements
alternate, so that each round sees the same machine load.
"""

from __future__ import annotations

import time
from collections.abc import Callable

import numpy as np

from ps.buffer_pool import Pool
from ps.compression.onebit import OneBit
from ps.kernels import ACTIVE_BACKEND

WORKERS, ROUNDS = 4, 200
SHAPES = ((64, 64), (256, 784), (1024, 1024))


def make_step(codec: OneBit, rows: int, columns: int) -> tuple[Callable[[], None], Callable[[], None]]:
    """Return a function that runs one step, and one that only reads the step's gradients and residuals."""
    pull_codec, pool = OneBit(rotate=codec.rotate, error_feedback=False), Pool()
    grads = np.random.default_rng(1).standard_normal((WORKERS, rows * columns), np.float32)
    mean_N, view_N, *copies = np.zeros((WORKERS + 2, rows * columns), np.float32)
    memories = [codec.memory(rows, columns, rank) for rank in range(WORKERS)]
    pushes = [np.empty(codec.bytes_max(rows, columns), np.uint8) for _ in range(WORKERS)]
    pull_memory, pull = pull_codec.memory(rows, columns), np.empty(pull_codec.bytes_max(rows, columns), np.uint8)

    def step() -> None:
        for grad_N, memory, push in zip(grads, memories, pushes, strict=True):
            codec.encode(grad_N, memory, push)
            codec.check(push, rows, columns)
        codec.mean(pushes, [1.0] * WORKERS, WORKERS, mean_N)
        pull_codec.move(mean_N, view_N, pull_memory, pull, pool)
        for copy_N in copies:
            pull_codec.check(pull, rows, columns)
            pull_codec.decode_add(pull, copy_N, 1.0)

    def read() -> None:
        for grad_N, memory in zip(grads, memories, strict=True):
            assert memory.residual_N is not None
            grad_N.dot(memory.residual_N)

    return step, read


def cpu_s(function: Callable[[], None]) -> float:
    start_s = time.thread_time()
    function()
    return time.thread_time() - start_s


def main() -> None:
    print(f"{ACTIVE_BACKEND} kernels; medians of {ROUNDS} rounds, with the quartiles of the ratio")
    for rows, columns in SHAPES:
        (plain, read), (rotated, _) = (make_step(OneBit(rotate=rotate), rows, columns) for rotate in (False, True))
        plain_s, read_s, rotated_s = np.array([[cpu_s(f) for f in (plain, read, rotated)] for _ in range(ROUNDS)]).T
        low, ratio, high = np.quantile(rotated_s / plain_s, [0.25, 0.5, 0.75])
        print(
            f"{rows} x {columns}: rotate=false {1e3 * np.median(plain_s):.3f} ms, "
            f"default {1e3 * np.median(rotated_s):.3f} ms, ratio {ratio:.2f} [{low:.2f}, {high:.2f}], "
            f"floor {1 + np.median(read_s / plain_s):.2f}"
        )


if __name__ == "__main__":
    main()
