"""All of a bucket as it was at one moment, copied by another thread in small pieces while commits go on."""

from __future__ import annotations

from collections.abc import Sequence
from threading import RLock

import numpy as np

from ps.kernels.rows import NONE, WAITING, Rows, UInt64
from ps.tables.eviction import Entries, Life, entries, part_of_keys
from ps.types import Array

PIECE_ROWS = 16 << 10  # that are copied while a commit waits


def name_of(array: int) -> str:
    """Of the array of this number: values, then what the optimizer keeps."""
    return f"state/{array - 1}" if array else "values"


def shapes(rows: Rows, widths: Sequence[int]) -> dict[str, tuple[str, tuple[int, ...]]]:
    """dtype and shape of the arrays that stand for this bucket: rows in any order, and keys that wait for one."""
    count, waiting = len(rows), rows.waiting
    found: dict[str, tuple[str, tuple[int, ...]]] = {"keys": ("uint64", (count,)), "stamps": ("uint32", (count,))}
    for array, width in enumerate(widths):
        found[name_of(array)] = "float32", (count, width)
    if waiting:
        found["waiting/keys"] = "uint64", (waiting,)
        found |= {f"waiting/{name}": ("uint32", (waiting,)) for name in ("counts", "stamps")}
    return found


class Frozen:
    """The bucket tells it of all keys whose rows are about to change: those that are not copied yet are kept aside.

    lock: held by whoever changes the bucket.
    """

    def __init__(self, rows: Rows, widths: Sequence[int], keys: tuple[int, int], life: Life, lock: RLock) -> None:
        """keys: the first and the last of the bucket."""
        self.shapes = shapes(rows, widths)
        self._rows, self._widths, self._keys, self._life, self._lock = rows, widths, keys, life, lock
        self._since = life.now
        self._copied = keys[0]  # keys below this are
        self._parts: list[dict[str, Array]] = []
        self.is_over = False

    def changes(self, key_U: UInt64) -> None:
        """Rows of these keys, ascending, are about to change."""
        key_U = key_U[np.searchsorted(key_U, np.uint64(self._copied)) :]
        number_U, stamp_U = np.empty(len(key_U), np.uint32), np.empty(len(key_U), np.uint32)
        self._rows.look(key_U, number_U, stamp_U)
        self._keep(Entries(key_U, number_U, stamp_U).where(number_U != NONE))

    def close(self) -> None:
        """Nobody wants it any more."""
        self.is_over, self._parts = True, []

    def _keep(self, some: Entries) -> None:
        some = some.where(self._life.age_E(some) >= self._life.now - self._since)  # the others have changed since
        waits = some.number_E >= WAITING
        rows, waiting = some.where(~waits), some.where(waits)
        part: dict[str, Array] = {"keys": rows.key_E, "stamps": rows.stamp_E}
        for array, width in enumerate(self._widths):
            values = np.empty(len(rows.key_E) * width, np.float32)
            self._rows.gather(array, rows.number_E, values)
            part[name_of(array)] = values.reshape(-1, width)
        part |= {"waiting/keys": waiting.key_E, "waiting/counts": waiting.number_E, "waiting/stamps": waiting.stamp_E}
        self._parts.append(part)

    def arrays(self) -> dict[str, Array]:
        """All of it, once."""
        pieces = self.shapes["keys"][1][0] // PIECE_ROWS + 1
        for piece in range(pieces):
            with self._lock:
                first, last = part_of_keys(*self._keys, piece, pieces)
                self._keep(entries(self._rows, first, last))
                self._copied = min(last + 1, 2**64 - 1)
                self.is_over = piece + 1 == pieces
        parts, self._parts = self._parts, []
        return {name: np.concatenate([part.pop(name) for part in parts]) for name in self.shapes}
