"""Integer quantization kernels of the `int8` and `qsgd` codecs. See `ps.kernels.quantization_groups` for the shape
suffixes.

An element is represented as q * unit, with an integer |q| <= levels and one float32 step size, the unit, per block.
Units are clamped so that levels * unit is finite.
"""

from __future__ import annotations

from collections.abc import Iterator

import numpy as np

from ps.kernels.quantization_groups import (
    FLOAT32_MAX,
    TILE_ELEMENTS,
    UInt32,
    add_residual,
    lane_sums,
    largest_magnitude,
    residual_range,
    tiles,
)
from ps.types import Float32, UInt8

INT8_LEVELS = 127


def unit_max(levels: int) -> np.float32:
    """Return the largest float32 quantization step u for which levels * u is finite."""
    unit = FLOAT32_MAX / np.float32(levels)
    with np.errstate(over="ignore"):
        return unit if np.isfinite(np.float32(levels) * unit) else np.nextafter(unit, np.float32(0))


@np.errstate(all="ignore")
def int8_encode(grad_N: Float32, residual_N: Float32 | None, block: int, body: UInt8) -> None:
    """Quantize c = grad + residual to int8 with one step size per block.

    unit = max|c| / 127; q = rint(c / unit) in [-127, 127], with ties to even; residual = c - q * unit. If the unit is 0
    (a zero block, or underflow), c is divided by 1, which gives q = 0.

    Shapes: grad, residual (n,); body (4 * ceil(n / block) + n,), holding float32 units and then int8 q.
    """
    unit_C, code_N = _split(body, grad_N.size, block)
    for span, blocks in tiles(grad_N.size, block):
        c_CR = add_residual(grad_N[span], residual_range(residual_N, span)).reshape(blocks.stop - blocks.start, -1)
        unit = np.minimum(largest_magnitude(c_CR) / np.float32(INT8_LEVELS), unit_max(INT8_LEVELS))
        q_CR = np.divide(c_CR, np.where(unit > 0, unit, np.float32(1))[:, None])
        np.rint(q_CR, out=q_CR)
        np.minimum(q_CR, np.float32(INT8_LEVELS), out=q_CR)
        np.maximum(q_CR, np.float32(-INT8_LEVELS), out=q_CR)
        code_CR = q_CR.astype(np.int8)
        unit_C[blocks] = unit
        code_N[span] = code_CR.reshape(-1).view(np.uint8)
        if residual_N is not None:
            c_CR -= np.multiply(code_CR, unit[:, None])


@np.errstate(all="ignore")
def int8_decode_add(body: UInt8, block: int, out_N: Float32, weight: float) -> None:
    """Decode the output of `int8_encode` and accumulate it: out += float32(weight) * (q * unit)."""
    unit_C, code_N = _split(body, out_N.size, block)
    for span, blocks in tiles(out_N.size, block):
        code_CR = code_N[span].view(np.int8).reshape(blocks.stop - blocks.start, -1)
        value_CR = np.multiply(code_CR, unit_C[blocks][:, None])
        value_CR *= np.float32(weight)
        out_N[span] += value_CR.reshape(-1)


