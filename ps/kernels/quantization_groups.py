"""Helpers for codecs that quantize groups of elements: tiling, fixed-order sums and bitwise selection.

Shape suffixes in all codec kernels: `_N` elements of the slice, `_C` groups in the current tile, `_CR` groups by
elements per group, `_K` transmitted elements. The last group may be short.

To match the native kernels bitwise, use only float32 + - * / sqrt and comparisons, in the written order, and reduce
only with `lane_sums`.
"""

from __future__ import annotations

from collections.abc import Iterator

import numpy as np
from numpy.typing import NDArray

from ps.types import Array, Bool, Float, Float32, UInt8

Float64 = NDArray[np.float64]
Int32 = NDArray[np.int32]
UInt32 = NDArray[np.uint32]

TILE_ELEMENTS = 32 * 1024  # elements per tile; affects speed only, because tiles never split a group
LANES = 16
FLOAT32_MAX = np.finfo(np.float32).max


def tiles(n: int, group: int) -> Iterator[tuple[slice, slice]]:
    """Split n elements into cache-sized tiles of whole groups, and yield each tile's (element range, group range).

    A short last group gets its own tile. Temporaries are tile-sized, so a very large group needs temporaries of its own
    length.
    """
    whole, step = n // group, max(1, TILE_ELEMENTS // max(group, LANES))
    for first in range(0, whole, step):
        last = min(first + step, whole)
        yield slice(first * group, last * group), slice(first, last)
    if whole * group < n:
        yield slice(whole * group, n), slice(whole, whole + 1)


def lane_sums(x_CR: Float) -> Float64:
    """Return the sum of each group, shape (C,), in a fixed order that SIMD code can reproduce.

    16 float64 lanes start at +0, and lane l adds the elements with i mod 16 == l in ascending order. The upper half of
    the lanes is then added to the lower half until one remains. Adding zero never changes a lane, so zeros can mask
    elements.
    """
    groups, length = x_CR.shape
    whole = length - length % LANES
    rows = x_CR[:, :whole].reshape(groups, -1, LANES)
    lanes: Float64 = np.add.reduce(rows, axis=1, dtype=np.float64, initial=0.0)
    lanes[:, : length - whole] += x_CR[:, whole:]
    half = LANES // 2
    while half:
        lanes = lanes[:, :half] + lanes[:, half:]
        half //= 2
    return lanes[:, 0]


def largest_magnitude(x_CR: Float32) -> Float32:
    """Return the largest |x| in each group, shape (C,)."""
    largest: Float32 = np.maximum.reduce(np.abs(x_CR), axis=1)
    return largest


def add_residual(grad_B: Float32, residual_B: Float32 | None) -> Float32:
    """Add the gradient to the residual in place and return the sum. Without a residual, return the gradient."""
    return grad_B if residual_B is None else np.add(grad_B, residual_B, out=residual_B)


def residual_range(residual_N: Float32 | None, span: slice) -> Float32 | None:
    """Return a range of the residual, or None if error feedback is off."""
    return None if residual_N is None else residual_N[span]


def select(bit_CR: Bool | UInt8, low_C: Float32, high_C: Float32) -> Float32:
    """Return `high` where the bit is 1 and `low` elsewhere.

    XOR on the bit patterns is exact, including for -0, and several times faster than `np.where`.
    """
    low, high = float_bits(low_C)[:, None], float_bits(high_C)[:, None]
    chosen: Int32 = np.multiply(bit_CR.view(np.uint8), low ^ high)
    chosen ^= low
    return chosen.view(np.float32)


def float_bits(x: Float32) -> Int32:
    """Reinterpret float32 values as int32 bit patterns."""
    return np.ascontiguousarray(x).view(np.int32)


def round_to_float32(x: Array) -> Float32:
    """Round to float32 and replace -0 with +0, so that a zero mean has a unique encoding."""
    rounded: Float32 = x.astype(np.float32)
    rounded += np.float32(0)
    return rounded
