"""Server-side storage for one bucket (hash partition) of an embedding table: rows and their optimizer state."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from threading import RLock
from typing import Any

import numpy as np

from ps import kernels
from ps.kernels.embedding_rows import WAITING, UInt32, UInt64
from ps.keyspace import Parameter, Slice
from ps.optim.base import Optimizer, Step
from ps.tables.eviction import Evictor, entries, max_bucket_rows
from ps.tables.frame import CURSOR_LOW_BITS, CURSOR_SHIFT, KEY_BYTES, decode, encode, encode_page, page_rows
from ps.tables.id_hashing import make_salt
from ps.tables.initializers import build_initializer
from ps.tables.row_undo_log import UndoLog
from ps.tables.snapshot import BucketSnapshot, array_name
from ps.tables.unadmitted_rows import PLACEHOLDER, has_placeholders
from ps.tables.worker_table_api import unique_keys
from ps.types import Array, Float32, UInt8

INDEX_BYTES = 29  # upper bound on the hash index size per row


def row_widths(table: Parameter, states: int) -> list[int]:
    """Return the row width of each stored array: the weights first, then the `states` optimizer state arrays."""
    return [table.shape[1], *[1 if table.rowwise else table.shape[1]] * states]


def max_bucket_bytes(table: Parameter, states: int) -> int:
    """Return the memory that one bucket uses when the table reaches `rows_max`, or 0 if there is no limit."""
    waiting = INDEX_BYTES if table.admit > 1 else 0  # as many ids can await admission as there are rows
    return max_bucket_rows(table) * (4 * sum(row_widths(table, states)) + INDEX_BYTES + waiting)


class TableBucket:
    """One hash partition of an embedding table on a server.

    It behaves like a dense parameter, except that rows that were never pushed are computed on demand instead of stored.
    """

    def __init__(self, item: Slice, states: int, seed: int) -> None:
        """Create an empty bucket with `states` optimizer state arrays in addition to the weights."""
        table = item.table
        assert table is not None
        self.table, self._columns, self._admit = table.name, item.columns, table.admit
        self._initializer, self.salt = build_initializer(table.first), make_salt(table.name, seed)
        self._has_placeholders = has_placeholders(table)
        self._widths = row_widths(table, states)
        self._rows = kernels.RowStore(self._widths, table.buckets.bit_length() - 1)
        keys = 2**64 // table.buckets
        self._key_range = item.bucket * keys, (item.bucket + 1) * keys - 1  # inclusive range
        self.undo, self._snapshots = UndoLog(), list[BucketSnapshot]()
        self._lock = RLock()  # serializes commits with the thread that copies a snapshot
        self.evictor = Evictor(table, *self._key_range, self._rows, self._before_change)

    def __len__(self) -> int:
        return len(self._rows)

    @property
    def nbytes(self) -> int:
        """The bucket's memory use, including optimizer state and the hash index."""
        return self._rows.nbytes

    def usage(self) -> tuple[int, int, int]:
        """Return the row count, memory in bytes and number of evicted rows. Safe to call from any thread."""
        with self._lock:  # the native index grows without holding the GIL
            return len(self), self.nbytes, self.evictor.evicted

    def read(self, key_U: UInt64, values: Float32) -> None:
        """Copy the rows for `key_U` into the flat array `values`.

        A missing row reads as its initial value. With `admit > 1` it reads as zeros instead, so that it does not affect
        pooled sums (see `ps.tables.unadmitted_rows`).
        """
        missing_U = np.empty(len(key_U), np.uint32)
        count = self._rows.read(key_U, values, missing_U)
        if self._has_placeholders:
            values[values == 0] = 0  # a stored -0.0 must not look like the marker
        if count:
            missing_U = missing_U[:count]
            fresh = PLACEHOLDER if self._has_placeholders else self._initial_rows(key_U[missing_U])
            values.reshape(-1, self._columns)[missing_U] = fresh

    def read_at(self, version: int, key_U: UInt64, values: Float32) -> None:
        """Read rows as they were at an earlier version of the bucket, using the undo log."""
        self.read(key_U, values)
        self.undo.roll_back(version, key_U, values.reshape(-1, self._columns))

    def _before_change(self, key_U: UInt64) -> None:
        """Save rows that are about to change into open snapshots and the undo log."""
        if self._snapshots:
            self._snapshots = [snapshot for snapshot in self._snapshots if not snapshot.is_finished]
            for snapshot in self._snapshots:
                snapshot.before_change(key_U)
        if self.undo.current is not None:
            values = np.empty((len(key_U), self._columns), np.float32)
            self.read(key_U, values.reshape(-1))
            self.undo.current.append((key_U.copy(), values))

    def _initial_rows(self, key_U: UInt64) -> Float32:
        values = np.empty(len(key_U) * self._columns, np.float32)
        self._initializer.fill(key_U, self.salt, values)
        return values.reshape(-1, self._columns)

    def mean_gradient(self, frames: Sequence[UInt8], weights: Sequence[float], total: float) -> tuple[UInt64, Float32]:
        """Combine pushed row gradients into their weighted mean.

        Returns:
            The sorted union of the keys, and sum(weight * gradient) / total for each. Frames are summed in the order
                given, and a frame that lacks a key contributes zero, exactly as with dense gradients.
        """
        pushes = [decode(frame, self._columns) for frame in frames]
        if len(pushes) == 1:
            key_U, grad = pushes[0]
            if weights[0] == total == 1:
                return key_U, grad
            mean = np.empty(len(grad), np.float32)
            kernels.weighted_sum([grad], list(weights), total, mean)
            return key_U, mean
        key_N = np.concatenate([key for key, _ in pushes])
        term_ND, offset = np.empty(len(key_N) * self._columns, np.float32), 0
        for (_, grad), weight in zip(pushes, weights, strict=True):
            kernels.scale_into(grad, weight, term_ND[offset : offset + len(grad)])
            offset += len(grad)
        key_U, inverse_N = unique_keys(key_N)
        mean = np.zeros(len(key_U) * self._columns, np.float32)
        kernels.sum_rows(inverse_N, term_ND, self._columns, mean)
        kernels.divide(mean, total, mean)
        return key_U, mean

    def begin_commit(self, clock: int) -> None:
        """Start a commit at `clock`, evicting rows whose TTL has expired."""
        with self._lock:
            self.evictor.begin_commit(clock)

    def step(self, optimizer: Optimizer, key_U: UInt64, grad: Float32, step: Step) -> None:
        """Apply one optimizer step to the rows for `key_U`, creating and evicting rows as needed."""
        with self._lock:
            self._step(optimizer, key_U, grad, step)

    def _step(self, optimizer: Optimizer, key_U: UInt64, grad: Float32, step: Step) -> None:
        self._before_change(key_U)
        number_U, created_U = np.empty(len(key_U), np.uint32), np.empty(len(key_U), np.uint32)
        count = self._rows.open(key_U, self.evictor.commit_count % 2**32, self._admit, number_U, created_U)
        if count:
            created_U = created_U[:count]
            self._rows.scatter(0, number_U[created_U], self._initial_rows(key_U[created_U]).reshape(-1))
        optimizer.update_rows(self._rows, number_U, grad, step)
        self.evictor.enforce_limit()

    def read_page(self, cursor: int) -> UInt8:
        """Return one page of a scan over all rows. `cursor` is 0 at first, then the value from the previous page."""
        first, last = max(self._key_range[0], cursor << CURSOR_SHIFT), self._key_range[1]
        share = page_rows(self._columns) / max(len(self), 1)
        if share < 1:
            last = min(last, (first + int((last - self._key_range[0]) * share)) | CURSOR_LOW_BITS)
        selected = entries(self._rows, first, last)
        selected = selected.select(selected.number_E < WAITING)
        next_cursor = 0 if last == self._key_range[1] else last + 1 >> CURSOR_SHIFT
        return encode_page(selected.key_E, self._gather(0, selected.number_E), next_cursor)

    def _gather(self, array: int, number_U: UInt32) -> Float32:
        rows = np.empty(len(number_U) * self._widths[array], np.float32)
        self._rows.gather(array, number_U, rows)
        return rows

    def load_initial_rows(self, frame: UInt8) -> None:
        """Load user-supplied initial rows before the first commit."""
        key_U, rows = decode(frame, self._columns)
        number_U = np.zeros(len(key_U), np.uint32)
        with self._lock:
            self._rows.restore(key_U, np.zeros(len(key_U), np.uint32), number_U)
        self._rows.scatter(0, number_U, rows)

    def to_frame(self) -> UInt8:
        """Return all rows as one frame, in the format that `load_initial_rows` accepts."""
        selected = entries(self._rows, *self._key_range, capacity=len(self._rows))
        frame = np.empty(len(selected.key_E) * (KEY_BYTES + 4 * self._columns), np.uint8)
        encode(selected.key_E, self._gather(0, selected.number_E), frame)
        return frame

    def snapshot(self) -> BucketSnapshot:
        """Start a copy-on-write snapshot of the bucket, which another thread can read while commits continue."""
        self._snapshots.append(BucketSnapshot(self._rows, self._widths, self._key_range, self.evictor, self._lock))
        return self._snapshots[-1]

    def to_arrays(self) -> dict[str, Array]:
        """Return a copy of all keys, rows and optimizer state as named arrays."""
        return self.snapshot().arrays()

    def metadata(self) -> dict[str, Any]:
        """Return the JSON metadata needed to restore the bucket: the initializer's salt and the eviction state."""
        return {"salt": self.salt, **self.evictor.metadata()}

    def restore(self, arrays: Mapping[str, Array], metadata: Mapping[str, Any]) -> None:
        """Restore an empty bucket from the results of `to_arrays` and `metadata`."""
        key_R = arrays["keys"]
        number_R, zero_stamp_R = np.zeros((2, len(key_R)), np.uint32)  # older checkpoints have no stamps
        with self._lock:
            self._rows.restore(key_R, arrays.get("stamps", zero_stamp_R), number_R)
        for array in range(len(self._widths)):
            self._rows.scatter(array, number_R, arrays[array_name(array)].reshape(-1))
        if "waiting/keys" in arrays:
            with self._lock:
                self._rows.restore(arrays["waiting/keys"], arrays["waiting/stamps"], arrays["waiting/counts"].copy())
        self.salt = metadata["salt"]
        self.evictor.restore(metadata)

    def canonical_bytes(self) -> bytes:
        """Serialize the bucket in key order, so that equal buckets give equal bytes regardless of insertion order."""
        arrays = self.to_arrays()
        orders = {name: np.argsort(arrays[name]) for name in ("keys", "waiting/keys") if name in arrays}
        parts = [a[orders["waiting/keys" if name.startswith("waiting") else "keys"]] for name, a in arrays.items()]
        return b"".join([part.tobytes() for part in parts]) + repr(self.metadata()).encode()
