"""Kernels of the rotated 1-bit format: the signs of a randomized Hadamard transform, with one scale per block.

A slice is read as rows of `width` elements; the last row may be shorter. Each row is split into blocks of 64. Its
remainder is padded with zeros to a block of 16, 32 or 64, so that quantization noise never crosses a row boundary.

Body layout: one u8 exponent per column if `scaled`; one bfloat16 scale per block; one bit per padded element (set for a
negative coefficient, least significant bit first). Blocks are in row-major order.

Shape letters: N elements, R rows, W columns, B blocks, L elements of a block.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import NamedTuple

import numpy as np

from ps.types import Array, Float32, UInt8

BLOCK = 64
# The mean magnitude is the least-squares scale, but it shrinks a Gaussian block to about 2/pi of its length. Without a
# residual, this factor undoes that. It is below 2, so the error of a block is always smaller than the block itself.
# With a residual, later frames deliver the rest instead: the factor would amplify the noise in Adam's second moment.
GAIN = 1.5625
# Fraction of the residual that each frame tries to deliver. With more, the late part makes momentum oscillate.
FEEDBACK = np.float32(0.0625)
HEADROOM = np.float32(2.0**-12)  # keeps the sum of 64 coefficients of any finite block finite
EXPONENT_MIN = 27  # a column whose sum of squares is below 2^-100 decodes to zero
# In a very sparse block, only the largest element is sent. A column's scale grows with its residual, so the same
# element could win forever. One frame in this many therefore perturbs the column scales at random.
DITHER_PERIOD = 8
# Range of block scales, without and with column scales. Smaller ones become zero, which keeps a decaying residual away
# from slow subnormal numbers. Larger ones are clamped, so that every frame decodes to finite values.
SCALE_RANGE = {False: (2.0**-100, 2.0**120), True: (2.0**-30, 2.0**56)}


class _Blocks(NamedTuple):
    """Blocks of equal length that occupy the same columns in consecutive rows."""

    elements: slice  # of the rows, in the flat slice
    columns: slice
    length: int
    scale_RB: Array  # views into the body
    bits_RB: UInt8

    def select(self, x_N: Float32) -> Float32:
        return x_N[self.elements].reshape(len(self.scale_RB), -1)[:, self.columns]


def hadamard_bytes(n: int, width: int, scaled: bool) -> int:
    """Return the size of the body for `n` elements."""
    rows, rest = divmod(n, width)
    return width * scaled + 2 * _block_count(n, width) + (rows * _padded(width) + _padded(rest)) // 8


@np.errstate(all="ignore")
def hadamard_encode(
    grad_N: Float32, residual_N: Float32 | None, width: int, scaled: bool, seed: int, body: UInt8
) -> None:
    """Encode c = grad + FEEDBACK * residual, then set residual = (grad + residual) - decoded.

    With `scaled`, each column is first divided by its approximate norm, which requires whole rows. A block with a
    non-finite element gets an infinite scale, which `hadamard_valid` rejects.
    """
    c_N, gain = (grad_N, GAIN) if residual_N is None else (grad_N + FEEDBACK * residual_N, 1.0)
    if scaled:
        energy_W = np.cumsum(np.square(c_N).reshape(-1, width), axis=0)[-1]  # cumsum fixes the order of addition
        exponent_W = (energy_W.view(np.uint32) >> 23) & 0xFF
        dither_W = (_column_hashes(width, seed) >> 29) & (0 if seed % DITHER_PERIOD else 3)
        body[:width] = np.where(exponent_W < EXPONENT_MIN, 0, exponent_W - dither_W)
    factor_W = _column_factors(body, width, scaled, seed)
    inverse_W = np.where(factor_W == 0, factor_W, HEADROOM / factor_W)
    for blocks in _split(body, c_N.size, width, scaled):
        x_RW = blocks.select(c_N) * inverse_W[blocks.columns]
        y_BL = _transform(np.pad(x_RW, ((0, 0), (0, -x_RW.shape[1] % blocks.length))).reshape(-1, blocks.length))
        blocks.bits_RB[:] = np.packbits(np.signbit(y_BL), bitorder="little").reshape(blocks.bits_RB.shape)
        blocks.scale_RB[:] = _block_scales(y_BL, scaled, gain).reshape(blocks.scale_RB.shape)
    if residual_N is not None:
        residual_N += grad_N
        hadamard_decode_add(body, width, scaled, seed, residual_N, -1.0)


@np.errstate(all="ignore")
def hadamard_decode_add(body: UInt8, width: int, scaled: bool, seed: int, out_N: Float32, weight: float) -> None:
    """Compute out += float32(weight) * ((transformed signs * block scale) * column factor)."""
    factor_W = _column_factors(body, width, scaled, seed)
    for blocks in _split(body, out_N.size, width, scaled):
        sign_BL = 1 - 2 * np.unpackbits(blocks.bits_RB, bitorder="little").view(np.int8).reshape(-1, blocks.length)
        scale_B1 = (blocks.scale_RB.astype(np.uint32) << 16).view(np.float32).reshape(-1, 1)
        out_RW = blocks.select(out_N)
        x_RW = (_transform(sign_BL) * scale_B1).reshape(len(out_RW), -1)[:, : out_RW.shape[1]]
        out_RW += np.float32(weight) * (x_RW * factor_W[blocks.columns])


@np.errstate(all="ignore")
def hadamard_mean(
    frames: Sequence[tuple[UInt8, int, bool, int]], weights: Sequence[float], total: float, out_N: Float32
) -> None:
    """Set `out` to the weighted sum of the frames, in order, divided by `total`.

    Each frame is (body, width, scaled, seed). All frames have the same width.
    """
    out_N.fill(0.0)
    for frame, weight in zip(frames, weights, strict=True):
        hadamard_decode_add(*frame, out_N, weight)
    np.divide(out_N, np.float32(total), out=out_N)


@np.errstate(all="ignore")
def hadamard_move(w_N: Float32, view_N: Float32, width: int, seed: int, body: UInt8) -> bool:
    """Encode w - view without column scales, and add the decoded result to the view.

    Returns False if a difference is not finite. The view and the body are then undefined.
    """
    hadamard_encode(w_N - view_N, None, width, False, seed, body)
    hadamard_decode_add(body, width, False, seed, view_N, 1.0)
    return hadamard_valid(body, w_N.size, width, False)


def hadamard_valid(body: UInt8, n: int, width: int, scaled: bool) -> bool:
    """Return whether all block scales are in range, so that the body decodes to finite values."""
    scale_B = body[width * scaled :][: 2 * _block_count(n, width)].view(np.uint16)
    return bool(scale_B.max(initial=0) <= int(np.float32(SCALE_RANGE[scaled][1]).view(np.uint32)) >> 16)


def _padded(width: int) -> int:
    rest = width % BLOCK
    return width - rest + next(length for length in (0, 16, 32, BLOCK) if rest <= length)


def _block_count(n: int, width: int) -> int:
    return n // width * -(-width // BLOCK) + -(-(n % width) // BLOCK)


def _split(body: UInt8, n: int, width: int, scaled: bool) -> Iterator[_Blocks]:
    scales, bits = np.split(body[width * scaled :], [2 * _block_count(n, width)])
    for start, rows, columns in ((0, n // width, width), (n - n % width, 1, n % width)):
        if not rows * columns:
            continue
        row_scales, scales = np.split(scales, [2 * _block_count(rows * columns, columns)])
        row_bits, bits = np.split(bits, [rows * _padded(columns) // 8])
        scale_RB, bits_RB = row_scales.view(np.uint16).reshape(rows, -1), row_bits.reshape(rows, -1)
        elements, (full, rest) = slice(start, start + rows * columns), divmod(columns, BLOCK)
        if full:
            yield _Blocks(elements, slice(columns - rest), BLOCK, scale_RB[:, :full], bits_RB[:, : 8 * full])
        if rest:
            tail = slice(columns - rest, columns)
            yield _Blocks(elements, tail, _padded(rest), scale_RB[:, full:], bits_RB[:, 8 * full :])


def _column_hashes(width: int, seed: int) -> Array:
    """Return random bits for each column, from MurmurHash3's 32-bit finalizer."""
    hash_W: Array = np.arange(width, dtype=np.uint32) * np.uint32(0x9E3779B9) + np.uint32(seed)
    hash_W = (hash_W ^ (hash_W >> 16)) * np.uint32(0x85EBCA6B)
    mixed_W: Array = (hash_W ^ (hash_W >> 13)) * np.uint32(0xC2B2AE35)
    return mixed_W


