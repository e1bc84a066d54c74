"""Small parameters that share a slice: what comes of them one by one leaves together, once in a clock."""

from __future__ import annotations

from typing import NamedTuple

import numpy as np

from ps.buffers import Buffer
from ps.compression.bundles import elements
from ps.keyspace import Slice
from ps.types import Float, Int64
from ps.worker.core.actions import Left


class Some(NamedTuple):
    """The gradient of some members of a bundle."""

    places: Int64
    part: Int64  # their elements in the slice
    values: Buffer  # of these elements, in order
    weights: Float  # of these members


class Held:
    """Gradients of some members of one bundle, which wait for the others. left: the push that they have left with."""

    def __init__(self, item: Slice, buffer: Buffer) -> None:
        self.item, self.buffer = item, buffer
        self.weight_M = np.zeros(len(item.pieces))  # 0: has not come
        self.left: Left | None = None

    def takes(self, places: Int64 | None) -> bool:
        """A push of these members (None: all) can leave together with what is here."""
        return places is not None and not self.weight_M[places].any()

    def add(self, grad: Some) -> None:
        """Takes over one more push."""
        self.weight_M[grad.places] = grad.weights
        self.buffer.array[grad.part] = grad.values.array
        grad.values.release()

    @property
    def is_whole(self) -> bool:
        """All members have come."""
        return bool(self.weight_M.all())


def travelling(item: Slice, whole: Buffer, weight_M: Float) -> Buffer | Some:
    """What travels of a gradient that is as long as the slice, whose buffer it takes over, given the weight of each
    member: all of it where they are equal, else those that have one."""
    if (weight_M == weight_M[0]).all():
        return whole
    places = np.flatnonzero(weight_M)
    part = elements(item, places)
    values = Buffer(whole.pool, whole.array[part], lent=True)  # of all lengths: nothing for a pool
    whole.release()
    return Some(places, part, values, weight_M[places])
