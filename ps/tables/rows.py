"""Tables as scripts name them: `ps.Table` where an initial array would stand, `ps.Rows` where a gradient would."""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import Any

import numpy as np

from ps import kernels
from ps.errors import ConfigError, FrameError
from ps.kernels.rows import UInt32, UInt64, mix
from ps.keyspace import Options, Parameter
from ps.tables.frame import FRAME_BYTES_MAX, KEY_BYTES, encode
from ps.tables.initializers import first
from ps.tables.keys import words_of
from ps.tables.placeholders import PlaceholderTracker, has_placeholders
from ps.types import Array, Float32, Int64, UInt8


@dataclass(frozen=True, slots=True)
class Table:
    """A parameter of float32 rows of so many columns, one for each id that training meets, in place of an array in
    `client.register`.

    init: what a row is before its first push: `normal:std=0.01`, `uniform:bound=0.05` or `zeros`. buckets: what the
    table is cut into, a power of two up to 4096: each costs every step some 40 us, and more spread over more servers.

    Memory: rowwise: Adagrad keeps one sum for each row, not for each element. admit: a row is made by so many steps
    that push its id; until then it reads as zeros. ttl: rows go that nobody has pushed for so many clocks. rows_max:
    above it those go that were pushed longest ago. What has gone begins anew when it comes back.

    start: ids and the rows that they begin with, as a file or `reader.table` has them.
    """

    columns: int
    init: str = "normal:std=0.01"
    buckets: int = 32
    admit: int = 1
    ttl: int | None = None
    rows_max: int | None = None
    rowwise: bool = False
    start: Any = field(default=None, repr=False, compare=False)

    def started(self, parameter: Parameter) -> Merged | None:
        """What it begins with, if that is given. Raises: ConfigError naming the table."""
        if self.start is None:
            return None
        what = f"table {parameter.name!r}: start"
        if not isinstance(self.start, tuple | list) or len(self.start) != 2:
            raise ConfigError(f"{what}: expected (ids, rows), got {type(self.start).__name__}")
        ids, rows = map(np.asarray, self.start)
        merged = Rows(ids, rows).merged(parameter, what=what)
        if len(merged.key_U) != ids.size:
            raise ConfigError(
                f"{what}: expected each id once, got {ids.size:,} with {len(merged.key_U):,} different ones"
            )
        if not kernels.all_finite(merged.grad_UD.reshape(-1)):
            raise ConfigError(f"{what}: expected finite numbers, got NaN or Inf")
        if 0 < parameter.rows_max < len(merged.key_U):
            raise ConfigError(
                f"{what}: expected at most rows_max={parameter.rows_max:,} rows, got {len(merged.key_U):,}"
            )
        return merged

    def parameter(self, name: str, options: Options) -> Parameter:
        """Raises: ConfigError naming the table."""
        try:
            first(self.init)
            columns, buckets = _integer("columns", self.columns), _integer("buckets", self.buckets)
            life = {field: _integer(field, getattr(self, field) or 0) for field in ("admit", "ttl", "rows_max")}
            if not isinstance(self.rowwise, bool | np.bool_):
                raise ConfigError(f"rowwise: expected True or False, got {self.rowwise!r}")
            if not buckets:  # so parameters say that they are no tables
                raise ConfigError("buckets: expected at least 1, got 0")
            return Parameter(
                name, (0, columns), "float32", options, buckets, self.init, rowwise=bool(self.rowwise), **life
            )
        except ConfigError as error:
            raise ConfigError(f"table {name!r}: {error}") from None


def _integer(field: str, value: Any) -> int:
    if not isinstance(value, int | np.integer):
        raise ConfigError(f"{field}: expected an integer, got {value!r}")
    return int(value)


@dataclass(frozen=True, slots=True, eq=False)
class Rows:
    """The gradient of a table's rows, in place of an array in `push` and `push_pull`.

    ids: as they were pulled, of any shape, each as often as it comes; grads: of the same shape and one axis more, the
    columns. Gradients of one id are summed.
    """

    ids: Any
    grads: Any

    def merged(self, table: Parameter, last: Lookup | None = None, what: str = "") -> Merged:
        """Each id once. last: what was pulled, mostly of the same ids. what: they are for, if not for a push. Raises:
        ConfigError naming the table, what was expected, what came."""
        what = what or f"push of {table.name!r}"
        if not table.buckets:
            raise ConfigError(f"{what}: expected an array of shape {table.shape}, got rows; it is no table")
        words, grads = words_of(what, self.ids), np.asarray(self.grads)
        shape = (*words.shape, table.shape[1])
        if grads.shape != shape:
            raise ConfigError(f"{what}: expected rows of shape {shape}, as its ids, got {grads.shape}")
        if grads.dtype.kind not in "fiu" and grads.dtype.name != "bfloat16":
            raise ConfigError(f"{what}: expected real numbers, got {grads.dtype}")
        word_N = words.reshape(-1)
        is_last = last is not None and np.array_equal(word_N, last.word_N)
        key_U, place_N = (last.key_U, last.place_N) if last is not None and is_last else grouped(mix(word_N))
        grad_UD = np.zeros((len(key_U), table.shape[1]), np.float32)
        flat = np.ascontiguousarray(grads, np.float32).reshape(-1)
        kernels.sum_rows(place_N, flat, table.shape[1], grad_UD.reshape(-1))
        if last is not None and last.placeholders is not None:
            last.placeholders.discard_gradients(word_N, key_U, grad_UD)
        return Merged(key_U, grad_UD, edges_of(what, table, key_U))


