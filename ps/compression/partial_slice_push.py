"""Partial pushes to a bundle, which is a slice shared by several small parameters, its members.

A push may include any subset of the members, identified by `positions`: ascending indices into `Slice.pieces`. The
frame holds their values in order, then their weights, both in the slice's master dtype, and then a presence bitmap over
all members, most significant bit first.

Shape suffixes: `_M` members, `_K` pushed members, `_C` contributions, `_P` distinct weight patterns, `_N` elements.
"""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Iterable, Sequence
from typing import NoReturn

import numpy as np

from ps import kernels
from ps.errors import FrameError
from ps.keyspace import Keyspace, Slice
from ps.types import Float, Int64, UInt8


def find_partial(keyspace: Keyspace, names: Iterable[str]) -> dict[int, Int64]:
    """Find the shared slices that `names` covers only partly; return slice id -> positions of the named parameters."""
    names = list(names)
    counts = Counter(keyspace.slices_of[name].start for name in names)
    partial_ids = {slice_id for slice_id, count in counts.items() if count < len(keyspace.slices[slice_id].pieces)}
    if not partial_ids:
        return {}
    members: dict[int, list[int]] = {slice_id: [] for slice_id in partial_ids}
    for name in names:
        if (slice_id := keyspace.slices_of[name].start) in partial_ids:
            members[slice_id].append(keyspace.index_of[name])
    parameter_M = {i: np.array([piece.parameter for piece in keyspace.slices[i].pieces]) for i in partial_ids}
    return {i: np.searchsorted(parameter_M[i], np.sort(members[i])) for i in partial_ids}


def element_indices(item: Slice, positions: Int64) -> Int64:
    """Return the element indices, in order, of the parameters at positions `members` in a shared slice."""
    pieces = [item.pieces[position] for position in positions.tolist()]
    offset_K, size_K = np.array([(piece.offset, piece.stop) for piece in pieces], np.int64).reshape(-1, 2).T
    last_K = np.cumsum(size_K)
    element_N: Int64 = np.arange(int(size_K.sum())) + np.repeat(offset_K - last_K + size_K, size_K)
    return element_N


# ---- frames -------------------------------------------------------------------------------------------------------


def encode(item: Slice, positions: Int64, values: Float, weights: Float) -> UInt8:
    """Encode values for some of the parameters sharing a slice, each with its weight (its number of examples)."""
    bits_M = np.zeros(len(item.pieces), np.bool_)
    bits_M[positions] = True
    return np.concatenate((values.view(np.uint8), weights.astype(item.dtype).view(np.uint8), np.packbits(bits_M)))


def decode(item: Slice, frame: UInt8) -> tuple[Int64, Float, Float]:
    """Return the parameter positions, values and weights of a frame that has passed `check`."""
    bitmap_bytes = -(-len(item.pieces) // 8)
    positions = np.flatnonzero(np.unpackbits(frame[-bitmap_bytes:], count=len(item.pieces)))
    numbers = frame[:-bitmap_bytes].view(item.dtype)
    size = len(numbers) - len(positions)
    return positions, numbers[:size], numbers[size:]


def check(item: Slice, frame: UInt8) -> None:
    """Raise FrameError unless `frame` is a valid push for some of the parameters sharing this slice."""
    members = len(item.pieces)
    if members < 2:
        _reject("members", "a slice of several parameters", members)
    if frame.nbytes < (bitmap_bytes := -(-members // 8)):
        _reject("length", f"at least {bitmap_bytes}", frame.nbytes)
    present = np.unpackbits(frame[-bitmap_bytes:])
    if present[members:].any():
        _reject("members", f"bits for only {members} members", "nonzero padding")
    numbers = sum(item.pieces[position].stop + 1 for position in np.flatnonzero(present).tolist())
    if frame.nbytes != (expected := numbers * np.dtype(item.dtype).itemsize + bitmap_bytes):
        _reject("length", expected, frame.nbytes)
    _, values, weights = decode(item, frame)
    if not kernels.all_finite(values):
        _reject("values", "finite numbers", "NaN or Inf")
    if not ((weights > 0) & np.isfinite(weights)).all():
        _reject("weights", "finite numbers > 0", "a zero, negative or non-finite weight")


def _reject(field: str, expected: object, got: object) -> NoReturn:
    raise FrameError(f"partial bundle frame: {field}: expected {expected}, got {got}")


# ---- aggregation ----


def mean(item: Slice, weight_CM: Float, grads: Sequence[Float], adds: bool, out_N: Float) -> Int64 | None:
    """Compute each parameter's weighted mean gradient over the pushes that include it.

    The result is bitwise what the member would get in a slice of its own, or zero if no push includes it.

    Args:
        item: The bundle.
        weight_CM: Weight of each member in each push; 0 if the push omits the member.
        grads: One slice-sized gradient per push, in summation order. Elements of omitted members are ignored.
        adds: Compute the weighted sum instead of the mean.
        out_N: Receives the result.

    Returns:
        The positions of the members that any push includes, or None if all are included.
    """
    patterns_CP, pattern_M = np.unique(weight_CM, axis=1, return_inverse=True)
    for number, weight_C in enumerate(patterns_CP.T):
        indices = element_indices(item, np.flatnonzero(pattern_M.reshape(-1) == number))
        rows = np.flatnonzero(weight_C).tolist()
        if not rows:
            out_N[indices] = 0
            continue
        total = 1.0 if adds else math.fsum(weight_C)
        combined = np.empty(len(indices), item.dtype)
        kernels.weighted_sum([grads[row][indices] for row in rows], weight_C[rows].tolist(), total, combined)
        out_N[indices] = combined
    present_M = weight_CM.any(axis=0)
    return None if present_M.all() else np.flatnonzero(present_M)
