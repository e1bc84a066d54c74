"""One bucket of a table on its server: the rows that somebody has pushed, with the state that the optimizer keeps."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from threading import RLock
from typing import Any

import numpy as np

from ps import kernels
from ps.kernels.rows import WAITING, UInt32, UInt64
from ps.keyspace import Parameter, Slice
from ps.optim.base import Optimizer, Step
from ps.tables.eviction import Life, entries, most_rows
from ps.tables.frame import KEY_BYTES, MARK_REST, MARK_SHIFT, decode, encode, page, page_rows
from ps.tables.initializers import first
from ps.tables.keys import salt_of
from ps.tables.placeholders import PLACEHOLDER, has_placeholders
from ps.tables.rows import grouped
from ps.tables.snapshot import Frozen, name_of
from ps.tables.undo import Undo
from ps.types import Array, Float32, UInt8

INDEX_BYTES = 29  # of each row, at most


def widths(table: Parameter, states: int) -> list[int]:
    """Of a row in each array that a server keeps, values first. states: arrays of the optimizer."""
    return [table.shape[1], *[1 if table.rowwise else table.shape[1]] * states]


def bytes_at_most(table: Parameter, states: int) -> int:
    """Memory of one bucket at the table's limit; 0: it has none."""
    waiting = INDEX_BYTES if table.admit > 1 else 0  # there may be as many ids that wait for a row
    return most_rows(table) * (4 * sum(widths(table, states)) + INDEX_BYTES + waiting)


