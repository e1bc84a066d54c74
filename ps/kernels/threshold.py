"""Kernels of the `threshold` codec. See `ps.kernels.quantization_groups` for the shape suffixes."""

from __future__ import annotations

from collections.abc import Iterator

import numpy as np

from ps.kernels.quantization_groups import TILE_ELEMENTS, add_residual, lane_sums
from ps.types import Float32, UInt8

CLIP_TILE_ELEMENTS = 32 * 1024  # elements per partial sum in `threshold_clip`; changing it changes the rounding


@np.errstate(all="ignore")
def threshold_count(grad_N: Float32, residual_N: Float32, t: float) -> int:
    """Add the gradient to the residual and return the number of elements with |residual| >= float32(t)."""
    limit = np.float32(t)
    return sum(
        int(np.count_nonzero(np.abs(add_residual(grad_N[span], residual_N[span])) >= limit))
        for span in _tile_spans(grad_N.size)
    )


@np.errstate(all="ignore")
def threshold_sparse(residual_N: Float32, t: float, body: UInt8) -> None:
    """Encode each element with |residual| >= t as a signed index, and subtract the transmitted +-t from the residual.

    Element i is written as int32 i + 1, or -(i + 1) if it is negative. Shapes: residual (n,) with n < 2^31; body (4 *
    count,).
    """
    limit, signed_K, done = np.float32(t), body.view(np.int32), 0
    for span in _tile_spans(residual_N.size):
        c_B = residual_N[span]
        positions = np.flatnonzero(np.abs(c_B) >= limit)
        positive, number = c_B[positions] > 0, (positions + (span.start + 1)).astype(np.int32)
        signed_K[done : done + positions.size] = np.where(positive, number, -number)
        c_B[positions] -= np.where(positive, limit, -limit)
        done += positions.size


@np.errstate(all="ignore")
def threshold_dense(residual_N: Float32, t: float, body: UInt8) -> None:
    """Encode every element in two bits, and subtract the transmitted +-t from the residual.

    The codes are 1 for +t, 2 for -t and 0 for below the threshold, packed from the lowest bit. Unused bits are 0.
    Shapes: residual (n,), body (ceil(n / 4),).
    """
    limit = np.float32(t)
    for span in _tile_spans(residual_N.size):
        c_B = residual_N[span]
        bit_B2 = np.empty((c_B.size, 2), np.bool_)
        np.greater_equal(c_B, limit, out=bit_B2[:, 0])
        np.less_equal(c_B, -limit, out=bit_B2[:, 1])
        body[span.start // 4 : -(-span.stop // 4)] = np.packbits(bit_B2.reshape(-1), bitorder="little")
        c_B -= limit * _signs(bit_B2.view(np.uint8))


@np.errstate(all="ignore")
def threshold_sparse_add(body: UInt8, t: float, out_N: Float32, weight: float) -> None:
    """Decode the output of `threshold_sparse`: add float32(weight) * +-float32(t) at each of its unique indices."""
    signed_K = body.view(np.int32)
    step = np.float32(weight) * np.float32(t)
    for start in range(0, signed_K.size, TILE_ELEMENTS):
        signed = signed_K[start : start + TILE_ELEMENTS]
        out_N[np.abs(signed) - 1] += np.where(signed > 0, step, -step)


@np.errstate(all="ignore")
def threshold_dense_add(body: UInt8, t: float, out_N: Float32, weight: float) -> None:
    """Decode the output of `threshold_dense` and accumulate it: out += float32(weight) * (+-float32(t) or 0)."""
    step = np.float32(weight) * np.float32(t)
    for span in _tile_spans(out_N.size):
        packed = body[span.start // 4 : -(-span.stop // 4)]
        bit_B2 = np.unpackbits(packed, count=2 * (span.stop - span.start), bitorder="little").reshape(-1, 2)
        out_N[span] += step * _signs(bit_B2)


def threshold_dense_fault(body: UInt8, n: int) -> str:
    """Describe why `body` is not a valid two-bit encoding of n elements, or return "" if it is valid."""
    if bool((body & (body >> np.uint8(1)) & np.uint8(0x55)).any()):
        return "code 3"
    return "nonzero padding bits" if n % 4 and body[-1] >> (2 * (n % 4)) else ""


@np.errstate(all="ignore")
def threshold_clip(residual_N: Float32, limit: float) -> float:
    """Clip the residual to +-float32(limit) in place and return the total magnitude removed.

    The total is accumulated with one `lane_sums` call per `CLIP_TILE_ELEMENTS` elements.
    """
    bound, mass = np.float32(limit), 0.0
    for span in _tile_spans(residual_N.size, CLIP_TILE_ELEMENTS):
        excess = np.abs(residual_N[span])
        excess -= bound
        np.maximum(excess, np.float32(0), out=excess)
        mass += float(lane_sums(excess.reshape(1, -1))[0])
        np.clip(residual_N[span], -bound, bound, out=residual_N[span])
    return mass


def _signs(bit_B2: UInt8) -> Float32:
    signs: Float32 = np.subtract(bit_B2[:, 0], bit_B2[:, 1], dtype=np.float32)
    return signs


def _tile_spans(n: int, step: int | None = None) -> Iterator[slice]:
    step = step or TILE_ELEMENTS
    for start in range(0, n, step):
        yield slice(start, min(start + step, n))
