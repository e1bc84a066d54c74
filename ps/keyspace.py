"""Parameters, their division into slices, and the placement of slices on shards.

A *slice* is the unit of placement, transfer, versioning, scheduling, checkpointing and migration. It is either a
contiguous range of one parameter or a bundle of small parameters with the same dtype and options. Slicing depends only
on the registered shapes, never on the number of shards, so every process derives the same slices.
"""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass, field
from functools import cache
from typing import Any, NamedTuple, TypeAlias

import numpy as np

from ps.errors import ConfigError
from ps.types import Array, Int64

SLICE_ELEMENTS_MIN, SLICE_ELEMENTS_MAX = 1 << 10, 1 << 20
BUNDLE_MEMBER_BYTES_MAX = 4 * 1024  # smaller parameters are bundled; codecs skip them by default
PARAMETER_ELEMENTS_MAX = 1 << 40
NAME_BYTES_MAX = 512
BUCKETS_MAX, COLUMNS_MAX = 4096, 1 << 16  # limits per embedding table
SLICE_ID_CACHE_SIZE = 16  # cached name lists; a training loop looks up the same few at every step

MASTER_DTYPE: dict[str, str] = {  # registered dtype -> dtype of the server's master copy and of transfers
    "float16": "float32",
    "bfloat16": "float32",
    "float32": "float32",
    "float64": "float64",
    **{f"{sign}int{bits}": f"{sign}int{bits}" for sign in ("", "u") for bits in (8, 16, 32, 64)},
}


@dataclass(frozen=True, slots=True)
class Options:
    """Per-parameter options. Only parameters with equal options can share a slice.

    Attributes:
        lr_scale: Multiplier for the learning rate.
        weight_decay: Overrides the optimizer's weight decay, unless None.
        push_compression: Overrides the run's push codec, unless None.
        pull_compression: Overrides the run's pull codec, unless None.
        frozen: The parameter can be pulled but not pushed.
        slice_elements: Maximum slice size, capped at `SLICE_ELEMENTS_MAX`. Slices end on row boundaries unless a single
            row is larger. Smaller slices spread over more servers; larger ones have less overhead.
    """

    lr_scale: float = 1.0
    weight_decay: float | None = None
    push_compression: str | None = None
    pull_compression: str | None = None
    frozen: bool = False
    slice_elements: int = SLICE_ELEMENTS_MAX

    def __post_init__(self) -> None:
        if not (math.isfinite(self.lr_scale) and self.lr_scale >= 0):
            raise ConfigError(f"options.lr_scale: expected a finite number >= 0, got {self.lr_scale}")
        if self.weight_decay is not None and not (math.isfinite(self.weight_decay) and self.weight_decay >= 0):
            raise ConfigError(f"options.weight_decay: expected a finite number >= 0 or None, got {self.weight_decay}")
        if self.slice_elements < SLICE_ELEMENTS_MIN:
            raise ConfigError(f"options.slice_elements: expected >= {SLICE_ELEMENTS_MIN}, got {self.slice_elements}")


