"""Single-threaded kernel throughput in GB/s of unavoidable memory traffic, relative to the triad a = b + s * c.

Each kernel runs in cache (64 Ki elements, where Python's call overhead is visible) and in memory (16 Mi elements).
`PS_KERNELS` selects the backend; the `..._numpy` rows always use the reference implementation.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import cache
from typing import NamedTuple

import numpy as np

from benchmarks.harness import Bench, checksum, seeded_normal
from ps import kernels
from ps.kernels import dispatch, onebit, optimizers
from ps.types import Array, Float32

GROUP, BLOCK = 512, 512  # elements
WORKERS = 4  # frames averaged by onebit_mean and hadamard_mean
WIDTH = 1024  # elements per row of a rotated frame
HEADER_BYTES = 16  # frame header size, which limits the alignment of the body
TOPK_RATIO = 0.01


class KernelCall(NamedTuple):
    """A kernel call with its minimum memory traffic and its output arrays."""

    call: Callable[[], object]
    bytes_moved: int
    outputs: tuple[Array, ...]


def kernel_benchmark(build: Callable[[int], KernelCall]) -> None:
    """Register `bench_NAME_cache` and `bench_NAME_memory` for a function NAME that prepares an n-element call."""
    for level, n, calls in (("cache", 64 * 1024, 300), ("memory", 16 * 1024 * 1024, 3)):

        def bench_kernel(bench: Bench, level: str = level, n: int = n, calls: int = calls) -> None:
            work = build(bench.size(smoke=1_000, full=n))  # elements
            work.call()  # fault in the pages
            repeats = bench.size(smoke=1, full=calls)  # calls
            with bench.timed(bytes_moved=work.bytes_moved * repeats, against=f"kernels/triad_{level}"):
                for _ in range(repeats):
                    work.call()
            bench.check(checksum(*work.outputs))

        globals()[f"bench_{build.__name__}_{level}"] = bench_kernel


@cache
def normal(n: int, seed: int = 0) -> Float32:
    """Return a read-only random array that all benchmarks share."""
    x = seeded_normal(n, seed)
    x.setflags(write=False)
    return x


def frame_body(size: int) -> Array:
    return np.zeros(HEADER_BYTES + size, np.uint8)[HEADER_BYTES:]


def _triad_numpy(b: Float32, c: Float32, out: Float32, factor: float) -> None:
    """Approximate the triad without the native module. It takes two passes, so it understates the hardware limit."""
    np.multiply(c, np.float32(factor), out=out)
    np.add(out, b, out=out)


@kernel_benchmark
def triad(n: int) -> KernelCall:
    out = np.zeros(n, np.float32)
    run = _triad_numpy if dispatch._native is None else dispatch._native.triad
    return KernelCall(lambda: run(normal(n), normal(n, 1), out, 0.5), 12 * n, (out,))


@kernel_benchmark
def sgd(n: int) -> KernelCall:
    w = normal(n).copy()
    return KernelCall(lambda: kernels.sgd(w, normal(n, 1), w, 1e-3, 0.0), 12 * n, (w,))


@kernel_benchmark
def momentum(n: int) -> KernelCall:
    w, v = normal(n).copy(), np.zeros(n, np.float32)
    return KernelCall(lambda: kernels.momentum(w, normal(n, 1), v, w, 1e-3, 0.0, 0.9), 20 * n, (w, v))


@kernel_benchmark
def adagrad(n: int) -> KernelCall:
    w, square = normal(n).copy(), np.zeros(n, np.float32)
    return KernelCall(lambda: kernels.adagrad(w, normal(n, 1), square, w, 1e-3, 0.0, 1e-8), 20 * n, (w, square))


def _adam(n: int, run: Callable[..., None]) -> KernelCall:
    w, m, v = normal(n).copy(), np.zeros(n, np.float32), np.zeros(n, np.float32)
    rest = (1e-3, 0.0, False, 0.9, 0.999, 1e-8, 0.1, 0.001)
    return KernelCall(lambda: run(w, normal(n, 1), m, v, w, *rest), 28 * n, (w, m, v))


@kernel_benchmark
def adam(n: int) -> KernelCall:
    return _adam(n, kernels.adam)


@kernel_benchmark
def adam_numpy(n: int) -> KernelCall:
    return _adam(n, optimizers.adam)


def _onebit_encode(n: int, run: Callable[..., None]) -> KernelCall:
    records, residual = frame_body(-(-n // GROUP) * (8 + GROUP // 8)), np.zeros(n, np.float32)
    call = lambda: run(normal(n), residual, GROUP, False, records)  # noqa: E731
    return KernelCall(call, 12 * n + records.size, (residual, records))


@kernel_benchmark
def onebit_encode(n: int) -> KernelCall:
    return _onebit_encode(n, kernels.onebit_encode)


@kernel_benchmark
def onebit_encode_numpy(n: int) -> KernelCall:
    return _onebit_encode(n, onebit.onebit_encode)


def _onebit_decode_add(n: int, run: Callable[..., None]) -> KernelCall:
    records, out = frame_body(-(-n // GROUP) * (8 + GROUP // 8)), np.zeros(n, np.float32)
    kernels.onebit_encode(normal(n), None, GROUP, False, records)
    return KernelCall(lambda: run(records, GROUP, out, 0.5), 8 * n + records.size, (out,))


@kernel_benchmark
def onebit_decode_add(n: int) -> KernelCall:
    return _onebit_decode_add(n, kernels.onebit_decode_add)


@kernel_benchmark
def onebit_decode_add_numpy(n: int) -> KernelCall:
    return _onebit_decode_add(n, onebit.onebit_decode_add)


@kernel_benchmark
def onebit_mean(n: int) -> KernelCall:
    frames, out = [frame_body(-(-n // GROUP) * (8 + GROUP // 8)) for _ in range(WORKERS)], np.zeros(n, np.float32)
    for seed, records in enumerate(frames):
        kernels.onebit_encode(normal(n, seed % 2), None, GROUP, False, records)
    call = lambda: kernels.onebit_mean(frames, [1.0] * WORKERS, float(WORKERS), GROUP, out)  # noqa: E731
    return KernelCall(call, 4 * n + sum(records.size for records in frames), (out,))


@kernel_benchmark
def onebit_move(n: int) -> KernelCall:
    records, view = frame_body(-(-n // GROUP) * (8 + GROUP // 8)), np.zeros(n, np.float32)
    call = lambda: kernels.onebit_move(normal(n), view, GROUP, False, records)  # noqa: E731
    return KernelCall(call, 12 * n + records.size, (view, records))


def _hadamard_frame(n: int, seed: int = 0, scaled: bool = True) -> tuple[Array, int, bool, int]:
    width = min(n, WIDTH)
    body = frame_body(kernels.hadamard_bytes(n, width, scaled))
    kernels.hadamard_encode(normal(n), None, width, scaled, seed, body)
    return body, width, scaled, seed


@kernel_benchmark
def hadamard_encode(n: int) -> KernelCall:
    (body, width, scaled, seed), residual = _hadamard_frame(n), np.zeros(n, np.float32)
    call = lambda: kernels.hadamard_encode(normal(n), residual, width, scaled, seed, body)  # noqa: E731
    return KernelCall(call, 12 * n + body.size, (residual, body))


@kernel_benchmark
def hadamard_decode_add(n: int) -> KernelCall:
    frame, out = _hadamard_frame(n), np.zeros(n, np.float32)
    return KernelCall(lambda: kernels.hadamard_decode_add(*frame, out, 0.5), 8 * n + frame[0].size, (out,))


@kernel_benchmark
def hadamard_mean(n: int) -> KernelCall:
    frames, out = [_hadamard_frame(n, seed) for seed in range(WORKERS)], np.zeros(n, np.float32)
    call = lambda: kernels.hadamard_mean(frames, [1.0] * WORKERS, float(WORKERS), out)  # noqa: E731
    return KernelCall(call, 4 * n + sum(frame[0].size for frame in frames), (out,))


@kernel_benchmark
def hadamard_move(n: int) -> KernelCall:
    (body, width, _, seed), view = _hadamard_frame(n, scaled=False), np.zeros(n, np.float32)
    call = lambda: kernels.hadamard_move(normal(n), view, width, seed, body)  # noqa: E731
    return KernelCall(call, 12 * n + body.size, (view, body))


@kernel_benchmark
def sign_encode(n: int) -> KernelCall:
    records, residual = frame_body(-(-n // GROUP) * (4 + GROUP // 8)), np.zeros(n, np.float32)
    call = lambda: kernels.sign_encode(normal(n), residual, GROUP, records)  # noqa: E731
    return KernelCall(call, 12 * n + records.size, (residual, records))


@kernel_benchmark
def int8_encode(n: int) -> KernelCall:
    body, residual = frame_body(-(-n // BLOCK) * 4 + n), np.zeros(n, np.float32)
    call = lambda: kernels.int8_encode(normal(n), residual, BLOCK, body)  # noqa: E731
    return KernelCall(call, 12 * n + body.size, (residual, body))


@kernel_benchmark
def int8_decode_add(n: int) -> KernelCall:
    body, out = frame_body(-(-n // BLOCK) * 4 + n), np.zeros(n, np.float32)
    kernels.int8_encode(normal(n), None, BLOCK, body)
    return KernelCall(lambda: kernels.int8_decode_add(body, BLOCK, out, 0.5), 8 * n + body.size, (out,))


@kernel_benchmark
def fp16_encode(n: int) -> KernelCall:
    body, residual = frame_body(-(-n // kernels.HALF_BLOCK) * 4 + 2 * n), np.zeros(n, np.float32)
    call = lambda: kernels.half_encode(normal(n), residual, kernels.HALF_BLOCK, body)  # noqa: E731
    return KernelCall(call, 12 * n + body.size, (residual, body))


@kernel_benchmark
def fp16_decode_add(n: int) -> KernelCall:
    body, out = frame_body(-(-n // kernels.HALF_BLOCK) * 4 + 2 * n), np.zeros(n, np.float32)
    kernels.half_encode(normal(n), None, kernels.HALF_BLOCK, body)
    call = lambda: kernels.half_decode_add(body, kernels.HALF_BLOCK, out, 0.5)  # noqa: E731
    return KernelCall(call, 8 * n + body.size, (out,))


@kernel_benchmark
def topk_select(n: int) -> KernelCall:
    index = np.zeros(int(TOPK_RATIO * n), np.uint32)
    return KernelCall(lambda: kernels.largest(normal(n), index), 4 * n + index.nbytes, (index,))


@kernel_benchmark
def all_finite(n: int) -> KernelCall:
    return KernelCall(lambda: kernels.all_finite(normal(n)), 4 * n, (np.array([kernels.all_finite(normal(n))]),))
