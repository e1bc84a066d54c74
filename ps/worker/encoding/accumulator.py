"""What a worker has pushed in a round and not sent yet, of one slice."""

from __future__ import annotations

import numpy as np

from ps import kernels
from ps.compression.bundles import elements
from ps.keyspace import Slice
from ps.types import Float, Int64


class Sum:
    """Weights by member of the slice, and where gradients travel the sum of weight * gradient. M: its pieces.

    A gradient counts per clock in which it was pushed: whether parameters come together or one by one changes nothing.
    """

    def __init__(self, item: Slice) -> None:
        self._item, members = item, len(item.pieces)
        self.total_N: Float | None = None  # None: the replica has it
        self._weight_M, self._lost_M = np.zeros(members), np.zeros(members)  # a sum, and what its roundings have lost
        self._clocks_M = np.zeros(members, np.int64)
        self._last_M = np.full(members, -1)  # clock of the last push

    def count(self, clock: int, weight: float, places: Int64 | None) -> None:
        """A push of these members, None: of all, in this clock."""
        which = slice(None) if places is None else places
        before_M = self._weight_M[which]
        after_M = before_M + weight
        self._lost_M[which] += np.where(before_M >= weight, before_M - after_M + weight, weight - after_M + before_M)
        self._weight_M[which] = after_M
        self._clocks_M[which] += self._last_M[which] != clock
        self._last_M[which] = clock

    def add(self, scaled: Float, part: Int64 | None) -> None:
        """Adds weight * gradient to these elements, None: to all."""
        if self.total_N is None:
            self.total_N = np.zeros(self._item.size, scaled.dtype)
        self.total_N[slice(None) if part is None else part] += scaled

    @property
    def weight_M(self) -> Float:
        """Of a clock, on average: of equal ones exactly that. 0 for members that were not pushed."""
        weight_M: Float = (self._weight_M + self._lost_M) / np.maximum(self._clocks_M, 1)
        return weight_M

    def mean(self, out_N: Float) -> None:
        """out = sum / the mean weight of a clock, of each member its own; finite where nothing came."""
        assert self.total_N is not None
        weight_M = self.weight_M
        kernels.divide(self.total_N, weight_M.max(), out_N)
        for weight in np.unique(weight_M[(weight_M > 0) & (weight_M < weight_M.max())]).tolist():
            part = elements(self._item, np.flatnonzero(weight_M == weight))
            out_N[part] = self.total_N[part] / out_N.dtype.type(weight)