@dataclass(frozen=True, slots=True)
class Parameter:
    """The description of a named tensor. `dtype` names the registered dtype, which pulls return.

    An embedding table (see `ps.tables`) has shape (0, columns). The fields from `buckets` to `rowwise` apply only to
    tables.
    """

    name: str
    shape: tuple[int, ...]
    dtype: str
    options: Options = Options()
    buckets: int = 0  # 0 for a dense array
    first: str = ""  # initializer spec for new rows
    admit: int = 1  # a row is created at this update of its id
    ttl: int = 0  # evict a row after this many clocks without a push; 0: never
    rows_max: int = 0  # 0: unlimited
    rowwise: bool = False  # Adagrad keeps one sum for each row
    master: str = field(init=False, repr=False, compare=False)  # dtype of the server's copy: float32, float64, integer
    trainable: bool = field(init=False, repr=False, compare=False)  # false: can be pulled but not pushed

    def __post_init__(self) -> None:
        if not self.name or len(self.name.encode()) > NAME_BYTES_MAX:
            raise ConfigError(f"parameter name: expected 1 to {NAME_BYTES_MAX} bytes, got {self.name[:40]!r}")
        if self.dtype not in MASTER_DTYPE:
            raise ConfigError(
                f"parameter {self.name!r}: expected dtype float16, bfloat16, float32, float64 or an integer, "
                f"got {self.dtype}; cast it before register"
            )
        if self.buckets:
            self._check_table()
        if min(self.shape, default=0) < 0 or self.size > PARAMETER_ELEMENTS_MAX:
            raise ConfigError(
                f"parameter {self.name!r}: expected at most {PARAMETER_ELEMENTS_MAX} elements, got shape {self.shape}"
            )
        master = MASTER_DTYPE[self.dtype]
        object.__setattr__(self, "master", master)
        object.__setattr__(self, "trainable", not self.options.frozen and master.startswith("float"))

    def _check_table(self) -> None:
        if not (0 < self.buckets <= BUCKETS_MAX and self.buckets.bit_count() == 1):
            raise ConfigError(f"buckets: expected a power of two up to {BUCKETS_MAX}, got {self.buckets}")
        if not (self.dtype == "float32" and len(self.shape) == 2 and self.shape[0] == 0):
            raise ConfigError(f"table {self.name!r}: expected (0, columns) float32, got {self.shape} {self.dtype}")
        if not 1 <= self.shape[1] <= COLUMNS_MAX:
            raise ConfigError(f"columns: expected 1 to {COLUMNS_MAX}, got {self.shape[1]}")
        limits = (("admit", 1), ("ttl", 1), ("rows_max", self.buckets))  # at least one row per bucket
        for name, minimum in limits:
            value, maximum = getattr(self, name), minimum * (2**31 - 1)
            if not minimum <= value <= maximum and (value or name == "admit"):
                raise ConfigError(f"{name}: expected {minimum} to {maximum}, got {value}")

    @property
    def size(self) -> int:
        """The number of elements."""
        return math.prod(self.shape)

    @classmethod
    def from_array(cls, name: str, values: Array, options: Options = Options()) -> Parameter:
        """Describe a parameter by the shape and dtype of its initial array."""
        return cls(name, tuple(values.shape), _dtype_name(values.dtype), options)


class Piece(NamedTuple):
    """Elements [start, stop) of one parameter, flat in C order, at `offset` in its slice."""

    parameter: int  # index in Keyspace.parameters
    start: int
    stop: int
    offset: int


@dataclass(frozen=True, slots=True)
class Slice:
    """The unit of placement, transfer and versioning. `size` counts elements of `dtype`, the master dtype."""

    pieces: tuple[Piece, ...]
    size: int
    dtype: str
    options: Options
    trainable: bool
    columns: int  # width as a matrix: the parameter's row length if the slice holds whole rows, else `size`
    smallest: int  # size of the smallest parameter in the slice
    table: Parameter | None = None  # set if the slice is a table bucket, which has size 0 and grows on demand
    bucket: int = -1  # bucket index within the table
    nbytes: int = field(init=False, compare=False)  # precomputed, like `is_float`, because every frame needs it
    is_float: bool = field(init=False, compare=False)

    def __post_init__(self) -> None:
        object.__setattr__(self, "is_float", self.dtype.startswith("float"))
        object.__setattr__(self, "nbytes", self.size * np.dtype(self.dtype).itemsize)

    @property
    def rows(self) -> int:
        return self.size // self.columns if self.columns else 1


BundleKey: TypeAlias = tuple[str, Options, bool]  # (dtype, options, trainable), shared by all members of a bundle


