"""Kernels of the `fp16` and `bf16` codecs. See `ps.kernels.quantization_groups` for the shape suffixes."""

from __future__ import annotations

import numpy as np

from ps.kernels.quantization_groups import (
    TILE_ELEMENTS,
    UInt32,
    add_residual,
    float_bits,
    largest_magnitude,
    residual_range,
    tiles,
)
from ps.types import Array, Float32, UInt8

HALF_BLOCK = 2048  # elements per scale
HALF_MAX = np.float32(32752)  # largest float16 below 2^15; stays finite at the largest scale, 2^113
HALF_BITS_MAX = 0x77FF  # bit pattern of HALF_MAX
SCALE_BITS_MIN, SCALE_BITS_MAX = 0x00800000, 240 << 23  # 2^-126, 2^113


@np.errstate(all="ignore")
def half_encode(grad_N: Float32, residual_N: Float32 | None, block: int, body: UInt8) -> None:
    """Encode c = grad + residual as block-scaled float16, leaving the rounding error in the residual.

    h = float16(c * (1 / scale)), with ties to even and |h| <= HALF_MAX; residual = c - h * scale. For 2^e <= max|c| <
    2^(e + 1), scale = max(2^(e - 14), 2^-126). Scaling by a power of two is exact for normal numbers.

    Shapes: grad, residual (n,); body (4 * ceil(n / block) + 2 * n,), holding float32 scales and then float16 h.
    """
    scale_C, half_N = split_halves(body, grad_N.size, block)
    for span, blocks in tiles(grad_N.size, block):
        c_CR = add_residual(grad_N[span], residual_range(residual_N, span)).reshape(blocks.stop - blocks.start, -1)
        scale = (float_bits(largest_magnitude(c_CR)) & np.int32(0x7F800000)).view(np.float32) * np.float32(2**-14)
        scale = np.maximum(scale, np.float32(2**-126))
        value_CR = c_CR * (np.float32(1) / scale)[:, None]
        np.minimum(value_CR, HALF_MAX, out=value_CR)
        np.maximum(value_CR, -HALF_MAX, out=value_CR)
        half_CR = value_CR.astype(np.float16)
        scale_C[blocks] = scale
        half_N[span] = half_CR.reshape(-1)
        if residual_N is not None:
            c_CR -= half_CR.astype(np.float32) * scale[:, None]


@np.errstate(all="ignore")
def half_decode_add(body: UInt8, block: int, out_N: Float32, weight: float) -> None:
    """Decode the output of `half_encode` and accumulate it: out += float32(weight) * (h * scale)."""
    scale_C, half_N = split_halves(body, out_N.size, block)
    for span, blocks in tiles(out_N.size, block):
        value_CR = half_N[span].astype(np.float32).reshape(blocks.stop - blocks.start, -1)
        value_CR *= scale_C[blocks][:, None]
        value_CR *= np.float32(weight)
        out_N[span] += value_CR.reshape(-1)


def split_halves(body: UInt8, n: int, block: int) -> tuple[Float32, Array]:
    """Return views of the float32 scales and the float16 values in an fp16 frame body."""
    scales = 4 * -(-n // block)
    return body[:scales].view(np.float32), body[scales:].view(np.float16)


@np.errstate(all="ignore")
def bfloat_encode(grad_N: Float32, residual_N: Float32 | None, body: UInt8) -> None:
    """Encode c = grad + residual as bfloat16, leaving the rounding error in the residual.

    Rounds to nearest even and saturates instead of overflowing. c must be finite. Shapes: grad, residual (n,); body (2
    * n,).
    """
    half_N = body.view(np.uint16)
    for start in range(0, grad_N.size, TILE_ELEMENTS):
        span = slice(start, start + TILE_ELEMENTS)
        c_B = add_residual(grad_N[span], residual_range(residual_N, span))
        bits: UInt32 = c_B.view(np.uint32)
        high = (bits + np.uint32(0x7FFF) + (bits >> np.uint32(16) & np.uint32(1))) >> np.uint32(16)
        high -= (high & np.uint32(0x7FFF)) == np.uint32(0x7F80)
        half_N[span] = high
        if residual_N is not None:
            c_B -= (high << np.uint32(16)).view(np.float32)


@np.errstate(all="ignore")
def bfloat_decode_add(body: UInt8, out_N: Float32, weight: float) -> None:
    """Decode n bfloat16 values h from `body` and accumulate them: out += float32(weight) * h."""
    half_N = body.view(np.uint16)
    for start in range(0, out_N.size, TILE_ELEMENTS):
        span = slice(start, start + TILE_ELEMENTS)
        out_N[span] += np.float32(weight) * (half_N[span].astype(np.uint32) << np.uint32(16)).view(np.float32)


def bits_max(half_N: Array) -> int:
    """Return the largest 16-bit pattern, ignoring the sign bit, or 0 for an empty array. Used to validate frames."""
    half = half_N.view(np.uint16)
    return max(
        (int((half[i : i + TILE_ELEMENTS] & np.uint16(0x7FFF)).max()) for i in range(0, half.size, TILE_ELEMENTS)),
        default=0,
    )
