"""The sparse frame format of the `topk` and `dgc` codecs.

In the header, flags = index layout (+ 4 for float16 values) and option = k. The body starts with the ascending indices
in the shortest of these layouts, with ties going to the first:

- 0 (pairs): plain u32, 4k bytes.
- 1 (bitmap): ceil(n / 8) bytes.
- 2 (varint): the gaps between indices in LEB128.

The values follow, as 4k bytes of float32 or as an `fp16` frame body of 4 * ceil(k / 2048) + 2k bytes.
"""

from __future__ import annotations

from typing import Literal

import numpy as np

from ps import kernels
from ps.compression.base import Codec
from ps.compression.fp16 import check_halves
from ps.compression.frame import HEADER_BYTES, check_finite, check_prefix, expect, put_header, read_header, refuse
from ps.types import Array, Float32, UInt8

ValueFormat = Literal["fp32", "fp16"]
PAIRS, BITMAP, VARINT = 0, 1, 2
FP16_FLAG = 4  # header flag: the values are float16
_BLOCK = kernels.HALF_BLOCK


def value_bytes(k: int, halves: bool) -> int:
    """Return the encoded size of k values in bytes, as scaled float16 if `halves` is set and otherwise as float32."""
    return 4 * -(-k // _BLOCK) + 2 * k if halves else 4 * k


def frame_bytes_max(n: int, k: int, halves: bool) -> int:
    """Return the maximum size of a frame with k of n elements. The varint layout can only make it smaller."""
    return HEADER_BYTES + min(4 * k, -(-n // 8)) + value_bytes(k, halves)


def encode_largest(codec: Codec, value_N: Float32, k: int, halves: bool, frame: UInt8) -> tuple[int, Array, Float32]:
    """Encode the k elements of largest magnitude, and return (frame length, indices, values as they will decode)."""
    index_K, value_K = np.empty(k, np.uint32), np.empty(k, np.float32)
    kernels.largest(value_N, index_K)
    kernels.gather(value_N, index_K, value_K)
    layout, size = min(enumerate(_index_bytes(index_K, value_N.size)), key=lambda item: item[1])
    body = put_header(codec, frame, value_N.size, layout + FP16_FLAG * halves, k)
    if layout == PAIRS:
        body[:size].view(np.uint32)[:] = index_K
    elif layout == BITMAP:
        kernels.bitmap_encode(index_K, value_N.size, body[:size])
    else:
        kernels.varint_encode(index_K, body[:size])
    length = size + value_bytes(k, halves)
    if halves:
        kernels.half_encode(value_K, None, _BLOCK, body[size:length])
        value_K.fill(0)
        kernels.half_decode_add(body[size:length], _BLOCK, value_K, 1.0)
    else:
        body[size:length].view(np.float32)[:] = value_K
    return HEADER_BYTES + length, index_K, value_K


def check_sparse(codec: Codec, frame: UInt8, n: int, k_min: int, k_max: int, halves: bool) -> None:
    """Raise FrameError unless `frame` is a valid sparse frame with `k_min` to `k_max` of n elements."""
    flags, k = check_prefix(codec, frame, n)
    layout = flags - FP16_FLAG * halves
    if layout not in (PAIRS, BITMAP, VARINT):
        refuse(codec, "flags", f"{FP16_FLAG * halves} to {FP16_FLAG * halves + VARINT}", flags)
    if not k_min <= k <= k_max:
        refuse(codec, "k", k_min if k_min == k_max else f"{k_min} to {k_max}", k)
    values = value_bytes(k, halves)
    index = frame[HEADER_BYTES : max(HEADER_BYTES, frame.size - values)]
    if layout == VARINT:  # the index length is implied by the frame length
        if frame.size < HEADER_BYTES + values:
            refuse(codec, "length", f"at least {HEADER_BYTES + values}", frame.size)
        if fault := kernels.varint_fault(index, k, n):
            refuse(codec, "indices", f"{k} varints, below {n}", fault)
    else:
        expect(codec, "length", HEADER_BYTES + (4 * k if layout == PAIRS else -(-n // 8)) + values, frame.size)
        _check_pairs(codec, index.view(np.uint32), n) if layout == PAIRS else _check_bitmap(codec, index, n, k)
    body = frame[frame.size - values :]
    check_halves(codec, body, k) if halves else check_finite(codec, "values", body.view(np.float32))


def add_sparse(frame: UInt8, out_N: Float32, weight: float) -> Array:
    """Decode a sparse frame, add float32(weight) * value to `out_N` at its indices, and return the indices."""
    flags, k, _ = read_header(frame)
    values_offset, index_K = frame.size - value_bytes(k, bool(flags & FP16_FLAG)), np.empty(k, np.uint32)
    index, body, layout = frame[HEADER_BYTES:values_offset], frame[values_offset:], flags & 3
    if layout == PAIRS:
        index_K[:] = index.view(np.uint32)
    elif layout == BITMAP:
        kernels.bitmap_decode(index, index_K)
    else:
        kernels.varint_decode(index, index_K)
    if flags & FP16_FLAG:
        value_K = np.zeros(k, np.float32)
        kernels.half_decode_add(body, _BLOCK, value_K, 1.0)
    else:
        value_K = body.view(np.float32)
    kernels.scatter_add(index_K, value_K, out_N, weight)
    return index_K


def _index_bytes(index_K: Array, n: int) -> tuple[int, int, int]:
    return 4 * index_K.size, -(-n // 8), kernels.varint_bytes(index_K)


def _check_pairs(codec: Codec, index_K: Array, n: int) -> None:
    if not (index_K[1:] > index_K[:-1]).all():
        refuse(codec, "indices", "strictly ascending", "a repeated or decreasing index")
    if index_K.size and index_K[-1] >= n:
        refuse(codec, "indices", f"below {n}", index_K[-1])


def _check_bitmap(codec: Codec, bitmap: UInt8, n: int, k: int) -> None:
    if n % 8 and bitmap[-1] >> (n % 8):
        refuse(codec, "bitmap", f"bits for {n} elements", "nonzero padding bits")
    expect(codec, "bitmap", k, kernels.bitmap_count(bitmap))
