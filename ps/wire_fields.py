"""Kinds of fields: how a value becomes what MessagePack takes, and how what arrives is checked.

A dataclass lists its fields with a kind (`clock: Annotated[int, COUNT]`). Lists of numbers travel as little-endian
bytes. What comes with every step is read by a function made for its class alone, if it is right; all else by the
general way, which words the error.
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

SHORT_BYTES = 512  # of a header, whose claims of lengths can take no memory worth a look ahead


@dataclass(frozen=True, slots=True)
class Kind:
    """One kind of field: how it is packed, and how what arrives is checked. `expected` is its wording in errors.

    quickly: the same in code, on a value `{0}`, for what comes with every step: a test that only what is right passes,
    what is made of it, and how it is packed.
    """

    expected: str
    pack: Callable[[Any], Any]
    unpack: Callable[[Any], Any]  # raises ValueError, TypeError
    quickly: tuple[str, str, str] | None = None


def _integer(low: int, high: int) -> Kind:
    def unpack(value: Any) -> int:
        if type(value) is not int or not low <= value <= high:
            raise ValueError
        return value

    quickly = f"type({{0}}) is int and {low} <= {{0}} <= {high}", "{0}", "{0}"
    return Kind(f"an integer in [{low}, {high}]", int, unpack, quickly)


def _real(value: Any) -> float:
    if type(value) is not float or not math.isfinite(value):
        raise ValueError
    return value


def _flag(value: Any) -> bool:
    if type(value) is not bool:
        raise ValueError
    return value


def text(bytes_max: int) -> Kind:
    """A UTF-8 string of at most `bytes_max` bytes."""

    def unpack(value: Any) -> str:
        if type(value) is not str or len(value.encode()) > bytes_max:
            raise ValueError
        return value

    return Kind(f"text of at most {bytes_max} bytes", str, unpack)


NOT_NEGATIVE = bytes(range(128))  # what the last byte of a little-endian number may be


class _Forms(dict[int, struct.Struct]):
    """How so many numbers lie one after the other."""

    def __missing__(self, count: int) -> struct.Struct:
        form = struct.Struct(f"<{count}q")
        if count <= FORMS_MAX:  # who says how many may be a stranger
            self[count] = form
        return form


FORMS, FORMS_MAX = _Forms(), 4096


def _unpack_numbers(value: Any) -> list[int]:
    """They are as expected when all bytes that have a sign are allowed: far cheaper than min()."""
    if type(value) is not bytes or value[7::8].strip(NOT_NEGATIVE) or len(value) % 8:
        raise ValueError
    return list(FORMS[len(value) // 8].unpack(value))


def _unpack_array(value: Any) -> Any:
    """As `_unpack_numbers`."""
    if type(value) is not bytes or value[7::8].strip(NOT_NEGATIVE):
        raise ValueError
    return np.frombuffer(value, "<i8").astype(np.int64, copy=False)  # raises ValueError for half a number


def _small(expected: str, allowed: bytes) -> Kind:
    """A list of numbers that take a byte each."""

    def unpack(value: Any) -> list[int]:
        if type(value) is not bytes or value.strip(allowed):
            raise ValueError
        return list(value)

    literal = repr(allowed).replace("{", "{{").replace("}", "}}")
    quickly = f"type({{0}}) is bytes and not {{0}}.strip({literal})", "list({0})", "bytes({0})"
    return Kind(f"packed |u1 {expected}", bytes, unpack, quickly)


INT64 = _integer(-(2**63), 2**63 - 1)
COUNT_MAX = 2**62
COUNT = _integer(0, COUNT_MAX)  # clocks, versions, numbers, ids: one more is still an int64
RANK = _integer(-1, 2**31 - 1)  # -1: nobody in particular
REAL = Kind("a finite float", float, _real, ("type({0}) is float and isfinite({0})", "{0}", "float({0})"))
FLAG = Kind("a boolean", bool, _flag, ("type({0}) is bool", "{0}", "{0}"))
COUNTS_E = Kind(  # a list: most have few entries
    "packed <i8 >= 0",
    lambda value: FORMS[len(value)].pack(*value),
    _unpack_numbers,
    (
        "type({0}) is bytes and not {0}[7::8].strip(NOT_NEGATIVE)",
        "list(FORMS[len({0}) >> 3].unpack({0}))",
        "FORMS[len({0})].pack(*{0})",
    ),
)
IDS_E = COUNTS_E  # slice ids, ascending order is the sender's business
ARRAY = Kind(
    "an array of packed <i8 >= 0", lambda value: np.asarray(value, "<i8").tobytes(), _unpack_array
)  # for very many
CODES_E = _small(">= 1 and <= 3", bytes((1, 2, 3)))
CODECS_K = _small(">= 0", bytes(range(256)))


def listing(of: type[Any], count_max: int) -> Kind:
    """A list of at most `count_max` dataclasses of one class, each packed as a tuple of its own fields."""

    def pack(value: Any) -> list[Any]:
        return [pack_fields(item) for item in value]

    def unpack(value: Any) -> tuple[Any, ...]:
        if type(value) is not list or len(value) > count_max:
            raise ValueError
        return tuple(unpack_fields(of, item) for item in value)

    return Kind(f"a list of at most {count_max} {of.__name__}", pack, unpack)


def table(of: type[Any], count_max: int) -> Kind:
    """As `listing`, for very many that are alike but for their first field: what many of them share travels once.

    Many peers send the same one, so the last that came is read once.
    """

    def pack(value: Any) -> bytes:
        first, *rest = LAYOUTS[of].names
        form_of, firsts = attrgetter(*rest), attrgetter(first)
        forms: dict[Any, int] = {}
        form_P = np.array([forms.setdefault(form_of(item), len(forms)) for item in value], "<i4")
        shown = {number: item for item, number in zip(value, form_P.tolist(), strict=True)}
        alike = [pack_fields(shown[number])[1:] for number in range(len(forms))]
        packed: bytes = msgpack.packb([[firsts(item) for item in value], alike, form_P.tobytes()])
        return packed

    @lru_cache(maxsize=1)
    def read(packed: bytes) -> tuple[Any, ...]:
        firsts, alike, places = unpacked(packed)
        form_P = np.frombuffer(places, "<i4")
        if not type(firsts) is type(alike) is list or not len(form_P) == len(firsts) <= count_max:
            raise ValueError
        if len(form_P) and not 0 <= form_P.min() <= form_P.max() < len(alike):
            raise ValueError
        layout = LAYOUTS[of]
        forms = [_unpack_each(of, layout.names[1:], layout.kinds[1:], form) for form in alike]
        names = _unpack_each(of, layout.names[:1] * len(firsts), layout.kinds[:1] * len(firsts), firsts)
        return tuple(of(name, *forms[number]) for name, number in zip(names, form_P.tolist(), strict=True))

    def unpack(value: Any) -> tuple[Any, ...]:
        if type(value) is not bytes:
            raise ValueError
        return read(value)

    return Kind(f"a table of at most {count_max} {of.__name__}", pack, unpack)


def optional(kind: Kind) -> Kind:
    """None, or a value of `kind`."""
    return Kind(
        f"none or {kind.expected}",
        lambda value: None if value is None else kind.pack(value),
        lambda value: None if value is None else kind.unpack(value),
    )


def tuple_of(kind: Kind, count_max: int) -> Kind:
    """A tuple of at most `count_max` values of `kind`."""

    def unpack(value: Any) -> tuple[Any, ...]:
        if type(value) is not list or len(value) > count_max:
            raise ValueError
        return tuple(kind.unpack(item) for item in value)

    return Kind(f"a list of at most {count_max}: {kind.expected}", lambda value: [kind.pack(v) for v in value], unpack)


@dataclass(frozen=True, slots=True)
class Layout:
    """What is known of a message class: its fields with their kinds, and which of them are parallel.

    pack: gives a list of a code and its fields. read: makes an instance of such a list, None where some is not right.
    """

    names: tuple[str, ...]
    kinds: tuple[Kind, ...]
    parallel: tuple[tuple[int, ...], ...]  # places of fields that must agree in length
    per_entry: tuple[int, ...]  # places of fields with as many entries as the slices (`_E`), or none
    entries: int  # place of a field with one entry per slice, or -1
    pack: Callable[[int, Any], list[Any]]
    read: Callable[[Any], Any]


class _Layouts(dict[type[Any], Layout]):
    """Shared by the threads of a process: each entry is set once, whole."""

    def __missing__(self, cls: type[Any]) -> Layout:
        self[cls] = _layout(cls)
        return self[cls]


LAYOUTS = _Layouts()


def _layout(cls: type[Any]) -> Layout:
    """What the annotations of a message class say.

    A field whose name ends in `_E` (one entry per slice) or `_P` is parallel to all others of that ending; one that
    ends in `_K` is as long as those of `_E`, or empty.
    """
    hints = get_type_hints(cls, include_extras=True)
    names = tuple(f.name for f in fields(cls))
    kinds = tuple(hints[name].__metadata__[0] for name in names)
    assert all(isinstance(kind, Kind) for kind in kinds), cls
    places = {axis: tuple(i for i, name in enumerate(names) if name.endswith(axis)) for axis in ("_E", "_P", "_K")}
    assert places["_E"] or not places["_K"], cls
    parallel = tuple(places[axis] for axis in ("_E", "_P") if len(places[axis]) > 1)
    axes = parallel, places["_K"], places["_E"][0] if places["_E"] else -1
    return Layout(names, kinds, *axes, *_made_for(cls, names, kinds, *axes))


def _made_for(
    cls: type[Any],
    names: tuple[str, ...],
    kinds: tuple[Kind, ...],
    parallel: tuple[tuple[int, ...], ...],
    per_entry: tuple[int, ...],
    entries: int,
) -> tuple[Callable[[int, Any], list[Any]], Callable[[Any], Any]]:
    """`Layout.pack` and `Layout.read`: one call for a message, where a call for each field would take most of the time.

    A class with a field that is not checked quickly is read the general way.
    """
    known: dict[str, Any] = {f"pack_{i}": kind.pack for i, kind in enumerate(kinds)}
    known |= {"cls": cls, "isfinite": math.isfinite, "NOT_NEGATIVE": NOT_NEGATIVE, "FORMS": FORMS}
    packed = [
        (kind.quickly[2] if kind.quickly else f"pack_{i}({{0}})").format(f"message.{name}")
        for i, (name, kind) in enumerate(zip(names, kinds, strict=True))
    ]
    lines = [f"def pack(code, message): return [code, {', '.join(packed)}]", "def read(values):"]
    if kinds and all(kind.quickly for kind in kinds):
        each = [(f"v{i}", *kind.quickly) for i, kind in enumerate(kinds) if kind.quickly]
        lengths = [" == ".join(f"len(v{place})" for place in places) for places in parallel]
        lengths += [f"(not v{place} or len(v{place}) == len(v{entries}))" for place in per_entry]
        given = ", ".join(name for name, *_ in each)
        lines += [
            f" _, {given} = values",
            f" if {' and '.join(test.format(name) for name, test, _, _ in each)}:",
            *(f"  {name} = {make.format(name)}" for name, _, make, _ in each if make != "{0}"),
            f"  if {' and '.join(lengths) or True}: return cls({given})",
        ]
    lines.append(" return None")
    exec("\n".join(lines), known)  # of nothing but the names and kinds of fields
    return known["pack"], known["read"]


def pack_fields(message: Any) -> list[Any]:
    """What MessagePack takes of a dataclass whose fields have kinds; `unpack_fields` makes it of that again."""
    layout = LAYOUTS[type(message)]
    return [kind.pack(getattr(message, name)) for name, kind in zip(layout.names, layout.kinds, strict=True)]


def unpack_fields(cls: type[M], values: Any) -> M:
    """The inverse of `pack_fields`. Raises: FrameError naming class and field, what was expected and what came."""
    layout = LAYOUTS[cls]
    checked = _unpack_each(cls, layout.names, layout.kinds, values)
    _check_lengths(cls, layout, checked)
    return cls(*checked)


def _unpack_each(cls: type[Any], names: Sequence[str], kinds: Sequence[Kind], values: Any) -> list[Any]:
    if type(values) is not list or len(values) != len(names):
        raise FrameError(f"{cls.__name__}: expected {len(names)} fields, got {short(values)}")
    checked: list[Any] = []
    try:
        for kind, value in zip(kinds, values, strict=True):
            checked.append(kind.unpack(value))
    except (ValueError, TypeError):
        bad = len(checked)
        what = f"{cls.__name__}.{names[bad]}: expected {kinds[bad].expected}, got {short(values[bad])}"
        raise FrameError(what) from None
    return checked


def _check_lengths(cls: type[Any], layout: Layout, values: list[Any]) -> None:
    for places in layout.parallel:
        length = len(values[places[0]])
        for place in places:
            if len(values[place]) != length:
                lengths = {layout.names[place]: len(values[place]) for place in places}
                raise FrameError(f"{cls.__name__}: expected arrays of equal length, got {lengths}")
    for place in layout.per_entry:
        length, entries = len(values[place]), len(values[layout.entries])
        if length not in (0, entries):
            raise FrameError(f"{cls.__name__}.{layout.names[place]}: expected 0 or {entries} entries, got {length}")


def short(value: Any) -> str:
    if isinstance(value, bytes | list | dict):
        return f"{type(value).__name__} of length {len(value)}"
    return repr(value[:60] if isinstance(value, str) else value)[:60]


def unpacked(packed: bytes) -> Any:
    """Raises: ValueError naming what msgpack raises: many kinds, all meaning the same here."""
    if len(packed) <= SHORT_BYTES:
        try:
            return msgpack.unpackb(packed, strict_map_key=True, use_list=True)
        except Exception:
            pass
    try:
        walk = msgpack.Unpacker(max_buffer_size=max(len(packed), 1))
        walk.feed(packed)
        walk.skip()  # lengths that are claimed and not there end here, before anything is made of them
        return msgpack.unpackb(packed, strict_map_key=True, use_list=True)
    except Exception as error:
        raise ValueError(type(error).__name__) from None
