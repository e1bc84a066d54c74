"""Sums, scaling and finiteness checks on flat arrays, used to aggregate gradients before the optimizer step."""

from __future__ import annotations

from collections.abc import Sequence

import numpy as np

from ps.kernels.blockwise import BLOCK, blocks, cast
from ps.types import Float


@np.errstate(all="ignore")
def weighted_sum(grads: Sequence[Float], weights: Sequence[float], total: float, out: Float) -> None:
    """Compute out = (w0 * g0 + w1 * g1 + ...) / total, summing from left to right.

    All arrays have shape (n,), and there must be at least one gradient. The weights and `total` are first cast to the
    array dtype; each product, each sum and the division rounds once. `out` may alias only the first gradient.
    """
    assert len(grads) == len(weights) > 0
    *scale, divisor = cast(out, *weights, total)
    for out_B, first_B, *rest in blocks(out, *grads, scratch=1):
        *grads_B, term_B = rest
        np.multiply(first_B, scale[0], out=out_B)
        for grad_B, factor in zip(grads_B, scale[1:], strict=True):
            np.multiply(grad_B, factor, out=term_B)
            np.add(out_B, term_B, out=out_B)
        np.divide(out_B, divisor, out=out_B)


@np.errstate(all="ignore")
def scale_into(x: Float, factor: float, out: Float) -> None:
    """Compute out = x * factor on flat arrays. `out` may be `x`."""
    np.multiply(x, cast(x, factor)[0], out=out)


@np.errstate(all="ignore")
def divide(x: Float, total: float, out: Float) -> None:
    """Compute out = x / total by true division, since a reciprocal would round twice. `out` may be `x`."""
    np.divide(x, cast(x, total)[0], out=out)


@np.errstate(all="ignore")
def all_finite(x: Float) -> bool:
    """Return whether a flat array contains no NaN or Inf.

    A finite sum proves this in one pass. A non-finite sum may be an overflow, so the elements are then checked
    individually.
    """
    if np.isfinite(np.add.reduce(x)):
        return True
    return all(bool(np.isfinite(x[start : start + BLOCK]).all()) for start in range(0, x.size, BLOCK))


def sum_of_squares(x: Float) -> float:
    """Return the squared L2 norm, accumulated blockwise in float64."""
    return sum(float(np.sum(np.square(x_B, dtype=np.float64))) for (x_B,) in blocks(x))


def dots(left: Sequence[Float], right: Sequence[Float]) -> list[float]:
    """Return the dot product of each pair of flat arrays; there must be at least one pair.

    All pairs advance block by block together, so an array that occurs in several pairs is read from memory once. Each
    block is summed in the array dtype.
    """
    totals = [0.0] * len(left)
    for *array_B, product_B in blocks(*left, *right, scratch=1):
        for pair in range(len(left)):
            np.multiply(array_B[pair], array_B[len(left) + pair], out=product_B)
            totals[pair] += float(np.sum(product_B))
    return totals


def power(base: float, exponent: int) -> float:
    """Return base ** exponent by repeated squaring, which, unlike libm's pow, is identical on every machine."""
    assert exponent >= 0
    result = 1.0
    while exponent:
        if exponent & 1:
            result *= base
        base *= base
        exponent >>= 1
    return result
