"""Local accumulation of a slice's gradients between exchanges with the servers."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

import numpy as np

from ps import kernels
from ps.compression.partial_slice_push import element_indices
from ps.keyspace import Slice
from ps.types import Float, Int64


class GradientAccumulator:
    """The weighted gradient sum of one slice, and the total weight of each of the M parameters that share it.

    Weights are averaged over the clocks in which a parameter was pushed, so pushing parameters together or separately
    gives the same result.
    """

    def __init__(self, item: Slice) -> None:
        self._slice, members = item, len(item.pieces)
        self.total_N: Float | None = None  # None when deltas are sent, because the cache holds the updates
        self._weight_M, self._error_M = np.zeros(members), np.zeros(members)  # compensated sum and its rounding error
        self._clocks_M = np.zeros(members, np.int64)
        self._last_M = np.full(members, -1)  # clock of the last push

    def add_weight(self, clock: int, weight: float, members: Int64 | None) -> None:
        """Record the weight of a push in `clock` for the slice's parameters at positions `members` (None for all)."""
        selection = slice(None) if members is None else members
        before_M = self._weight_M[selection]
        after_M = before_M + weight
        self._error_M[selection] += np.where(
            before_M >= weight, before_M - after_M + weight, weight - after_M + before_M
        )
        self._weight_M[selection] = after_M
        self._clocks_M[selection] += self._last_M[selection] != clock
        self._last_M[selection] = clock

    def add(self, scaled: Float, indices: Int64 | None) -> None:
        """Add an already weighted gradient to the given elements, or to the whole slice if None."""
        if self.total_N is None:
            self.total_N = np.zeros(self._slice.size, scaled.dtype)
        self.total_N[slice(None) if indices is None else indices] += scaled

    @property
    def weight_M(self) -> Float:
        """The mean weight per clock of each parameter in the slice, or 0 if it was not pushed.

        It is exact when all weights are equal.
        """
        weight_M: Float = (self._weight_M + self._error_M) / np.maximum(self._clocks_M, 1)
        return weight_M

    def state(self) -> dict[str, Any]:
        """Return a copy of the weights for a checkpoint. Gradient sums are always sent before one is taken."""
        counts = {"sum": self._weight_M, "error": self._error_M, "clocks": self._clocks_M, "last": self._last_M}
        return {"weight": float(self.weight_M.max())} | {name: array.tolist() for name, array in counts.items()}

    def load_state(self, state: Mapping[str, Any]) -> None:
        """Restore the result of `state`."""
        self._weight_M[:], self._error_M[:] = state["sum"], state["error"]
        self._clocks_M[:], self._last_M[:] = state["clocks"], state["last"]

    def mean(self, out_N: Float) -> None:
        """Write each parameter's gradient sum divided by its mean weight to `out_N`, or zeros if it was not pushed."""
        assert self.total_N is not None
        weight_M = self.weight_M
        kernels.divide(self.total_N, weight_M.max(), out_N)
        for weight in np.unique(weight_M[(weight_M > 0) & (weight_M < weight_M.max())]).tolist():
            indices = element_indices(self._slice, np.flatnonzero(weight_M == weight))
            out_N[indices] = self.total_N[indices] / out_N.dtype.type(weight)
