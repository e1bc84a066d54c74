"""Sparsification kernels of the `topk` and `dgc` codecs. See `ps.kernels.quantization_groups` for the shape suffixes.

`index_K` is uint32 and strictly ascending. It is encoded as plain u32, as a bitmap (element i is bit i mod 8 of byte i
div 8), or as LEB128 varints of index_0 followed by the gaps index_j - index_(j-1) - 1.
"""

from __future__ import annotations

import itertools
from collections.abc import Iterator

import numpy as np

from ps.kernels.quantization_groups import TILE_ELEMENTS, UInt32
from ps.types import Array, Float32, UInt8

VARINT_BYTES_MAX = 5  # enough for any gap below 2^32
_MAGNITUDE = np.uint32(0x7FFFFFFF)  # clears the sign; the remaining bits sort like the finite magnitudes
_POPCOUNT = np.unpackbits(np.arange(256, dtype=np.uint8)[:, None], axis=1).sum(axis=1, dtype=np.uint8)


@np.errstate(all="ignore")
def accumulate(grad_N: Float32, residual_N: Float32) -> None:
    """Add the gradient to the residual in place."""
    np.add(grad_N, residual_N, out=residual_N)


@np.errstate(all="ignore")
def momentum_accumulate(grad_N: Float32, velocity_N: Float32, residual_N: Float32, momentum: float) -> None:
    """Compute velocity = momentum * velocity + grad, then residual += velocity, in place."""
    factor = np.float32(momentum)
    for start in range(0, grad_N.size, TILE_ELEMENTS):
        span = slice(start, start + TILE_ELEMENTS)
        velocity_N[span] *= factor
        velocity_N[span] += grad_N[span]
        residual_N[span] += velocity_N[span]


def largest(value_N: Float32, index_K: UInt32) -> None:
    """Fill `index_K` with the indices of the k largest magnitudes, in ascending order. Lower indices win ties.

    Requires 0 <= k <= n < 2^32, and allocates a temporary copy of the n magnitudes.
    """
    k = index_K.size
    if k == 0:
        return
    bits_N = value_N.view(np.uint32) & _MAGNITUDE
    cutoff = np.partition(bits_N, bits_N.size - k)[bits_N.size - k]
    above, equal = np.flatnonzero(bits_N > cutoff), np.flatnonzero(bits_N == cutoff)
    index_K[:] = np.sort(np.concatenate([above, equal[: k - above.size]]), kind="stable")


def gather(value_N: Float32, index_K: UInt32, value_K: Float32) -> None:
    """Copy the elements of `value_N` at the given indices to `value_K`."""
    np.take(value_N, index_K, out=value_K)


def clear(index_K: UInt32, out_N: Float32) -> None:
    """Zero the elements of `out_N` at the given indices."""
    out_N[index_K] = 0


@np.errstate(all="ignore")
def scatter_add(index_K: UInt32, value_K: Float32, out_N: Float32, weight: float) -> None:
    """Compute out[index] += float32(weight) * value. The indices must be unique."""
    out_N[index_K] += np.float32(weight) * value_K


def bitmap_encode(index_K: UInt32, n: int, out: UInt8) -> None:
    """Encode indices below n as a bitmap of ceil(n / 8) bytes."""
    for start, stop, inside in _index_tiles(index_K, n):
        mask = np.zeros(stop - start, np.bool_)
        mask[index_K[inside] - np.uint32(start)] = True
        out[start // 8 : -(-stop // 8)] = np.packbits(mask, bitorder="little")


def bitmap_decode(bitmap: UInt8, index_K: UInt32) -> None:
    """Write the positions of the set bits to `index_K`, which must have one element per set bit."""
    done, step = 0, TILE_ELEMENTS // 8
    for start in range(0, bitmap.size, step):
        positions = np.flatnonzero(np.unpackbits(bitmap[start : start + step], bitorder="little"))
        index_K[done : done + positions.size] = positions + start * 8
        done += positions.size


def bitmap_count(bitmap: UInt8) -> int:
    """Return the number of set bits in a bitmap."""
    step = TILE_ELEMENTS
    return sum(int(_POPCOUNT[bitmap[i : i + step]].sum(dtype=np.int64)) for i in range(0, bitmap.size, step))


def varint_bytes(index_K: UInt32) -> int:
    """Return the number of bytes that `varint_encode` writes for these indices."""
    return int(_lengths(_gaps(index_K)).sum(dtype=np.int64))


def varint_encode(index_K: UInt32, out: UInt8) -> None:
    """Encode the gaps between indices as varints into `out`, which must have `varint_bytes(index_K)` bytes."""
    gap_K = _gaps(index_K)
    length_K = _lengths(gap_K)
    start_K = np.cumsum(length_K, dtype=np.int64) - length_K
    for j in range(VARINT_BYTES_MAX):
        has_K = length_K > j
        more_K = (length_K[has_K] > j + 1).astype(np.uint8) << np.uint8(7)
        out[start_K[has_K] + j] = (gap_K[has_K] >> np.uint32(7 * j) & np.uint32(0x7F)).astype(np.uint8) | more_K


def varint_fault(code: UInt8, k: int, n: int) -> str:
    """Describe why `code` is not a valid encoding of k indices below n, or return "" if it is valid.

    Memory use depends only on the length of `code`, not on k or n.
    """
    end_K = np.flatnonzero(code < 0x80)
    if end_K.size != k or (code.size and code[-1] >= 0x80):
        return f"{end_K.size} varints" if end_K.size != k else "an unterminated varint"
    length_K = np.diff(end_K, prepend=-1)
    if k and (int(length_K.max()) > VARINT_BYTES_MAX or bool(((code[end_K] == 0) & (length_K > 1)).any())):
        return "an overlong varint"
    last = int(_from_varints(code, end_K, length_K)[-1]) if k else -1
    return "" if last < n else f"index {last}"


def varint_decode(code: UInt8, index_K: UInt32) -> None:
    """Decode the output of `varint_encode` into `index_K`."""
    end_K = np.flatnonzero(code < 0x80)
    index_K[:] = _from_varints(code, end_K, np.diff(end_K, prepend=-1))


def _from_varints(code: UInt8, end_K: Array, length_K: Array) -> Array:
    start_K = end_K - length_K + 1
    gap_K = np.zeros(end_K.size, np.uint64)
    for j in range(VARINT_BYTES_MAX):
        has_K = length_K > j
        gap_K[has_K] |= (code[start_K[has_K] + j] & np.uint8(0x7F)).astype(np.uint64) << np.uint64(7 * j)
    return np.cumsum(gap_K + np.uint64(1)) - np.uint64(1)


def _gaps(index_K: UInt32) -> UInt32:
    gap_K = index_K.copy()
    gap_K[1:] -= index_K[:-1] + np.uint32(1)
    return gap_K


def _lengths(gap_K: UInt32) -> UInt8:
    length_K = np.ones(gap_K.size, np.uint8)
    for j in range(1, VARINT_BYTES_MAX):
        length_K += gap_K >= np.uint32(1 << 7 * j)
    return length_K


def _index_tiles(index_K: UInt32, n: int) -> Iterator[tuple[int, int, slice]]:
    """Yield (start, stop, the range of `index_K` within those bounds) for each tile of n elements."""
    edges = np.arange(0, n, TILE_ELEMENTS, dtype=np.uint64).astype(np.uint32)
    first = np.searchsorted(index_K, edges).tolist()
    for i, (low, high) in enumerate(itertools.pairwise([*first, index_K.size])):
        yield i * TILE_ELEMENTS, min((i + 1) * TILE_ELEMENTS, n), slice(low, high)
