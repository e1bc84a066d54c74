"""Field types for wire messages: conversion to MessagePack values and validation of received ones.

A dataclass annotates each field with its type, as in `clock: Annotated[int, COUNT]`. Integer lists are packed as
little-endian bytes. Messages on the hot path are decoded by a function generated for their class. All other messages,
and invalid ones, take the generic path, which produces the error text.
"""

from __future__ import annotations

import math
import struct
from collections.abc import Callable, Sequence
from dataclasses import dataclass, fields
from functools import lru_cache
from operator import attrgetter
from typing import Any, TypeVar, get_type_hints

import msgpack
import numpy as np

from ps.errors import FrameError

M = TypeVar("M")

SHORT_BYTES = 512  # a header this short cannot claim enough memory to need a length pre-scan


@dataclass(frozen=True, slots=True)
class FieldType:
    """The packing and validation rules for one type of message field.

    Attributes:
        expected: Description of the valid values, for error messages.
        fast_path: Source templates over a value `{0}` for generated code: (validity test, unpack, pack).
    """

    expected: str
    pack: Callable[[Any], Any]
    unpack: Callable[[Any], Any]  # raises ValueError, TypeError
    fast_path: tuple[str, str, str] | None = None


def _integer(low: int, high: int) -> FieldType:
    def unpack(value: Any) -> int:
        if type(value) is not int or not low <= value <= high:
            raise ValueError
        return value

    fast_path = f"type({{0}}) is int and {low} <= {{0}} <= {high}", "{0}", "{0}"
    return FieldType(f"an integer in [{low}, {high}]", int, unpack, fast_path)


def _real(value: Any) -> float:
    if type(value) is not float or not math.isfinite(value):
        raise ValueError
    return value


def _flag(value: Any) -> bool:
    if type(value) is not bool:
        raise ValueError
    return value


def text(bytes_max: int) -> FieldType:
    """Return the field type for a UTF-8 string of at most `bytes_max` bytes."""

    def unpack(value: Any) -> str:
        if type(value) is not str or len(value.encode()) > bytes_max:
            raise ValueError
        return value

    return FieldType(f"text of at most {bytes_max} bytes", str, unpack)


def blob(bytes_max: int) -> FieldType:
    """Return the field type for at most `bytes_max` opaque bytes."""

    def unpack(value: Any) -> bytes:
        if type(value) is not bytes or len(value) > bytes_max:
            raise ValueError
        return value

    return FieldType(f"at most {bytes_max} bytes", bytes, unpack)


NOT_NEGATIVE = bytes(range(128))  # valid last bytes of a non-negative little-endian integer


class _Int64Formats(dict[int, struct.Struct]):
    """A cache of `struct` formats for packed int64 lists, keyed by list length."""

    def __missing__(self, count: int) -> struct.Struct:
        packer = struct.Struct(f"<{count}q")
        if count <= CACHED_FORMATS_MAX:  # bound the cache: the count may come from an unauthenticated peer
            self[count] = packer
        return packer


FORMS, CACHED_FORMATS_MAX = _Int64Formats(), 4096


