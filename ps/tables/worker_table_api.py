"""The worker side of embedding tables: `ps.Table` declares a table, and `ps.Rows` holds a sparse gradient."""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import Any

import numpy as np

from ps import kernels
from ps.errors import ConfigError, FrameError
from ps.kernels.embedding_rows import UInt32, UInt64, mix
from ps.keyspace import Options, Parameter
from ps.tables.frame import FRAME_BYTES_MAX, KEY_BYTES, encode
from ps.tables.id_hashing import ids_to_uint64
from ps.tables.initializers import build_initializer
from ps.tables.unadmitted_rows import PlaceholderTracker, has_placeholders
from ps.types import Array, Float32, Int64, UInt8


@dataclass(frozen=True, slots=True)
class Table:
    """A dynamic embedding table with one float32 row for each id seen in training.

    Pass it to `client.register` in place of an initial array. An id whose row was evicted starts over when it
    reappears.

    Args:
        columns: The embedding dimension.
        init: The row initializer: `normal:std=0.01`, `uniform:bound=0.05` or `zeros`.
        buckets: The number of hash partitions, a power of two up to 4096. More buckets spread over more servers, but
            each adds about 40 us to every step.
        admit: Create a row only after this many steps have pushed its id. Until then the id reads as zeros. Gradients
            computed at those zeros are discarded, unless `init` is `zeros`.
        ttl: Evict rows that have not been pushed for this many clocks.
        rows_max: Evict the least recently pushed rows when the table exceeds this size.
        rowwise: Store one Adagrad accumulator per row instead of one per element, to save memory.
        start: Initial `(ids, rows)`, for example from an exported file or `reader.table`.
    """

    columns: int
    init: str = "normal:std=0.01"
    buckets: int = 32
    admit: int = 1
    ttl: int | None = None
    rows_max: int | None = None
    rowwise: bool = False
    start: Any = field(default=None, repr=False, compare=False)

    def started(self, parameter: Parameter) -> MergedRows | None:
        """Return the validated initial rows from `start`, or None if there are none. Raise ConfigError if invalid."""
        if self.start is None:
            return None
        label = f"table {parameter.name!r}: start"
        if not isinstance(self.start, tuple | list) or len(self.start) != 2:
            raise ConfigError(f"{label}: expected (ids, rows), got {type(self.start).__name__}")
        ids, rows = map(np.asarray, self.start)
        merged = Rows(ids, rows).merged(parameter, what=label)
        if len(merged.key_U) != ids.size:
            raise ConfigError(
                f"{label}: expected each id once, got {ids.size:,} with {len(merged.key_U):,} different ones"
            )
        if not kernels.all_finite(merged.grad_UD.reshape(-1)):
            raise ConfigError(f"{label}: expected finite numbers, got NaN or Inf")
        if 0 < parameter.rows_max < len(merged.key_U):
            raise ConfigError(
                f"{label}: expected at most rows_max={parameter.rows_max:,} rows, got {len(merged.key_U):,}"
            )
        return merged

    def parameter(self, name: str, options: Options) -> Parameter:
        """Build the `Parameter` that describes this table to the servers. Raise ConfigError for invalid options."""
        try:
            build_initializer(self.init)
            columns, buckets = _require_integer("columns", self.columns), _require_integer("buckets", self.buckets)
            limits = {
                field: _require_integer(field, getattr(self, field) or 0) for field in ("admit", "ttl", "rows_max")
            }
            if not isinstance(self.rowwise, bool | np.bool_):
                raise ConfigError(f"rowwise: expected True or False, got {self.rowwise!r}")
            if not buckets:  # `Parameter` would take 0 to mean a dense array
                raise ConfigError("buckets: expected at least 1, got 0")
            return Parameter(
                name, (0, columns), "float32", options, buckets, self.init, rowwise=bool(self.rowwise), **limits
            )
        except ConfigError as error:
            raise ConfigError(f"table {name!r}: {error}") from None


def _require_integer(field: str, value: Any) -> int:
    if not isinstance(value, int | np.integer):
        raise ConfigError(f"{field}: expected an integer, got {value!r}")
    return int(value)


@dataclass(frozen=True, slots=True, eq=False)
class Rows:
    """A sparse gradient for an embedding table, passed to `push` or `push_pull` in place of an array.

    Args:
        ids: Integer ids of any shape, normally the ones that were pulled. Gradients of repeated ids are summed.
        grads: The gradients, with shape `(*ids.shape, columns)`.
    """

    ids: Any
    grads: Any

    def merged(self, table: Parameter, last: Lookup | None = None, what: str = "") -> MergedRows:
        """Sum the gradients of repeated ids and sort them by key.

        Args:
            table: The table that the rows belong to.
            last: The worker's latest lookup in this table. Its sort order is reused if the ids match, and gradients of
                ids that the worker read as placeholders are zeroed.
            what: The prefix for error messages, if the rows are not for a push.

        Raises:
            ConfigError: The parameter is not a table, or the ids or gradients have the wrong shape or dtype.
        """
        what = what or f"push of {table.name!r}"
        if not table.buckets:
            raise ConfigError(f"{what}: expected an array of shape {table.shape}, got ps.Rows, which needs a table")
        words, grads = ids_to_uint64(what, self.ids), np.asarray(self.grads)
        shape = (*words.shape, table.shape[1])
        if grads.shape != shape:
            raise ConfigError(f"{what}: expected rows of shape {shape} to match the ids, got {grads.shape}")
        if grads.dtype.kind not in "fiu" and grads.dtype.name != "bfloat16":
            raise ConfigError(f"{what}: expected real numbers, got {grads.dtype}")
        word_N = words.reshape(-1)
        matches_last = last is not None and np.array_equal(word_N, last.word_N)
        key_U, inverse_N = (
            (last.key_U, last.inverse_N) if last is not None and matches_last else unique_keys(mix(word_N))
        )
        grad_UD = np.zeros((len(key_U), table.shape[1]), np.float32)
        flat = np.ascontiguousarray(grads, np.float32).reshape(-1)
        kernels.sum_rows(inverse_N, flat, table.shape[1], grad_UD.reshape(-1))
        if last is not None and last.placeholders is not None:
            last.placeholders.discard_gradients(word_N, key_U, grad_UD)
        return MergedRows(key_U, grad_UD, bucket_edges(what, table, key_U))