@dataclass
class Keyspace:
    """The append-only list of registered parameters and their slices."""

    parameters: list[Parameter] = field(default_factory=list)
    slices: list[Slice] = field(default_factory=list)
    slices_of: dict[str, range] = field(default_factory=dict)  # parameter name -> ids of its slices
    index_of: dict[str, int] = field(default_factory=dict)  # parameter name -> index in parameters
    tables: dict[str, Parameter] = field(default_factory=dict)  # by name
    # parameters owned by other stages of this worker's pipeline
    other_stage_names: set[str] = field(default_factory=set)
    _slice_id_cache: dict[tuple[str, ...], list[int]] = field(default_factory=dict, repr=False, compare=False)

    def extend(self, batch: Sequence[Parameter]) -> range:
        """Append the parameters of one registration and return the ids of their slices.

        Raises:
            ConfigError: A name is repeated or already registered. Nothing is added in that case.
        """
        names = {parameter.name for parameter in batch}
        if len(names) < len(batch) or not self.index_of.keys().isdisjoint(names):
            counts = Counter(parameter.name for parameter in batch)
            name = next(p.name for p in batch if p.name in self.index_of or counts[p.name] > 1)
            raise ConfigError(f"parameter {name!r}: expected a new name, got one that is registered")
        first_slice, first_parameter = len(self.slices), len(self.parameters)
        self.parameters.extend(batch)
        self.index_of.update((parameter.name, index) for index, parameter in enumerate(batch, first_parameter))
        self.tables.update((parameter.name, parameter) for parameter in batch if parameter.buckets)
        for new_slice in _make_slices(batch, first_parameter):
            ids = range(len(self.slices), len(self.slices) + 1)
            for piece in new_slice.pieces:
                name = self.parameters[piece.parameter].name
                before = self.slices_of.get(name)
                self.slices_of[name] = ids if before is None else range(before.start, ids.stop)
            self.slices.append(new_slice)
        return range(first_slice, len(self.slices))

    def names(self, requested: Iterable[str] | None) -> list[str]:
        """Validate parameter names and return them as a list. None selects all dense parameters of this stage.

        Raises:
            ConfigError: The argument is a single string, or a name is not registered.
        """
        if requested is None:
            if not (self.tables or self.other_stage_names):
                return list(self.index_of)
            return [name for name in self.index_of if name not in self.tables and name not in self.other_stage_names]
        if isinstance(requested, str):
            raise ConfigError(f"names: expected a list of names, got the string {requested!r}; write [{requested!r}]")
        names = list(requested)
        for name in names:
            if name not in self.slices_of:
                raise self._unknown_name_error(name)
        return names

    def parameter(self, name: str) -> Parameter:
        """Look up a parameter by name. Raises ConfigError if it is not registered."""
        index = self.index_of.get(name)
        if index is None:
            raise self._unknown_name_error(name)
        return self.parameters[index]

    def slice_ids(self, names: Iterable[str]) -> list[int]:
        """Return the sorted, unique ids of the slices that hold these parameters. The list is cached; do not modify it.

        Raises:
            ConfigError: A name is not registered.
        """
        key = tuple(names)
        ids = self._slice_id_cache.get(key)
        if ids is None:
            try:
                ranges = {self.slices_of[name] for name in key}  # members of a bundle share one range
            except KeyError as error:
                raise self._unknown_name_error(error.args[0]) from None
            if len(self._slice_id_cache) >= SLICE_ID_CACHE_SIZE:
                self._slice_id_cache.clear()
            ids = self._slice_id_cache[key] = sorted({slice_id for ids in ranges for slice_id in ids})
        return ids

    def _unknown_name_error(self, name: str) -> ConfigError:
        known = ", ".join(sorted(self.index_of)[:8]) or "none yet: call register first"
        return ConfigError(f"parameter {name!r}: expected a registered name ({known}), got an unknown one")

    def describe(self, slice_id: int) -> str:
        """Return a slice's name for messages, such as `'w1'[0:512]` or `bundle of 3 ('b1' ...)`."""
        pieces = self.slices[slice_id].pieces
        first = self.parameters[pieces[0].parameter]
        if first.buckets:
            return f"{first.name!r}, bucket {self.slices[slice_id].bucket}"
        if len(pieces) > 1:
            return f"bundle of {len(pieces)} ({first.name!r} ...)"
        if pieces[0].stop - pieces[0].start == first.size:
            return repr(first.name)
        return f"{first.name!r}[{pieces[0].start}:{pieces[0].stop}]"