def _unpack_numbers(value: Any) -> list[int]:
    """Unpack a list of non-negative int64 values. Checking the sign bytes is much faster than calling min()."""
    if type(value) is not bytes or value[7::8].strip(NOT_NEGATIVE) or len(value) % 8:
        raise ValueError
    return list(FORMS[len(value) // 8].unpack(value))


def _unpack_array(value: Any) -> Any:
    """Unpack non-negative int64 values into a NumPy array."""
    if type(value) is not bytes or value[7::8].strip(NOT_NEGATIVE):
        raise ValueError
    return np.frombuffer(value, "<i8").astype(np.int64, copy=False)  # raises ValueError for a truncated integer


def _byte_list(expected: str, allowed: bytes) -> FieldType:
    """Return the field type for a list of one-byte integers drawn from `allowed`."""

    def unpack(value: Any) -> list[int]:
        if type(value) is not bytes or value.strip(allowed):
            raise ValueError
        return list(value)

    literal = repr(allowed).replace("{", "{{").replace("}", "}}")
    fast_path = f"type({{0}}) is bytes and not {{0}}.strip({literal})", "list({0})", "bytes({0})"
    return FieldType(f"packed |u1 {expected}", bytes, unpack, fast_path)


INT64 = _integer(-(2**63), 2**63 - 1)
COUNT_MAX = 2**62
COUNT = _integer(0, COUNT_MAX)  # clocks, versions, sequence numbers and ids; adding 1 cannot overflow int64
RANK = _integer(-1, 2**31 - 1)  # -1 means no specific worker
REAL = FieldType("a finite float", float, _real, ("type({0}) is float and isfinite({0})", "{0}", "float({0})"))
FLAG = FieldType("a boolean", bool, _flag, ("type({0}) is bool", "{0}", "{0}"))
COUNTS_E = FieldType(  # decoded as a Python list, because most are short
    "packed <i8 >= 0",
    lambda value: FORMS[len(value)].pack(*value),
    _unpack_numbers,
    (
        "type({0}) is bytes and not {0}[7::8].strip(NOT_NEGATIVE)",
        "list(FORMS[len({0}) >> 3].unpack({0}))",
        "FORMS[len({0})].pack(*{0})",
    ),
)
IDS_E = COUNTS_E  # slice ids; their order is not validated
# Like COUNTS_E, but decoded as a NumPy array, for long lists.
ARRAY = FieldType("an array of packed <i8 >= 0", lambda value: np.asarray(value, "<i8").tobytes(), _unpack_array)
CODES_E = _byte_list(">= 1 and <= 3", bytes((1, 2, 3)))
CODECS_K = _byte_list(">= 0", bytes(range(256)))


def list_of(item_type: type[Any], count_max: int) -> FieldType:
    """Return the field type for at most `count_max` instances of a dataclass, each packed as a tuple of its fields."""

    def pack(value: Any) -> list[Any]:
        return [pack_fields(item) for item in value]

    def unpack(value: Any) -> tuple[Any, ...]:
        if type(value) is not list or len(value) > count_max:
            raise ValueError
        return tuple(unpack_fields(item_type, item) for item in value)

    return FieldType(f"a list of at most {count_max} {item_type.__name__}", pack, unpack)


def table(item_type: type[Any], count_max: int) -> FieldType:
    """Return the field type for a long list of dataclass instances that mostly differ only in their first field.

    Each distinct combination of the other fields is sent once. The last decoded list is cached, because many peers send
    the same one.
    """

    def pack(value: Any) -> bytes:
        first, *rest = LAYOUTS[item_type].names
        get_variant, first_fields = attrgetter(*rest), attrgetter(first)
        variants: dict[Any, int] = {}
        variant_P = np.array([variants.setdefault(get_variant(item), len(variants)) for item in value], "<i4")
        examples = {number: item for item, number in zip(value, variant_P.tolist(), strict=True)}
        packed_variants = [pack_fields(examples[number])[1:] for number in range(len(variants))]
        packed: bytes = msgpack.packb([[first_fields(item) for item in value], packed_variants, variant_P.tobytes()])
        return packed

    @lru_cache(maxsize=1)
    def read(packed: bytes) -> tuple[Any, ...]:
        first_fields, packed_variants, indices = safe_unpack(packed)
        variant_P = np.frombuffer(indices, "<i4")
        if (
            not type(first_fields) is type(packed_variants) is list
            or not len(variant_P) == len(first_fields) <= count_max
        ):
            raise ValueError
        if len(variant_P) and not 0 <= variant_P.min() <= variant_P.max() < len(packed_variants):
            raise ValueError
        layout = LAYOUTS[item_type]
        variants = [_unpack_each(item_type, layout.names[1:], layout.kinds[1:], variant) for variant in packed_variants]
        names = _unpack_each(
            item_type, layout.names[:1] * len(first_fields), layout.kinds[:1] * len(first_fields), first_fields
        )
        return tuple(item_type(name, *variants[number]) for name, number in zip(names, variant_P.tolist(), strict=True))

    def unpack(value: Any) -> tuple[Any, ...]:
        if type(value) is not bytes:
            raise ValueError
        return read(value)

    return FieldType(f"a table of at most {count_max} {item_type.__name__}", pack, unpack)


def optional(kind: FieldType) -> FieldType:
    """Return a field type that accepts None or a value of `kind`."""
    return FieldType(
        f"none or {kind.expected}",
        lambda value: None if value is None else kind.pack(value),
        lambda value: None if value is None else kind.unpack(value),
    )


def tuple_of(kind: FieldType, count_max: int) -> FieldType:
    """Return the field type for a tuple of at most `count_max` values of `kind`."""

    def unpack(value: Any) -> tuple[Any, ...]:
        if type(value) is not list or len(value) > count_max:
            raise ValueError
        return tuple(kind.unpack(item) for item in value)

    return FieldType(
        f"a list of at most {count_max}: {kind.expected}", lambda value: [kind.pack(v) for v in value], unpack
    )


@dataclass(frozen=True, slots=True)
class MessageLayout:
    """The wire layout of a message class: field names, field types and length constraints.

    Attributes:
        pack: Converts a code and a message to the list [code, field, ...].
        read: Builds a message from such a list, or returns None if the generic path must handle it.
    """

    names: tuple[str, ...]
    kinds: tuple[FieldType, ...]
    parallel: tuple[tuple[int, ...], ...]  # groups of field indices whose lengths must be equal
    per_entry: tuple[int, ...]  # indices of `_K` fields, which are empty or have one entry per slice
    entries: int  # index of a field with one entry per slice, or -1
    pack: Callable[[int, Any], list[Any]]
    read: Callable[[Any], Any]


class _Layouts(dict[type[Any], MessageLayout]):
    """A lazy cache of message layouts. It is thread-safe because only complete entries are stored."""

    def __missing__(self, cls: type[Any]) -> MessageLayout:
        self[cls] = _layout(cls)
        return self[cls]


LAYOUTS = _Layouts()


def _layout(cls: type[Any]) -> MessageLayout:
    """Derive the wire layout of a message class from its annotations.

    All `_E` fields (one entry per slice) must have the same length, and so must all `_P` fields. A `_K` field is empty
    or as long as the `_E` fields.
    """
    hints = get_type_hints(cls, include_extras=True)
    names = tuple(f.name for f in fields(cls))
    kinds = tuple(hints[name].__metadata__[0] for name in names)
    assert all(isinstance(kind, FieldType) for kind in kinds), cls
    indices = {axis: tuple(i for i, name in enumerate(names) if name.endswith(axis)) for axis in ("_E", "_P", "_K")}
    assert indices["_E"] or not indices["_K"], cls
    parallel = tuple(indices[axis] for axis in ("_E", "_P") if len(indices[axis]) > 1)
    axes = parallel, indices["_K"], indices["_E"][0] if indices["_E"] else -1
    return MessageLayout(names, kinds, *axes, *_generate_functions(cls, names, kinds, *axes))


def _generate_functions(
    cls: type[Any],
    names: tuple[str, ...],
    kinds: tuple[FieldType, ...],
    parallel: tuple[tuple[int, ...], ...],
    per_entry: tuple[int, ...],
    entries: int,
) -> tuple[Callable[[int, Any], list[Any]], Callable[[Any], Any]]:
    """Generate the `pack` and `read` functions of a message class, avoiding the cost of one call per field.

    If any field has no fast path, `read` always returns None, so the generic path is used.
    """
    namespace: dict[str, Any] = {f"pack_{i}": kind.pack for i, kind in enumerate(kinds)}
    namespace |= {"cls": cls, "isfinite": math.isfinite, "NOT_NEGATIVE": NOT_NEGATIVE, "FORMS": FORMS}
    packed = [
        (kind.fast_path[2] if kind.fast_path else f"pack_{i}({{0}})").format(f"message.{name}")
        for i, (name, kind) in enumerate(zip(names, kinds, strict=True))
    ]
    lines = [f"def pack(code, message): return [code, {', '.join(packed)}]", "def read(values):"]
    if kinds and all(kind.fast_path for kind in kinds):
        templates = [(f"v{i}", *kind.fast_path) for i, kind in enumerate(kinds) if kind.fast_path]
        lengths = [" == ".join(f"len(v{index})" for index in indices) for indices in parallel]
        lengths += [f"(not v{index} or len(v{index}) == len(v{entries}))" for index in per_entry]
        variables = ", ".join(name for name, *_ in templates)
        lines += [
            f" _, {variables} = values",
            f" if {' and '.join(test.format(name) for name, test, _, _ in templates)}:",
            *(f"  {name} = {make.format(name)}" for name, _, make, _ in templates if make != "{0}"),
            f"  if {' and '.join(lengths) or True}: return cls({variables})",
        ]
    lines.append(" return None")
    exec("\n".join(lines), namespace)  # the source is built only from field names and field types
    return namespace["pack"], namespace["read"]


def pack_fields(message: Any) -> list[Any]:
    """Convert the fields of an annotated dataclass to a list of MessagePack values."""
    layout = LAYOUTS[type(message)]
    return [kind.pack(getattr(message, name)) for name, kind in zip(layout.names, layout.kinds, strict=True)]


def unpack_fields(cls: type[M], values: Any) -> M:
    """Validate the output of `pack_fields` and rebuild the dataclass. Raise FrameError naming an invalid field."""
    layout = LAYOUTS[cls]
    checked = _unpack_each(cls, layout.names, layout.kinds, values)
    _check_lengths(cls, layout, checked)
    return cls(*checked)


def _unpack_each(cls: type[Any], names: Sequence[str], kinds: Sequence[FieldType], values: Any) -> list[Any]:
    if type(values) is not list or len(values) != len(names):
        raise FrameError(f"{cls.__name__}: expected {len(names)} fields, got {summarize(values)}")
    checked: list[Any] = []
    try:
        for kind, value in zip(kinds, values, strict=True):
            checked.append(kind.unpack(value))
    except (ValueError, TypeError):
        bad = len(checked)
        problem = f"{cls.__name__}.{names[bad]}: expected {kinds[bad].expected}, got {summarize(values[bad])}"
        raise FrameError(problem) from None
    return checked


def _check_lengths(cls: type[Any], layout: MessageLayout, values: list[Any]) -> None:
    for indices in layout.parallel:
        length = len(values[indices[0]])
        for index in indices:
            if len(values[index]) != length:
                lengths = {layout.names[index]: len(values[index]) for index in indices}
                raise FrameError(f"{cls.__name__}: expected arrays of equal length, got {lengths}")
    for index in layout.per_entry:
        length, entries = len(values[index]), len(values[layout.entries])
        if length not in (0, entries):
            raise FrameError(f"{cls.__name__}.{layout.names[index]}: expected 0 or {entries} entries, got {length}")


def summarize(value: Any) -> str:
    """Describe a value briefly for an error message, regardless of its size."""
    if isinstance(value, bytes | list | dict):
        return f"{type(value).__name__} of length {len(value)}"
    return repr(value[:60] if isinstance(value, str) else value)[:60]


def safe_unpack(packed: bytes) -> Any:
    """Parse untrusted MessagePack bytes.

    Any parse failure raises ValueError with the name of the original exception.
    """
    if len(packed) <= SHORT_BYTES:
        try:
            return msgpack.unpackb(packed, strict_map_key=True, use_list=True)
        except Exception:
            pass
    try:
        scanner = msgpack.Unpacker(max_buffer_size=max(len(packed), 1))
        scanner.feed(packed)
        scanner.skip()  # fails on a length that exceeds the data, before memory is allocated for it
        return msgpack.unpackb(packed, strict_map_key=True, use_list=True)
    except Exception as error:
        raise ValueError(type(error).__name__) from None
