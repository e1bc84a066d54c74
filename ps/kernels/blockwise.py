"""Blockwise iteration over flat arrays, which keeps temporaries small enough for the CPU cache.

Shape suffixes: `_N` elements of the whole array, `_B` elements of the current block.
"""

from __future__ import annotations

import threading
from collections.abc import Iterator

import numpy as np

from ps.types import Float

BLOCK = 32 * 1024  # elements per block; does not affect the results of element-wise kernels


class _ScratchPool(threading.local):
    """Thread-local free lists of scratch blocks, keyed by dtype and length."""

    def __init__(self) -> None:
        self.free: dict[tuple[np.dtype[np.floating], int], list[Float]] = {}


_pool = _ScratchPool()


def blocks(*array_N: Float, scratch: int = 0) -> Iterator[tuple[Float, ...]]:
    """Yield, per block, a view of each array followed by `scratch` uninitialized arrays of the same length.

    The arrays must be flat and match in length and dtype. Iterations may nest; each has its own scratch arrays.
    """
    n, dtype = array_N[0].size, array_N[0].dtype
    assert all(x.shape == (n,) and x.dtype == dtype for x in array_N), [(x.shape, x.dtype) for x in array_N]
    free = _pool.free.setdefault((dtype, BLOCK), [])
    rows = [free.pop() if free else np.empty(BLOCK, dtype) for _ in range(scratch)]
    try:
        for start in range(0, n, BLOCK):
            stop = min(start + BLOCK, n)
            yield *(x[start:stop] for x in array_N), *(row[: stop - start] for row in rows)
    finally:
        free.extend(rows)


def cast(like: Float, *value: float) -> tuple[np.floating, ...]:
    """Cast scalars to the dtype of `like` for use in array operations.

    A NumPy float64 scalar would otherwise promote a float32 operation to float64 and break bitwise reproducibility.
    """
    return tuple(like.dtype.type(v) for v in value)
