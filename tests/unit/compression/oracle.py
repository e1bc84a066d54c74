"""Independent element-by-element decoders, written from the frame layouts in the codec docstrings.

They share no code with `ps`. `struct` parses the bytes, and `Single` rounds each product and sum to float32.
"""

from __future__ import annotations

import math
import struct
from functools import cache
from itertools import accumulate

import numpy as np
from numpy.typing import NDArray

Single = np.float32


def decode(frame: bytes) -> list[float]:
    """Decode a frame of any built-in codec."""
    codec_id, version, flags, option, n = struct.unpack("<BBHIQ", frame[:16])
    assert version == 1
    body = frame[16:]
    match codec_id:
        case 1 if flags & 2:
            return _rotated(body, n, option, bool(flags & 4))
        case 1:
            return _levels(body, n, option, 2)
        case 2:
            return _levels(body, n, option, 1)
        case 3:
            return _qsgd(body, n, flags % 256, option)
        case 4:
            return _int8(body, n, option)
        case 5:
            return _halves(body, n)
        case 6:
            return [_read_float(body[2 * i : 2 * i + 2], shift=True) for i in range(n)]
        case 7 | 9:
            return _sparse(body, n, flags, option)
        case 8:
            return _threshold(body, n, flags, _read_float(frame[4:8]))
        case 10:
            return _product(body, n, flags, option)
    raise AssertionError(codec_id)


def _read_float(raw: bytes, shift: bool = False) -> float:
    value: float = struct.unpack("<f", b"\0\0" + raw if shift else raw)[0]
    return value


def _multiply(a: float, b: float) -> float:
    return float(Single(a) * Single(b))


def _levels(body: bytes, n: int, group: int, levels: int) -> list[float]:
    record, out = 4 * levels + 4 * math.ceil(group / 32), []
    assert len(body) == math.ceil(n / group) * record
    for i in range(n):
        group_bytes = body[i // group * record :]
        first, last = _read_float(group_bytes[:4]), _read_float(group_bytes[4 * levels - 4 : 4 * levels])
        word = struct.unpack_from("<I", group_bytes, 4 * levels + i % group // 32 * 4)[0]
        low = first if levels == 2 else -first
        out.append(last if word >> (i % group % 32) & 1 else low)
    return out


@cache
def hadamard_matrix(length: int) -> NDArray[np.float64]:
    return np.array([[(-1.0) ** (i & j).bit_count() for j in range(length)] for i in range(length)])


def rotated_blocks(n: int, width: int) -> list[tuple[range, int]]:
    """Return the elements and the padded length of each block."""
    rows = [range(n)[start : start + width] for start in range(0, n, width)]
    blocks = [row[start : start + 64] for row in rows for start in range(0, len(row), 64)]
    return [(block, max(16, 2 ** math.ceil(math.log2(len(block))))) for block in blocks]


def column_factor(column: int, seed: int, exponent: int) -> float:
    """Return a column's random sign times its scale."""
    mixed = (column * 0x9E3779B9 + seed) % 2**32
    mixed = (mixed ^ mixed >> 16) * 0x85EBCA6B % 2**32
    mixed = (mixed ^ mixed >> 13) * 0xC2B2AE35 % 2**32
    power, odd = divmod(exponent - 127, 2)
    return (-1.0) ** (mixed >> 31) * 2.0**power * (1.5 if odd else 1) if exponent else 0.0


def _rotated(body: bytes, n: int, width: int, scaled: bool) -> list[float]:
    """Decode in float64. The products have fewer than 24 significant bits, so float32 gives the same values."""
    seed, blocks, out = int.from_bytes(body[:4], "little"), rotated_blocks(n, width), []
    exponents, body = (body[4 : 4 + width], body[4 + width :]) if scaled else (bytes([127] * width), body[4:])
    assert len(body) == sum(2 + length // 8 for _, length in blocks)
    bits = int.from_bytes(body[2 * len(blocks) :], "little")
    for number, (block, length) in enumerate(blocks):
        scale = _read_float(body[2 * number : 2 * number + 2], shift=True)
        values = hadamard_matrix(length) @ [-scale if bits >> i & 1 else scale for i in range(length)]
        out += [values[i - block.start] * column_factor(i % width, seed, exponents[i % width]) for i in block]
        bits >>= length
    return out


def _qsgd(body: bytes, n: int, levels: int, bucket: int) -> list[float]:
    bits, units = 1 + math.ceil(math.log2(levels + 1)), math.ceil(n / bucket)
    bit_string = int.from_bytes(body[4 * units :], "little")
    assert len(body) == 4 * units + math.ceil(n * bits / 8) and bit_string >> (n * bits) == 0
    out = []
    for i in range(n):
        code = bit_string >> (i * bits) & (1 << bits) - 1
        unit = _read_float(body[i // bucket * 4 : i // bucket * 4 + 4])
        out.append(_multiply(code - levels, unit))
    return out


def _int8(body: bytes, n: int, block: int) -> list[float]:
    scales = 4 * math.ceil(n / block)
    codes = struct.unpack(f"<{n}b", body[scales:])
    return [_multiply(q, _read_float(body[i // block * 4 : i // block * 4 + 4])) for i, q in enumerate(codes)]


def _halves(body: bytes, n: int) -> list[float]:
    scales = 4 * math.ceil(n / 2048)
    halves = struct.unpack(f"<{n}e", body[scales:])
    return [_multiply(h, _read_float(body[i // 2048 * 4 : i // 2048 * 4 + 4])) for i, h in enumerate(halves)]


def _sparse(body: bytes, n: int, flags: int, k: int) -> list[float]:
    size = 4 * math.ceil(k / 2048) + 2 * k if flags & 4 else 4 * k
    index, values = body[: len(body) - size], body[len(body) - size :]
    out = [0.0] * n
    indices = {0: _pairs, 1: _bitmap, 2: _varints}[flags % 4](index)
    assert len(indices) == k
    for i, value in zip(indices, _halves(values, k) if flags & 4 else struct.unpack(f"<{k}f", values), strict=True):
        out[i] = value
    return out


def _pairs(index: bytes) -> list[int]:
    return list(struct.unpack(f"<{len(index) // 4}I", index))


def _bitmap(index: bytes) -> list[int]:
    return [i for i in range(8 * len(index)) if index[i // 8] >> (i % 8) & 1]


def _varints(index: bytes) -> list[int]:
    gaps, number, shift = [], 0, 0
    for byte in index:
        number, shift = number | (byte & 127) << shift, shift + 7
        if byte < 128:
            gaps.append(number + 1)
            number = shift = 0
    return [total - 1 for total in accumulate(gaps)]


def _threshold(body: bytes, n: int, flags: int, t: float) -> list[float]:
    if flags:
        return [(0.0, t, -t)[body[i // 4] >> (2 * (i % 4)) & 3] for i in range(n)]
    out = [0.0] * n
    for signed in struct.unpack(f"<{len(body) // 4}i", body):
        out[abs(signed) - 1] = t if signed > 0 else -t
    return out


def _product(body: bytes, n: int, flags: int, rows: int) -> list[float]:
    values = struct.unpack(f"<{len(body) // 4}f", body)
    if not flags:
        return list(values)
    rank, columns, out = flags // 256, n // rows, []
    p, q = values[: rows * rank], values[rows * rank :]
    for i in range(n):
        row, column = i // columns * rank, i % columns * rank
        total = Single(p[row]) * Single(q[column])
        for j in range(1, rank):
            total += Single(p[row + j]) * Single(q[column + j])
        out.append(float(total))
    return out