class Bucket:
    """Values come out as of a dense parameter of which all other rows are computed. U: rows of one call."""

    def __init__(self, item: Slice, states: int, seed: int) -> None:
        """states: arrays that the optimizer keeps beside the values."""
        table = item.table
        assert table is not None
        self.table, self._columns, self._admit = table.name, item.columns, table.admit
        self._first, self.salt = first(table.first), salt_of(table.name, seed)
        self._has_placeholders = has_placeholders(table)
        self._widths = widths(table, states)
        self._rows = kernels.Rows(self._widths, table.buckets.bit_length() - 1)
        keys = 2**64 // table.buckets
        self._keys = item.bucket * keys, (item.bucket + 1) * keys - 1  # the first and the last that it can have
        self.undo, self._frozen = Undo(), list[Frozen]()
        self._lock = RLock()  # whoever changes rows holds it, or copies some beside the thread that does
        self.life = Life(table, *self._keys, self._rows, self._changes)

    def __len__(self) -> int:
        return len(self._rows)

    @property
    def nbytes(self) -> int:
        """Of memory, with state and index."""
        return self._rows.nbytes

    def read(self, key_U: UInt64, values: Float32) -> None:
        """Writes the rows of these keys, one after the other. What is not there: the first value, or, where rows have
        to be asked for more than once, zeros, which change no sum."""
        missing_U = np.empty(len(key_U), np.uint32)
        count = self._rows.read(key_U, values, missing_U)
        if self._has_placeholders:
            values[values == 0] = 0  # a stored -0.0 must not look like the marker
        if count:
            missing_U = missing_U[:count]
            fresh = PLACEHOLDER if self._has_placeholders else self._fresh(key_U[missing_U])
            values.reshape(-1, self._columns)[missing_U] = fresh

    def read_at(self, version: int, key_U: UInt64, values: Float32) -> None:
        """The same as it was at this version, see `Undo`."""
        self.read(key_U, values)
        self.undo.look_back(version, key_U, values.reshape(-1, self._columns))

    def _changes(self, key_U: UInt64) -> None:
        """These rows are about to change."""
        if self._frozen:
            self._frozen = [one for one in self._frozen if not one.is_over]
            for one in self._frozen:
                one.changes(key_U)
        if self.undo.open is not None:
            values = np.empty((len(key_U), self._columns), np.float32)
            self.read(key_U, values.reshape(-1))
            self.undo.open.append((key_U.copy(), values))

    def _fresh(self, key_U: UInt64) -> Float32:
        values = np.empty(len(key_U) * self._columns, np.float32)
        self._first.fill(key_U, self.salt, values)
        return values.reshape(-1, self._columns)

    def mean(self, frames: Sequence[UInt8], weights: Sequence[float], total: float) -> tuple[UInt64, Float32]:
        """All keys of these frames, ascending, and of each (sum in the given order of weight * gradient) / total, as of
        a dense gradient that is 0 elsewhere."""
        parts = [decode(frame, self._columns) for frame in frames]
        if len(parts) == 1:
            key_U, grad = parts[0]
            if weights[0] == total == 1:
                return key_U, grad
            mean = np.empty(len(grad), np.float32)
            kernels.weighted_sum([grad], list(weights), total, mean)
            return key_U, mean
        key_N = np.concatenate([key for key, _ in parts])
        term_ND, at = np.empty(len(key_N) * self._columns, np.float32), 0
        for (_, grad), weight in zip(parts, weights, strict=True):
            kernels.scale_into(grad, weight, term_ND[at : at + len(grad)])
            at += len(grad)
        key_U, place_N = grouped(key_N)
        mean = np.zeros(len(key_U) * self._columns, np.float32)
        kernels.sum_rows(place_N, term_ND, self._columns, mean)
        kernels.divide(mean, total, mean)
        return key_U, mean

    def reach(self, clock: int) -> None:
        """See `Life`."""
        with self._lock:
            self.life.reach(clock)

    def step(self, rule: Optimizer, key_U: UInt64, grad: Float32, step: Step) -> None:
        """One commit on these rows; the others stay as they are."""
        with self._lock:
            self._step(rule, key_U, grad, step)

    def _step(self, rule: Optimizer, key_U: UInt64, grad: Float32, step: Step) -> None:
        self._changes(key_U)
        number_U, made_U = np.empty(len(key_U), np.uint32), np.empty(len(key_U), np.uint32)
        count = self._rows.open(key_U, self.life.now % 2**32, self._admit, number_U, made_U)
        if count:
            made_U = made_U[:count]
            self._rows.scatter(0, number_U[made_U], self._fresh(key_U[made_U]).reshape(-1))
        rule.update_rows(self._rows, number_U, grad, step)
        self.life.limit()

    def page(self, mark: int) -> UInt8:
        """Some of the rows, see `ps.tables.frame.page`. mark: 0, or what the page before said."""
        first, last = max(self._keys[0], mark << MARK_SHIFT), self._keys[1]
        share = page_rows(self._columns) / max(len(self), 1)
        if share < 1:
            last = min(last, (first + int((last - self._keys[0]) * share)) | MARK_REST)
        some = entries(self._rows, first, last)
        some = some.where(some.number_E < WAITING)
        next_mark = 0 if last == self._keys[1] else last + 1 >> MARK_SHIFT
        return page(some.key_E, self._of(0, some.number_E), next_mark)

    def _of(self, array: int, number_U: UInt32) -> Float32:
        rows = np.empty(len(number_U) * self._widths[array], np.float32)
        self._rows.gather(array, number_U, rows)
        return rows

    def start(self, frame: UInt8) -> None:
        """Rows that are there before the first commit."""
        key_U, rows = decode(frame, self._columns)
        number_U = np.zeros(len(key_U), np.uint32)
        self._rows.restore(key_U, np.zeros(len(key_U), np.uint32), number_U)
        self._rows.scatter(0, number_U, rows)

    def rows(self) -> UInt8:
        """All rows, as `start` takes them."""
        some = entries(self._rows, *self._keys, room=len(self._rows))
        frame = np.empty(len(some.key_E) * (KEY_BYTES + 4 * self._columns), np.uint8)
        encode(some.key_E, self._of(0, some.number_E), frame)
        return frame

    def freeze(self) -> Frozen:
        """All its rows as they are now, for another thread to copy."""
        self._frozen.append(Frozen(self._rows, self._widths, self._keys, self.life, self._lock))
        return self._frozen[-1]

    def taken(self) -> dict[str, Array]:
        """A copy of all its rows, in memory of its own."""
        return self.freeze().arrays()

    def told(self) -> dict[str, Any]:
        """What belongs to `taken`, as JSON has it. salt: what first values were made of."""
        return {"salt": self.salt, **self.life.told()}

    def put(self, arrays: Mapping[str, Array], told: Mapping[str, Any]) -> None:
        """An empty one goes on from what `taken` and `told` gave."""
        key_R = arrays["keys"]
        number_R, never_R = np.zeros((2, len(key_R)), np.uint32)  # the first release with tables had no stamps
        self._rows.restore(key_R, arrays.get("stamps", never_R), number_R)
        for array in range(len(self._widths)):
            self._rows.scatter(array, number_R, arrays[name_of(array)].reshape(-1))
        if "waiting/keys" in arrays:
            self._rows.restore(arrays["waiting/keys"], arrays["waiting/stamps"], arrays["waiting/counts"].copy())
        self.salt = told["salt"]
        self.life.put(told)

    def contents(self) -> bytes:
        """All of it by key: equal for equal tables, in whatever order their rows came."""
        arrays = self.taken()
        orders = {name: np.argsort(arrays[name]) for name in ("keys", "waiting/keys") if name in arrays}
        parts = [a[orders["waiting/keys" if name.startswith("waiting") else "keys"]] for name, a in arrays.items()]
        return b"".join([part.tobytes() for part in parts]) + repr(self.told()).encode()
