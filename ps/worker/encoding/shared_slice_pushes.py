"""Coalescing of separately pushed gradients for a bundle (small parameters sharing a slice) into one push."""

from __future__ import annotations

from typing import NamedTuple

import numpy as np

from ps.buffer_pool import Buffer
from ps.compression.partial_slice_push import element_indices
from ps.keyspace import Slice
from ps.types import Float, Int64
from ps.worker.core.actions import PushHandle


class PartialGradient(NamedTuple):
    """Gradients for some of the parameters that share a slice. `members` holds their positions in the slice."""

    members: Int64
    indices: Int64  # indices of the members' elements within the slice
    values: Buffer  # gradient values at those indices
    weights: Float  # one per member


class PendingBundle:
    """A worker's buffer of gradients for a shared slice, held until all of the slice's parameters are pushed.

    `handle` is set once the buffer is sent.
    """

    def __init__(self, item: Slice, buffer: Buffer) -> None:
        self.item, self.buffer = item, buffer
        self.weight_M = np.zeros(len(item.pieces))  # 0 for members that have not been pushed
        self.handle: PushHandle | None = None

    def can_merge(self, members: Int64 | None) -> bool:
        """Return whether none of the parameters at these positions (None for all) has a buffered gradient yet."""
        return members is not None and not self.weight_M[members].any()

    def add(self, grad: PartialGradient) -> None:
        """Copy gradients for some of the parameters sharing this slice, then release the source buffer."""
        self.weight_M[grad.members] = grad.weights
        self.buffer.array[grad.indices] = grad.values.array
        grad.values.release()

    @property
    def is_complete(self) -> bool:
        """Whether every parameter sharing this slice has a gradient."""
        return bool(self.weight_M.all())


def select_pushed_members(item: Slice, grad: Buffer, weight_M: Float) -> Buffer | PartialGradient:
    """Return a slice's full gradient if its parameters have equal push weights, or else the parts with nonzero weight.

    The function takes ownership of the buffer.
    """
    if (weight_M == weight_M[0]).all():
        return grad
    members = np.flatnonzero(weight_M)
    indices = element_indices(item, members)
    values = Buffer(grad.pool, grad.array[indices], lent=True)  # sizes vary, so pooling would not help
    grad.release()
    return PartialGradient(members, indices, values, weight_M[members])