@dataclass(frozen=True, slots=True, eq=False)
class MergedRows:
    """A sparse gradient with unique, sorted keys. Bucket `b` owns the rows `edge_B[b]:edge_B[b + 1]`."""

    key_U: UInt64
    grad_UD: Float32
    edge_B: list[int]

    def encode(self, bucket: int, frame: UInt8) -> None:
        """Write one bucket's keys and gradients into `frame`."""
        begin, end = self.edge_B[bucket : bucket + 2]
        encode(self.key_U[begin:end], self.grad_UD[begin:end], frame)

    def nbytes(self, bucket: int) -> int:
        """Return the encoded size of one bucket's keys and gradients."""
        begin, end = self.edge_B[bucket : bucket + 2]
        return (end - begin) * (KEY_BYTES + 4 * int(self.grad_UD.shape[1]))


class Lookup:
    """The rows that one pull requests from a table, deduplicated so that each id is fetched once."""

    def __init__(self, label: str, table: Parameter, ids: Any) -> None:
        """Prepare a lookup. Raise ConfigError, prefixed with `label`, if the ids are invalid."""
        words = ids_to_uint64(label, ids)
        self.word_N = words.reshape(-1)
        self.key_U, self.inverse_N = unique_keys(mix(self.word_N))
        self.edge_B = bucket_edges(label, table, self.key_U)
        self.row_UD = np.empty((len(self.key_U), table.shape[1]), np.float32)
        self._shape = (*words.shape, table.shape[1])
        self.placeholders = PlaceholderTracker() if has_placeholders(table) else None

    def keys(self, bucket: int) -> UInt64:
        """Return the sorted keys to request from one bucket."""
        return self.key_U[self.edge_B[bucket] : self.edge_B[bucket + 1]]

    def store_reply(self, bucket: int, rows: Array) -> None:
        """Store one bucket's reply, which is in key order. Raise FrameError if it has the wrong size."""
        values = self.row_UD[self.edge_B[bucket] : self.edge_B[bucket + 1]].reshape(-1)
        if rows.nbytes != values.nbytes:  # NumPy would silently broadcast a single value
            raise FrameError(f"rows of bucket {bucket}: expected {values.nbytes} bytes, got {rows.nbytes}")
        values[:] = rows.view(np.float32)

    def values(self) -> Float32:
        """Finish the lookup and return a row for each requested id, with shape `(*ids.shape, columns)`."""
        if self.placeholders is not None:
            self.placeholders.record(self.word_N, self.key_U, self.row_UD)
        return np.take(self.row_UD, self.inverse_N, axis=0).reshape(self._shape)


def remember_lookups(latest: dict[str, Lookup], lookups: dict[str, Lookup]) -> None:
    """Make `lookups` a worker's latest lookup of each table, carrying over the table's placeholder tracker."""
    for name, lookup in lookups.items():
        lookup.placeholders = latest.get(name, lookup).placeholders
        latest[name] = lookup


def unique_keys(key_N: UInt64) -> tuple[UInt64, UInt32]:
    """Return the sorted unique keys and the index of each input key among them, like `np.unique`."""
    unique_N, inverse_N = np.empty(len(key_N), np.uint64), np.empty(len(key_N), np.uint32)
    count = kernels.group_keys(key_N, unique_N, inverse_N)
    return unique_N[:count], inverse_N


def bucket_edges(label: str, table: Parameter, key_U: UInt64) -> list[int]:
    """Return the offset at which each bucket starts in sorted keys. A key's highest bits select its bucket.

    Raises:
        ConfigError: One bucket has more rows than fit in a frame.
    """
    buckets, max_rows = table.buckets, FRAME_BYTES_MAX // (KEY_BYTES + 4 * table.shape[1])
    shift = np.uint64(65 - buckets.bit_length())  # one bucket has no inner edges
    first_B: Int64 = np.searchsorted(key_U, np.arange(1, buckets, dtype=np.uint64) << shift)
    edge_B = [0, *first_B.tolist(), len(key_U)]
    if len(key_U) > max_rows and (largest := int(np.diff(edge_B).max())) > max_rows:
        raise ConfigError(
            f"{label}: {largest:,} rows fall into one bucket, but a call can transfer at most {max_rows:,}. "
            f"Use fewer ids per call, or more than {buckets} buckets."
        )
    return edge_B