@dataclass(frozen=True, slots=True, eq=False)
class Merged:
    """Ascending keys, the gradient of each, and where each bucket begins: `edge_B[b]` to `edge_B[b + 1]`."""

    key_U: UInt64
    grad_UD: Float32
    edge_B: list[int]

    def encode(self, bucket: int, frame: UInt8) -> None:
        """Writes what travels of one bucket."""
        begin, end = self.edge_B[bucket : bucket + 2]
        encode(self.key_U[begin:end], self.grad_UD[begin:end], frame)

    def nbytes(self, bucket: int) -> int:
        """Of what travels."""
        begin, end = self.edge_B[bucket : bucket + 2]
        return (end - begin) * (KEY_BYTES + 4 * int(self.grad_UD.shape[1]))


class Lookup:
    """The rows of one pull: each id travels once."""

    def __init__(self, what: str, table: Parameter, ids: Any) -> None:
        """Raises: ConfigError."""
        words = words_of(what, ids)
        self.word_N = words.reshape(-1)
        self.key_U, self.place_N = grouped(mix(self.word_N))
        self.edge_B = edges_of(what, table, self.key_U)
        self.row_UD = np.empty((len(self.key_U), table.shape[1]), np.float32)
        self._shape = (*words.shape, table.shape[1])
        self.placeholders = PlaceholderTracker() if has_placeholders(table) else None

    def keys(self, bucket: int) -> UInt64:
        """Of one bucket, ascending."""
        return self.key_U[self.edge_B[bucket] : self.edge_B[bucket + 1]]

    def take(self, bucket: int, rows: Array) -> None:
        """The values of one bucket, in the order of its keys. Raises: FrameError unless they are as many."""
        values = self.row_UD[self.edge_B[bucket] : self.edge_B[bucket + 1]].reshape(-1)
        if rows.nbytes != values.nbytes:  # NumPy would repeat a single one
            raise FrameError(f"rows of bucket {bucket}: expected {values.nbytes} bytes, got {rows.nbytes}")
        values[:] = rows.view(np.float32)

    def values(self) -> Float32:
        """A row for each id, in their shape."""
        if self.placeholders is not None:
            self.placeholders.record(self.word_N, self.key_U, self.row_UD)
        return np.take(self.row_UD, self.place_N, axis=0).reshape(self._shape)


def remember_lookups(latest: dict[str, Lookup], lookups: dict[str, Lookup]) -> None:
    """Make `lookups` a worker's latest lookup of each table, carrying over the table's placeholder tracker."""
    for name, lookup in lookups.items():
        lookup.placeholders = latest.get(name, lookup).placeholders
        latest[name] = lookup


def grouped(key_N: UInt64) -> tuple[UInt64, UInt32]:
    """Ascending keys, each once, and of every given one its place among them."""
    unique_N, place_N = np.empty(len(key_N), np.uint64), np.empty(len(key_N), np.uint32)
    count = kernels.group_keys(key_N, unique_N, place_N)
    return unique_N[:count], place_N


def edges_of(what: str, table: Parameter, key_U: UInt64) -> list[int]:
    """Where each bucket begins among ascending keys: they have the bucket in their highest bits. Raises: ConfigError
    for more rows of one than travel at once."""
    buckets, most = table.buckets, FRAME_BYTES_MAX // (KEY_BYTES + 4 * table.shape[1])
    shift = np.uint64(65 - buckets.bit_length())  # one bucket has no inner edges
    first_B: Int64 = np.searchsorted(key_U, np.arange(1, buckets, dtype=np.uint64) << shift)
    edge_B = [0, *first_B.tolist(), len(key_U)]
    if len(key_U) > most and (largest := int(np.diff(edge_B).max())) > most:
        raise ConfigError(
            f"{what}: expected at most {most:,} rows of a bucket at once, got {largest:,}; take fewer ids at a "
            f"time, or more than {buckets} buckets"
        )
    return edge_B
