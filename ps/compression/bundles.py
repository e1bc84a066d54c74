"""Some members of a bundle: small parameters share a slice, and a push may bring any of them.

What came is named by *places*, ascending indices into `Slice.pieces`. Only that travels: the values, in order, and
the weight of each member, in the slice's master dtype, then one bit per member of the whole bundle, the first one in
the highest bit of the first byte.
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


def incomplete(keyspace: Keyspace, names: Iterable[str]) -> dict[int, Int64]:
    """The bundles of which these names are some members and not all: slice id -> places."""
    names = list(names)
    named = Counter(keyspace.slices_of[name].start for name in names)
    some = {slice_id for slice_id, count in named.items() if count < len(keyspace.slices[slice_id].pieces)}
    if not some:
        return {}
    members: dict[int, list[int]] = {slice_id: [] for slice_id in some}
    for name in names:
        if (slice_id := keyspace.slices_of[name].start) in some:
            members[slice_id].append(keyspace.index_of[name])
    parameter_M = {i: np.array([piece.parameter for piece in keyspace.slices[i].pieces]) for i in some}
    return {i: np.searchsorted(parameter_M[i], np.sort(members[i])) for i in some}


def elements(item: Slice, places: Int64) -> Int64:
    """Where in the slice the elements of these members are, in order."""
    pieces = [item.pieces[place] for place in places.tolist()]
    offset_K, size_K = np.array([(piece.offset, piece.stop) for piece in pieces], np.int64).reshape(-1, 2).T
    last_K = np.cumsum(size_K)
    element_N: Int64 = np.arange(int(size_K.sum())) + np.repeat(offset_K - last_K + size_K, size_K)
    return element_N


# ---- frames -------------------------------------------------------------------------------------------------------


def encode(item: Slice, places: Int64, values: Float, weights: Float) -> UInt8:
    """The frame of the values of these members. weights: examples behind each."""
    bits_M = np.zeros(len(item.pieces), np.bool_)
    bits_M[places] = True
    return np.concatenate((values.view(np.uint8), weights.astype(item.dtype).view(np.uint8), np.packbits(bits_M)))


def decode(item: Slice, frame: UInt8) -> tuple[Int64, Float, Float]:
    """Places, values and weights of a frame that has passed `check`."""
    bits = -(-len(item.pieces) // 8)
    places = np.flatnonzero(np.unpackbits(frame[-bits:], count=len(item.pieces)))
    numbers = frame[:-bits].view(item.dtype)
    size = len(numbers) - len(places)
    return places, numbers[:size], numbers[size:]


def check(item: Slice, frame: UInt8) -> None:
    """Raises: FrameError unless `decode` can take this frame of the slice."""
    members = len(item.pieces)
    if members < 2:
        _refuse("members", "a slice of several parameters", members)
    if frame.nbytes < (bits := -(-members // 8)):
        _refuse("length", f"at least {bits}", frame.nbytes)
    came = np.unpackbits(frame[-bits:])
    if came[members:].any():
        _refuse("members", f"bits of the first {members} alone", "others, too")
    numbers = sum(item.pieces[place].stop + 1 for place in np.flatnonzero(came).tolist())
    if frame.nbytes != (expected := numbers * np.dtype(item.dtype).itemsize + bits):
        _refuse("length", expected, frame.nbytes)
    _, values, weights = decode(item, frame)
    if not kernels.all_finite(values):
        _refuse("values", "finite numbers", "NaN or Inf")
    if not ((weights > 0) & np.isfinite(weights)).all():
        _refuse("weights", "finite numbers > 0", "others, too")


def _refuse(field: str, expected: object, got: object) -> NoReturn:
    raise FrameError(f"some of a bundle: {field}: expected {expected}, got {got}")


# ---- one gradient of several ----------------------------------------------------------------------------------------


def mean(item: Slice, weight_CM: Float, grads: Sequence[Float], adds: bool, out_N: Float) -> Int64 | None:
    """For each member (sum in the given order of weight * g) / sum of weights, over those that brought it: bit for bit
    what it would be in a slice of its own. The sum alone where it `adds`. Zero where nobody brought anything.

    weight_CM: of each gradient and member, 0: it did not come. grads: as long as the slice, arbitrary where nothing
    came. Returns the members that came at all; None: all of them.
    """
    alike_CP, which_M = np.unique(weight_CM, axis=1, return_inverse=True)
    for number, weight_C in enumerate(alike_CP.T):
        part = elements(item, np.flatnonzero(which_M.reshape(-1) == number))
        rows = np.flatnonzero(weight_C).tolist()
        if not rows:
            out_N[part] = 0
            continue
        total = 1.0 if adds else math.fsum(weight_C)
        combined = np.empty(len(part), item.dtype)
        kernels.weighted_sum([grads[row][part] for row in rows], weight_C[rows].tolist(), total, combined)
        out_N[part] = combined
    came_M = weight_CM.any(axis=0)
    return None if came_M.all() else np.flatnonzero(came_M)
