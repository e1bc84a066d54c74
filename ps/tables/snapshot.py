"""Copy-on-write snapshots of a table bucket, read incrementally by another thread while commits continue."""

from __future__ import annotations

from collections.abc import Sequence
from threading import RLock

import numpy as np

from ps.kernels.embedding_rows import NONE, WAITING, RowStore, UInt64
from ps.tables.eviction import Evictor, IndexEntries, entries, key_subrange
from ps.types import Array

COPY_BATCH_ROWS = 16 << 10  # rows copied per lock acquisition; a commit may wait this long


def array_name(array: int) -> str:
    """Return the stored name of a bucket's array: index 0 is the weights, and the rest are optimizer state."""
    return f"state/{array - 1}" if array else "values"


def array_specs(rows: RowStore, widths: Sequence[int]) -> dict[str, tuple[str, tuple[int, ...]]]:
    """Return the dtype and shape of each array in a bucket snapshot, including keys that await admission."""
    count, waiting = len(rows), rows.waiting
    specs: dict[str, tuple[str, tuple[int, ...]]] = {"keys": ("uint64", (count,)), "stamps": ("uint32", (count,))}
    for array, width in enumerate(widths):
        specs[array_name(array)] = "float32", (count, width)
    if waiting:
        specs["waiting/keys"] = "uint64", (waiting,)
        specs |= {f"waiting/{name}": ("uint32", (waiting,)) for name in ("counts", "stamps")}
    return specs


class BucketSnapshot:
    """A point-in-time snapshot of a table bucket.

    The bucket reports each row before changing it, and the snapshot saves the row unless it has already been copied.
    """

    def __init__(
        self, rows: RowStore, widths: Sequence[int], keys: tuple[int, int], evictor: Evictor, lock: RLock
    ) -> None:
        """Start a snapshot of the inclusive key range `keys`. Writers to the bucket must hold `lock`."""
        self.shapes = array_specs(rows, widths)
        self._rows, self._widths, self._keys, self._evictor, self._lock = rows, widths, keys, evictor, lock
        self._start_commit = evictor.commit_count
        self._copied = keys[0]  # keys below this have been copied
        self._blocks: list[dict[str, Array]] = []
        self.is_finished = False

    def before_change(self, key_U: UInt64) -> None:
        """Save the rows for these sorted keys before the bucket changes them."""
        key_U = key_U[np.searchsorted(key_U, np.uint64(self._copied)) :]
        number_U, stamp_U = np.empty(len(key_U), np.uint32), np.empty(len(key_U), np.uint32)
        self._rows.look(key_U, number_U, stamp_U)
        self._save(IndexEntries(key_U, number_U, stamp_U).select(number_U != NONE))

    def close(self) -> None:
        """Abandon the snapshot and free the rows copied so far."""
        self.is_finished, self._blocks = True, []

    def _save(self, selected: IndexEntries) -> None:
        # skip rows changed since the snapshot began
        selected = selected.select(self._evictor.age_E(selected) >= self._evictor.commit_count - self._start_commit)
        is_waiting_E = selected.number_E >= WAITING
        rows, waiting = selected.select(~is_waiting_E), selected.select(is_waiting_E)
        block: dict[str, Array] = {"keys": rows.key_E, "stamps": rows.stamp_E}
        for array, width in enumerate(self._widths):
            values = np.empty(len(rows.key_E) * width, np.float32)
            self._rows.gather(array, rows.number_E, values)
            block[array_name(array)] = values.reshape(-1, width)
        block |= {"waiting/keys": waiting.key_E, "waiting/counts": waiting.number_E, "waiting/stamps": waiting.stamp_E}
        self._blocks.append(block)

    def arrays(self) -> dict[str, Array]:
        """Copy the remaining rows and return the complete snapshot. Call this only once."""
        range_count = self.shapes["keys"][1][0] // COPY_BATCH_ROWS + 1
        for range_index in range(range_count):
            with self._lock:
                first, last = key_subrange(*self._keys, range_index, range_count)
                self._save(entries(self._rows, first, last))
                self._copied = min(last + 1, 2**64 - 1)
                self.is_finished = range_index + 1 == range_count
        blocks, self._blocks = self._blocks, []
        return {name: np.concatenate([block.pop(name) for block in blocks]) for name in self.shapes}