def _column_factors(body: UInt8, width: int, scaled: bool, seed: int) -> Float32:
    """Return each column's random sign times its scale."""
    exponent_W = body[:width].astype(np.uint32) if scaled else np.full(width, 127, np.uint32)
    # Halving the bit pattern approximates the square root of 2^(exponent - 127): 1, 1.5, 2, 3, 4, ...
    bits_W = (exponent_W > 0) * ((exponent_W + np.uint32(127)) << 22)
    factor_W: Float32 = (bits_W | (_column_hashes(width, seed) & np.uint32(0x80000000))).view(np.float32)
    return factor_W


def _transform(x_BL: Array) -> Array:
    """Return the unnormalized Walsh-Hadamard transform of each block, with butterflies of stride 1 first."""
    x_LB = np.ascontiguousarray(x_BL.T)  # long inner loops
    for level in range(len(x_LB).bit_length() - 1):
        pairs = x_LB.reshape(-1, 2, len(x_BL) << level)
        pairs[:, 0], pairs[:, 1] = pairs[:, 0] + pairs[:, 1], pairs[:, 0] - pairs[:, 1]
    return x_LB.T


def _block_scales(y_BL: Float32, scaled: bool, gain: float) -> Array:
    """Return the bfloat16 bits of each block's scale. Magnitudes are summed by adding the two halves repeatedly."""
    sum_BL = np.abs(y_BL)
    while half := sum_BL.shape[1] // 2:
        sum_BL = sum_BL[:, :half] + sum_BL[:, half:]
    smallest, largest = map(np.float32, SCALE_RANGE[scaled])
    scale_B = np.minimum(sum_BL[:, 0] * np.float32(gain / HEADROOM / y_BL.shape[1] ** 2), largest)
    scale_B[scale_B < smallest] = 0
    scale_B[~np.isfinite(sum_BL[:, 0])] = np.inf
    bits_B: Array = (scale_B.view(np.uint32) + np.uint32(0x8000)) >> 16
    return bits_B
