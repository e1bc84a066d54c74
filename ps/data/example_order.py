"""Mapping positions to example indices, and recognizing a dataset that has changed."""

from __future__ import annotations

import zlib
from collections.abc import Callable, Iterable

import numpy as np

from ps.data.row_indexing import RowGetter
from ps.intervals import Span
from ps.types import Array

FINGERPRINT_ROWS = 8


class EpochOrders:
    """The shuffled order of each epoch. The two most recently used are kept in memory.

    Args:
        shuffle: Returns an epoch's permutation of the examples.
    """

    def __init__(self, examples: int, shuffle: Callable[[int], Array]) -> None:
        self._examples, self._shuffle = examples, shuffle
        self._orders: dict[int, Array] = {}

    def order(self, epoch: int) -> Array:
        """Return an epoch's permutation."""
        if epoch not in self._orders:
            self._orders = {**dict(list(self._orders.items())[-1:]), epoch: self._shuffle(epoch)}
        return self._orders[epoch]

    def indices(self, spans: Iterable[Span]) -> Array:
        """Return the examples at some positions."""
        parts = []
        for start, stop in spans:
            while start < stop:
                epoch, offset = divmod(start, self._examples)
                parts.append(self.order(epoch)[offset : offset + stop - start])
                start += len(parts[-1])
        return parts[0] if len(parts) == 1 else np.concatenate([np.empty(0, np.int64), *parts])


def shuffled(examples: int, seed: int, epoch: int) -> Array:
    """Return the permutation that `ps.data` uses for an epoch."""
    return np.random.default_rng([seed, epoch]).permutation(examples)


def fingerprint(rows: Iterable[RowGetter], examples: int) -> int:
    """Return a checksum of a few evenly spaced rows of the numeric arrays, or 0 if there are none."""
    indices, checksum = np.unique(np.linspace(0, examples - 1, FINGERPRINT_ROWS).astype(np.int64)), 0
    for take in rows:
        try:
            sample = np.asarray(take(indices))
        except (TypeError, ValueError, RuntimeError):  # such as a tensor on a GPU
            continue
        if sample.dtype.kind in "biufSU":
            checksum = zlib.crc32(sample.tobytes(), checksum)
    return checksum