@np.errstate(all="ignore")
def qsgd_encode(
    grad_N: Float32, residual_N: Float32 | None, bucket: int, levels: int, l2: bool, key: int, body: UInt8
) -> None:
    """Quantize c = grad + residual with stochastic rounding.

    Per bucket, whose size must be a multiple of 8:

        norm = max|c|, or with `l2`, float32(min(sqrt(lane_sums(c * c in float64)), FLOAT32_MAX))
        unit = norm / levels
        a = |c| / unit, or |c| if the unit is 0
        q = sign(c) * min(floor(a) + (u < a - floor(a)), levels), with u from `uniforms`
        residual = c - q * unit

    Shapes: grad, residual (n,); body (4 * ceil(n / bucket) + ceil(n * bits / 8),), holding float32 units and then the
    codes levels + q as one little-endian bit string.
    """
    unit_C, packed = _split(body, grad_N.size, bucket)
    bits = bits_per_code(levels)
    for span, buckets in tiles(grad_N.size, bucket):
        c_CR = add_residual(grad_N[span], residual_range(residual_N, span)).reshape(buckets.stop - buckets.start, -1)
        unit = np.minimum(_norm(c_CR, l2) / np.float32(levels), unit_max(levels))
        a_CR = np.abs(c_CR)
        a_CR /= np.where(unit > 0, unit, np.float32(1))[:, None]
        q_CR = np.floor(a_CR)
        a_CR -= q_CR
        q_CR += uniforms(key, span.start, span.stop).reshape(a_CR.shape) < a_CR
        np.minimum(q_CR, np.float32(levels), out=q_CR)
        code_CR = (np.copysign(q_CR, c_CR) + np.float32(levels)).astype(np.uint8)
        unit_C[buckets] = unit
        pack(code_CR.reshape(-1), bits, packed[span.start * bits // 8 : -(-span.stop * bits // 8)])
        if residual_N is not None:
            c_CR -= np.multiply(np.subtract(code_CR, levels, dtype=np.int16), unit[:, None])


@np.errstate(all="ignore")
def qsgd_decode_add(body: UInt8, bucket: int, levels: int, out_N: Float32, weight: float) -> None:
    """Decode the output of `qsgd_encode` and accumulate it: out += float32(weight) * ((code - levels) * unit)."""
    unit_C, packed = _split(body, out_N.size, bucket)
    bits = bits_per_code(levels)
    for span, buckets in tiles(out_N.size, bucket):
        code_N = unpack(packed[span.start * bits // 8 : -(-span.stop * bits // 8)], bits, span.stop - span.start)
        code_CR = code_N.reshape(buckets.stop - buckets.start, -1)
        value_CR = np.multiply(np.subtract(code_CR, levels, dtype=np.int16), unit_C[buckets][:, None])
        value_CR *= np.float32(weight)
        out_N[span] += value_CR.reshape(-1)


def qsgd_code_max(body: UInt8, n: int, bucket: int, levels: int) -> int:
    """Return the largest of the n codes in a QSGD frame body, or 0 if n is 0. Used to validate frames."""
    bits = bits_per_code(levels)
    packed = _split(body, n, bucket)[1]
    return max((int(code_B.max()) for code_B in _unpack_tiles(packed, bits, n)), default=0)


def bits_per_code(levels: int) -> int:
    """Return the number of bits per QSGD code: 1 + ceil(log2(levels + 1))."""
    return 1 + levels.bit_length()


def random_key(*word: int) -> int:
    """Hash unsigned 64-bit integers into a uint32 random key, taking the low half of each before the high half."""
    key = 0
    for half in (h for w in word for h in (w & 0xFFFFFFFF, w >> 32 & 0xFFFFFFFF)):
        key = int(_lowbias32(np.array([(key + 0x9E3779B9 & 0xFFFFFFFF) ^ half], np.uint32))[0])
    return key


def uniforms(key: int, start: int, stop: int) -> Float32:
    """Return counter-based uniform samples in [0, 1): (lowbias32(i ^ key) >> 8) * 2^-24 for start <= i < stop.

    The counter i wraps modulo 2^32.
    """
    index = np.arange(start, stop, dtype=np.uint64).astype(np.uint32)
    index ^= np.uint32(key)
    return (_lowbias32(index) >> np.uint32(8)).astype(np.float32) * np.float32(2**-24)


def _lowbias32(x: UInt32) -> UInt32:
    """Hash uint32 values in place (C. Wellons, "Prospecting for Hash Functions", 2018)."""
    x ^= x >> np.uint32(16)
    x *= np.uint32(0x7FEB352D)
    x ^= x >> np.uint32(15)
    x *= np.uint32(0x846CA68B)
    x ^= x >> np.uint32(16)
    return x


def pack(code_B: UInt8, bits: int, out: UInt8) -> None:
    """Pack codes of `bits` bits each (1 to 8) into a little-endian bit string, zero-padding the last byte."""
    code_B8 = np.zeros((-(-code_B.size // 8), 8), np.uint8)
    code_B8.reshape(-1)[: code_B.size] = code_B
    words = np.zeros(len(code_B8), np.uint64)  # eight codes fill `bits` whole bytes
    for j in range(8):
        words |= code_B8[:, j].astype(np.uint64) << np.uint64(j * bits)
    out[:] = words.view(np.uint8).reshape(-1, 8)[:, :bits].reshape(-1)[: out.size]


def unpack(packed: UInt8, bits: int, count: int) -> UInt8:
    """Unpack `count` codes from the ceil(count * bits / 8) bytes written by `pack`."""
    rows = -(-count // 8)
    padded = np.zeros(rows * bits, np.uint8)
    padded[: packed.size] = packed
    byte_B8 = np.zeros((rows, 8), np.uint8)
    byte_B8[:, :bits] = padded.reshape(rows, bits)
    words = byte_B8.reshape(-1).view(np.uint64)
    code_B8 = np.empty((rows, 8), np.uint8)
    for j in range(8):
        code_B8[:, j] = words >> np.uint64(j * bits) & np.uint64((1 << bits) - 1)
    return code_B8.reshape(-1)[:count]


def _unpack_tiles(packed: UInt8, bits: int, n: int) -> Iterator[UInt8]:
    for start in range(0, n, TILE_ELEMENTS):
        stop = min(start + TILE_ELEMENTS, n)
        yield unpack(packed[start * bits // 8 : -(-stop * bits // 8)], bits, stop - start)


def _norm(c_CR: Float32, l2: bool) -> Float32:
    if not l2:
        return largest_magnitude(c_CR)
    norm = np.sqrt(lane_sums(np.square(c_CR, dtype=np.float64)))
    return np.minimum(norm, FLOAT32_MAX.astype(np.float64)).astype(np.float32)


def _split(body: UInt8, n: int, block: int) -> tuple[Float32, UInt8]:
    scales = 4 * -(-n // block)
    return body[:scales].view(np.float32), body[scales:]
