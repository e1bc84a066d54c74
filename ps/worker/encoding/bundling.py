"""Coalescing of separately pushed gradients for a bundle (small parameters sharing a slice) into one push."""

from __future__ import annotations

from typing import NamedTuple

import numpy as np

from ps.buffers import Buffer
from ps.compression.partial_bundles import element_indices
from ps.keyspace import Slice
from ps.types import Float, Int64
from ps.worker.core.actions import PushHandle


class PartialGradient(NamedTuple):
    """A gradient for a subset of the parameters in a bundle."""

    members: Int64
    indices: Int64  # indices of the members' elements within the slice
    values: Buffer  # gradient values at those indices
    weights: Float  # one per member


class PendingBundle:
    """A buffer that holds gradients for part of a bundle until the rest is pushed. `handle` is set once it is sent."""

    def __init__(self, item: Slice, buffer: Buffer) -> None:
        self.item, self.buffer = item, buffer
        self.weight_M = np.zeros(len(item.pieces))  # 0 for members that have not been pushed
        self.handle: PushHandle | None = None

    def can_merge(self, members: Int64 | None) -> bool:
        """Return whether a push of these members (None for all) does not overlap the buffered ones."""
        return members is not None and not self.weight_M[members].any()

    def add(self, grad: PartialGradient) -> None:
        """Copy a partial gradient into the bundle and release its buffer."""
        self.weight_M[grad.members] = grad.weights
        self.buffer.array[grad.indices] = grad.values.array
        grad.values.release()

    @property
    def is_complete(self) -> bool:
        """Whether every member of the bundle has a gradient."""
        return bool(self.weight_M.all())


def select_pushed_members(item: Slice, grad: Buffer, weight_M: Float) -> Buffer | PartialGradient:
    """Return a slice's full gradient if all members have equal weight, or else only the members with nonzero weight.

    The function takes ownership of the buffer.
    """
    if (weight_M == weight_M[0]).all():
        return grad
    members = np.flatnonzero(weight_M)
    indices = element_indices(item, members)
    values = Buffer(grad.pool, grad.array[indices], lent=True)  # sizes vary, so pooling would not help
    grad.release()
    return PartialGradient(members, indices, values, weight_M[members])
