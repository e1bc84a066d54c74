"""Embedding table kernels: row storage indexed by 64-bit key, and deterministic row initializers.

The initializers are counter-based and use integer arithmetic up to one final multiplication, so they round once.

Shape suffixes: `_U` distinct keys of a request, `_N` keys with repeats, `_E` index entries, `_D` columns.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, TypeAlias

import numpy as np
from numpy.typing import NDArray

from ps.kernels import optimizers
from ps.types import Float32

UInt64: TypeAlias = NDArray[np.uint64]
UInt32: TypeAlias = NDArray[np.uint32]

NONE = 0xFFFFFFFF  # row number of an absent key
WAITING = 0x80000000  # a key that awaits admission stores WAITING + its occurrence count instead of a row number
SPLITMIX_INCREMENT = np.uint64(0x9E3779B97F4A7C15)


def mix(x: UInt64) -> UInt64:
    """Scramble 64-bit integers bijectively with the splitmix64 finalizer (Steele et al., OOPSLA 2014)."""
    x = (x ^ (x >> np.uint64(30))) * np.uint64(0xBF58476D1CE4E5B9)
    x = (x ^ (x >> np.uint64(27))) * np.uint64(0x94D049BB133111EB)
    return x ^ (x >> np.uint64(31))


class RowStore:
    """Storage for embedding rows and their optimizer state, indexed by a sorted array of keys.

    Each float32 array holds one row per admitted key. Row numbers are assigned in insertion order and reused after
    eviction. Each key also has a stamp, which records when it was last updated.
    """

    def __init__(self, widths: Sequence[int], bits: int) -> None:
        """Create an empty row store.

        Args:
            widths: Floats per row in each array: the values first, then the optimizer state.
            bits: Number of leading bits that all keys share. Only the native implementation uses it.
        """
        self._key_E, self._number_E, self._stamp_E = np.empty(0, np.uint64), *np.empty((2, 0), np.uint32)
        self._widths, self._allocated = list(widths), 0
        self._free: list[int] = []  # row numbers freed by eviction
        self._rows = [np.zeros((0, width), np.float32) for width in widths]  # grown with spare capacity

    def __len__(self) -> int:
        return self._allocated - len(self._free)

    @property
    def waiting(self) -> int:
        """The number of keys that have been seen but not yet admitted to a row."""
        return len(self._key_E) - len(self)

    @property
    def nbytes(self) -> int:
        """The bytes of memory used by the index and the rows."""
        return 16 * len(self._key_E) + 4 * self._allocated * sum(self._widths)

    def read(self, key_U: UInt64, out: Float32, missing_U: UInt32) -> int:
        """Copy the values of the given keys to `out` (U x width) and return the number of keys without a row.

        The positions of those keys are written to the start of `missing_U`.
        """
        number_U, stamp_U = np.empty((2, len(key_U)), np.uint32)
        self.look(key_U, number_U, stamp_U)
        is_present = number_U < WAITING
        out.reshape(len(key_U), self._widths[0])[is_present] = self._rows[0][number_U[is_present]]
        missing = np.flatnonzero(~is_present)
        missing_U[: len(missing)] = missing
        return len(missing)

    def _search(self, key_U: UInt64) -> tuple[NDArray[np.intp], NDArray[np.bool_]]:
        position_U = np.searchsorted(self._key_E, key_U)
        is_present = position_U < len(self._key_E)
        is_present[is_present] = self._key_E[position_U[is_present]] == key_U[is_present]
        return position_U, is_present

    def open(self, key_U: UInt64, stamp: int, admit: int, number_U: UInt32, created_U: UInt32) -> int:
        """Look up or create the rows of ascending keys, set their stamps, and return the number of rows created.

        A key gets a zeroed row on the `admit`-th call that includes it. `number_U` receives the row numbers, with NONE
        for keys not yet admitted. The positions of the new rows are written to the start of `created_U`.
        """
        position_U, is_present = self._search(key_U)
        self._insert(position_U[~is_present], key_U[~is_present], np.uint32(WAITING), np.uint32(stamp))
        position_U = np.searchsorted(self._key_E, key_U)
        self._stamp_E[position_U] = stamp
        number_U[:] = self._number_E[position_U]
        number_U[number_U >= WAITING] += np.uint32(1)
        admitted = np.flatnonzero(number_U >= WAITING + min(admit, WAITING - 1))
        number_U[admitted] = self._allocate_rows(len(admitted))
        self._number_E[position_U] = number_U
        number_U[number_U >= WAITING] = NONE
        created_U[: len(admitted)] = admitted
        return len(admitted)

    def _insert(self, positions: NDArray[np.intp], keys: UInt64, numbers: Any, stamps: Any) -> None:
        self._key_E = np.insert(self._key_E, positions, keys)
        self._number_E = np.insert(self._number_E, positions, numbers)
        self._stamp_E = np.insert(self._stamp_E, positions, stamps)

    def _allocate_rows(self, count: int) -> UInt32:
        reused = self._free[::-1][:count]
        del self._free[len(self._free) - len(reused) :]
        before, self._allocated = self._allocated, self._allocated + count - len(reused)
        for array, rows in enumerate(self._rows):
            rows[reused] = 0
            if len(rows) < self._allocated:
                self._rows[array] = grown = np.zeros((2 * self._allocated, rows.shape[1]), np.float32)
                grown[: len(rows)] = rows
        return np.array([*reused, *range(before, self._allocated)], np.uint32)

    def look(self, key_U: UInt64, number_U: UInt32, stamp_U: UInt32) -> None:
        """Look up each key's row number and stamp.

        The number is WAITING + the occurrence count for a key that awaits admission, and NONE for an unknown key.
        """
        position_U, is_present = self._search(key_U)
        number_U[:], stamp_U[:] = NONE, 0
        number_U[is_present], stamp_U[is_present] = (
            self._number_E[position_U[is_present]],
            self._stamp_E[position_U[is_present]],
        )

    def drop(self, key_U: UInt64) -> None:
        """Remove the given keys and free their rows. Unknown keys are ignored."""
        position_U, is_present = self._search(key_U)
        positions = position_U[is_present]
        self._free += [int(number) for number in self._number_E[positions] if number < WAITING]
        self._key_E = np.delete(self._key_E, positions)
        self._number_E = np.delete(self._number_E, positions)
        self._stamp_E = np.delete(self._stamp_E, positions)

    def entries(self, first: int, last: int, key_E: UInt64, number_E: UInt32, stamp_E: UInt32) -> int:
        """Export the index entries with first <= key <= last, in any order, and return how many exist.

        Writes keys, row numbers (or WAITING + count) and stamps, up to the capacity of the output arrays.
        """
        in_range = np.flatnonzero((self._key_E >= np.uint64(first)) & (self._key_E <= np.uint64(last)))
        exported = in_range[: len(key_E)]
        key_E[: len(exported)] = self._key_E[exported]
        number_E[: len(exported)] = self._number_E[exported]
        stamp_E[: len(exported)] = self._stamp_E[exported]
        return len(in_range)

    def restore(self, key_E: UInt64, stamp_E: UInt32, number_E: UInt32) -> None:
        """Insert entries exported by `entries`. Admitted keys get zeroed rows, whose numbers overwrite `number_E`."""
        has_row = number_E < WAITING
        number_E[has_row] = self._allocate_rows(int(has_row.sum()))
        order = np.argsort(key_E)
        key_E = key_E[order]
        self._insert(np.searchsorted(self._key_E, key_E), key_E, number_E[order], stamp_E[order])

    def gather(self, array: int, number_U: UInt32, out: Float32) -> None:
        """Copy the given rows of one array to `out` (U x width), leaving `out` unchanged where the number is NONE."""
        present = self._present_mask(number_U)
        out.reshape(-1, self._widths[array])[present] = self._rows[array][number_U[present]]

    def scatter(self, array: int, number_U: UInt32, values: Float32) -> None:
        """Copy `values` (U x width) into the given rows of one array, skipping NONE."""
        present = self._present_mask(number_U)
        self._rows[array][number_U[present]] = values.reshape(-1, self._widths[array])[present]

    def _present_mask(self, number_U: UInt32) -> NDArray[np.bool_]:
        present: NDArray[np.bool_] = number_U != NONE
        if (number_U[present] >= self._allocated).any():
            raise IndexError("Row number out of range.")
        return present

    def add(self, number_U: UInt32, grad: Float32) -> None:
        """Add `grad` to the values of the given distinct rows, skipping NONE."""
        present = self._present_mask(number_U)
        w = self._rows[0][number_U[present]].reshape(-1)
        optimizers.add(w, grad.reshape(-1, self._widths[0])[present].reshape(-1), w)
        self._rows[0][number_U[present]] = w.reshape(-1, self._widths[0])

    def sgd(self, number_U: UInt32, grad: Float32, lr: float) -> None:
        """Apply an SGD step without weight decay to the given distinct rows, skipping NONE."""
        present = self._present_mask(number_U)
        w = self._rows[0][number_U[present]].reshape(-1)
        optimizers.sgd(w, grad.reshape(-1, self._widths[0])[present].reshape(-1), w, lr, 0.0)
        self._rows[0][number_U[present]] = w.reshape(-1, self._widths[0])

    def adagrad(self, number_U: UInt32, grad: Float32, lr: float, eps: float) -> None:
        """Apply an Adagrad step to the given distinct rows, skipping NONE.

        The second array holds the accumulators. If it has one column, the update is row-wise: it accumulates the mean
        of the row's squared gradients, summed from left to right in float64.
        """
        present = self._present_mask(number_U)
        number, grad = number_U[present], grad.reshape(-1, self._widths[0])[present]
        w, square_sum = self._rows[0][number], self._rows[1][number]
        if square_sum.shape == w.shape:
            optimizers.adagrad(w.reshape(-1), grad.reshape(-1), square_sum.reshape(-1), w.reshape(-1), lr, 0.0, eps)
        else:
            square = np.cumsum(np.square(grad, dtype=np.float64), axis=1)[:, -1:]
            square_sum += (square / self._widths[0]).astype(np.float32)
            w -= grad * np.float32(lr) / (np.sqrt(square_sum) + np.float32(eps))
        self._rows[0][number], self._rows[1][number] = w, square_sum


def keys_fault(key_U: UInt64, first: int, last: int) -> int:
    """Validate keys: return 0 if valid, 1 if not strictly ascending, or 2 if any is outside [first, last]."""
    if not (key_U[1:] > key_U[:-1]).all():
        return 1
    return 2 if len(key_U) and (int(key_U[0]) < first or int(key_U[-1]) > last) else 0


def group_keys(key_N: UInt64, unique_N: UInt64, position_N: UInt32) -> int:
    """Deduplicate keys and return the number of distinct ones.

    The distinct keys are written in ascending order to the start of `unique_N`, and `position_N` receives each input
    key's index among them.
    """
    unique, inverse = np.unique(key_N, return_inverse=True)
    unique_N[: len(unique)] = unique
    position_N[:] = inverse.reshape(-1)
    return len(unique)


def sum_rows(position_N: UInt32, rows: Float32, columns: int, out: Float32) -> None:
    """Add row i of `rows` (N x columns) to row `position_N[i]` of `out`, in input order."""
    np.add.at(out.reshape(-1, columns), position_N, rows.reshape(-1, columns))


def uniform_rows(key_U: UInt64, salt: int, scale: float, out: Float32) -> None:
    """Fill `out` (U x columns) with uniform integers in [-2^23, 2^23) times float32(scale), seeded by key and salt."""
    level = (_random_words(key_U, salt, out) >> np.uint64(40)).astype(np.int32) - np.int32(1 << 23)
    out[:] = (level.astype(np.float32) * np.float32(scale)).ravel()


def normal_rows(key_U: UInt64, salt: int, scale: float, out: Float32) -> None:
    """Fill `out` (U x columns) with approximately normal values, seeded by key and salt.

    Each value is the centered sum of four uniform 16-bit integers, times float32(scale).
    """
    z, low = _random_words(key_U, salt, out), np.uint64(0xFFFF)
    total = (z & low) + (z >> np.uint64(16) & low) + (z >> np.uint64(32) & low) + (z >> np.uint64(48))
    out[:] = ((total.astype(np.int32) - np.int32(131070)).astype(np.float32) * np.float32(scale)).ravel()


def _random_words(key_U: UInt64, salt: int, out: Float32) -> UInt64:
    """Return one pseudorandom 64-bit integer per element of `out`."""
    columns = out.size // len(key_U) if len(key_U) else 0
    step_D = np.arange(1, columns + 1, dtype=np.uint64) * SPLITMIX_INCREMENT
    return mix(mix(key_U ^ np.uint64(salt))[:, None] + step_D)