def _make_slices(batch: Sequence[Parameter], first: int) -> Iterator[Slice]:
    """Split the large parameters of a registration and bundle the small ones, in order of first appearance."""
    bundles: dict[BundleKey, list[Piece]] = {}
    slices: list[tuple[int, Slice]] = []  # (index of first parameter, slice)
    # many parameters share a shape
    layout_cache: dict[tuple[tuple[int, ...], str, Options], tuple[BundleKey, int, bool]] = {}

    def finish_bundle(key: BundleKey) -> None:
        pieces = tuple(bundles.pop(key))
        size = pieces[-1].offset + pieces[-1].stop
        columns = _columns(batch[pieces[0].parameter - first], size) if len(pieces) == 1 else size
        slices.append((pieces[0].parameter, Slice(pieces, size, *key, columns, min(piece.stop for piece in pieces))))

    for index, parameter in enumerate(batch, first):
        if parameter.buckets:
            common = ((Piece(index, 0, 0, 0),), 0, parameter.master, parameter.options, parameter.trainable)
            buckets = range(parameter.buckets)
            slices += [(index, Slice(*common, parameter.shape[1], 0, parameter, bucket)) for bucket in buckets]
            continue
        signature = parameter.shape, parameter.dtype, parameter.options
        if (layout := layout_cache.get(signature)) is None:
            size, dtype = parameter.size, parameter.master
            is_small = size * np.dtype(dtype).itemsize < BUNDLE_MEMBER_BYTES_MAX
            layout = layout_cache[signature] = (dtype, parameter.options, parameter.trainable), size, is_small
        key, size, is_small = layout
        if is_small:
            members = bundles.get(key)
            if members is None:
                members = bundles[key] = []
            offset = members[-1].offset + members[-1].stop if members else 0
            members.append(Piece(index, 0, size, offset))
            if offset + size > min(parameter.options.slice_elements, SLICE_ELEMENTS_MAX) // 4:
                finish_bundle(key)
        else:
            for start, stop in _split_ranges(parameter):
                columns = _columns(parameter, stop - start)
                slices.append((index, Slice((Piece(index, start, stop, 0),), stop - start, *key, columns, size)))
    for key in list(bundles):
        finish_bundle(key)
    slices.sort(key=lambda entry: entry[0])  # a stable sort keeps each parameter's slices in order
    return iter([entry[1] for entry in slices])


def _columns(parameter: Parameter, size: int) -> int:
    """Return the parameter's row length (all axes but the first), or `size` if the slice does not hold whole rows."""
    row = math.prod(parameter.shape[1:])
    return row if len(parameter.shape) > 1 and row and size % row == 0 else size


def _split_ranges(parameter: Parameter) -> Iterator[tuple[int, int]]:
    """Split a parameter into ranges of at most `slice_elements`, on row boundaries unless a row is larger."""
    row = math.prod(parameter.shape[1:]) if parameter.shape else 1
    limit = min(parameter.options.slice_elements, SLICE_ELEMENTS_MAX)
    step = limit // row * row if row <= limit else 0
    if step:
        yield from ((s, min(s + step, parameter.size)) for s in range(0, parameter.size, step))
        return
    for row_start in range(0, parameter.size, row):
        for start in range(row_start, row_start + row, limit):
            yield start, min(start + limit, row_start + row)


@dataclass(frozen=True, slots=True)
class PlacementMap:
    """The assignment of slices to shards.

    Attributes:
        epoch: Increases with every change.
        shards: The number of shards.
        shard_S: The shard of each slice.
        load_H: The bytes on each shard.
    """

    epoch: int
    shards: int
    shard_S: Int64
    load_H: Int64

    def slices_on(self, shard: int) -> Int64:
        """Return the sorted ids of the slices on a shard."""
        return np.flatnonzero(self.shard_S == shard)


def place_slices(slices: Sequence[Slice], before: PlacementMap) -> PlacementMap:
    """Extend the placement `before`, assigning each new slice to the shard with the fewest bytes.

    Adjacent slices, whose gradients are sent at the same time, thus go to different servers. The result is
    deterministic, so every process computes the same map. For the first registration, max load <= mean load + the
    largest slice. Table buckets grow equally and are assigned round-robin, with each table starting one shard later.
    """
    new, load_H = slices[len(before.shard_S) :], before.load_H.copy()
    shard_E = np.empty(len(new), np.int64)
    for index, item in enumerate(new):
        if item.table is None:
            target = int(np.argmin(load_H))
        else:
            target = (item.pieces[0].parameter + item.bucket) % before.shards
        shard_E[index] = target
        load_H[target] += max(item.nbytes, 1)
    return PlacementMap(before.epoch + 1, before.shards, np.concatenate((before.shard_S, shard_E)), load_H)


def empty_map(shards: int) -> PlacementMap:
    """Return the placement at epoch 0, before any registration."""
    return PlacementMap(0, shards, np.empty(0, np.int64), np.zeros(shards, np.int64))


@cache
def _dtype_name(dtype: np.dtype[Any]) -> str:
    """Return the dtype's name. NumPy recomputes it on every access, which would dominate large registrations."""
    return dtype.name


@cache
def numpy_dtype(name: str) -> np.dtype[Any]:
    """Return the NumPy dtype with this name. bfloat16 comes from ml_dtypes."""
    if name == "bfloat16":
        import ml_dtypes  # imported lazily because only bfloat16 needs it

        bfloat16: np.dtype[Any] = np.dtype(ml_dtypes.bfloat16)
        return bfloat16
    return np.dtype(name)
