"""The encoding of the values in a controller snapshot as MessagePack data.

A scalar is stored as it is. Any other value is a list of its kind and its contents, where the kind is the name of a
built-in type or an index into a table of classes and their field names. A value that occurs again is stored as a
reference, so shared objects stay shared. Decoding creates only built-in containers, arrays and objects of `ps` classes,
and calls no function that the data names.
"""

from __future__ import annotations

import dataclasses
import dis
from collections import Counter, deque
from collections.abc import Callable, Collection, Mapping, Sequence
from functools import cache, cached_property
from importlib import import_module
from itertools import chain, count
from typing import Any, NamedTuple

import numpy as np

SCALARS = frozenset({type(None), bool, int, float, str, bytes})
REFERENCE = "ref"


class SnapshotError(Exception):
    """A value cannot be saved, or a saved one does not match this release's classes."""


class Builtin(NamedTuple):
    """How a type is taken apart into a sequence of values, and rebuilt from it."""

    split: Callable[[Any], Any]
    join: Callable[[list[Any]], Any]


def _split_dict(value: dict[Any, Any]) -> Any:
    return chain.from_iterable(value.items())


def _join_dict(parts: list[Any]) -> dict[Any, Any]:
    return dict(zip(parts[::2], parts[1::2], strict=True))


BUILTINS: dict[type, Builtin] = {
    **{kind: Builtin(iter, kind) for kind in (list, tuple, set, frozenset)},
    dict: Builtin(_split_dict, _join_dict),
    Counter: Builtin(_split_dict, lambda parts: Counter(_join_dict(parts))),
    deque: Builtin(lambda value: (value.maxlen, *value), lambda parts: deque(parts[1:], parts[0])),
    range: Builtin(lambda value: (value.start, value.stop, value.step), lambda parts: range(*parts)),
    count: Builtin(lambda value: map(int, repr(value)[6:-1].split(",")), lambda parts: count(*parts)),
    bytearray: Builtin(lambda value: [bytes(value)], lambda parts: bytearray(parts[0])),
    np.ndarray: Builtin(
        lambda value: (value.tobytes(), value.dtype.str, *value.shape),
        lambda parts: np.frombuffer(parts[0], parts[1]).reshape(parts[2:]).copy(),
    ),
    **{
        kind: Builtin(lambda value: [value.item()], lambda parts, kind=kind: kind(parts[0]))  # type: ignore[misc]
        for kind in (np.int32, np.int64, np.float32, np.float64)
    },
}
BUILTINS_BY_NAME = {kind.__name__: builtin for kind, builtin in BUILTINS.items()}


@cache
def declared_fields(cls: Any) -> tuple[str, ...]:
    """Return the fields of a dataclass or named tuple, or the attributes that another class's constructor assigns."""
    if dataclasses.is_dataclass(cls):
        return tuple(field.name for field in dataclasses.fields(cls))
    if issubclass(cls, tuple):
        return tuple(cls._fields)
    return tuple({step.argval: 0 for step in dis.get_instructions(cls.__init__) if step.opname == "STORE_ATTR"})


def _is_supported(cls: type) -> bool:
    """Return whether a class belongs to `ps` and keeps all of its state in fields."""
    return cls.__module__.startswith("ps.") and (
        cls.__bases__ in ((object,), (tuple,)) or dataclasses.is_dataclass(cls)
    )


class Encoder:
    """The encoder of one snapshot's values.

    Args:
        known: Objects that the decoder already has, in the same order. They are stored as references.
        transient: The fields to omit, by class.
    """

    def __init__(self, known: Sequence[object], transient: Mapping[type, Collection[str]]) -> None:
        self.classes: list[list[str]] = []  # each is [module, name, *field names]
        self._transient = transient
        self._layouts: dict[type, tuple[int, list[str]]] = {}  # index in `classes`, and field names
        self._seen = list(known)  # keeps the values alive, so that their ids stay unique
        self._indices = {id(value): index for index, value in enumerate(known)}

    def encode(self, value: Any) -> Any:
        """Return a value as MessagePack data. Raises SnapshotError if it contains an unsupported type."""
        if type(value) in SCALARS:
            return value
        if (index := self._indices.get(id(value))) is not None:
            return [REFERENCE, index]
        if (builtin := BUILTINS.get(type(value))) is not None:
            encoded = [type(value).__name__, *map(self.encode, builtin.split(value))]
        else:
            encoded = self._encode_object(value)
        self._indices[id(value)] = len(self._seen)
        self._seen.append(value)
        return encoded

    def _encode_object(self, value: object) -> list[Any]:
        cls: Any = type(value)
        index, names = self._layouts.get(cls) or self._add_class(cls)
        for name in getattr(value, "__dict__", ()):
            if name not in declared_fields(cls) and not isinstance(getattr(cls, name, None), cached_property):
                raise SnapshotError(f"{cls.__name__}.{name} is not set by the constructor")
        return [index, *(self.encode(getattr(value, name)) for name in names)]

    def _add_class(self, cls: type) -> tuple[int, list[str]]:
        if not _is_supported(cls):
            raise SnapshotError(f"values of type {cls.__module__}.{cls.__qualname__} cannot be saved")
        names = [name for name in declared_fields(cls) if name not in self._transient.get(cls, ())]
        self._layouts[cls] = len(self.classes), names
        self.classes.append([cls.__module__, cls.__qualname__, *names])
        return self._layouts[cls]


class Decoder:
    """The decoder of one snapshot's values, which must be passed in the order in which they were encoded.

    Args:
        known, classes: See `Encoder`.
        blanks: For each class with transient fields, a function that creates an object with their initial values.
    """

    def __init__(
        self, known: Sequence[object], classes: list[list[str]], blanks: Mapping[type, Callable[[], Any]]
    ) -> None:
        self._seen = list(known)
        self._builders = [_object_builder(_find_class(module, name), names, blanks) for module, name, *names in classes]

    def decode(self, data: Any) -> Any:
        """Return the value that `data` encodes."""
        if not isinstance(data, list):
            return data
        kind, *parts = data
        if kind == REFERENCE:
            return self._seen[parts[0]]
        build = BUILTINS_BY_NAME[kind].join if isinstance(kind, str) else self._builders[kind]
        self._seen.append(value := build([self.decode(part) for part in parts]))
        return value


def _find_class(module: str, name: str) -> type:
    cls = getattr(import_module(module), name) if module.startswith("ps.") else None
    if not isinstance(cls, type) or not _is_supported(cls):
        raise SnapshotError(f"{module}.{name} is not a class of the controller's state")
    return cls


def _object_builder(cls: Any, names: list[str], blanks: Mapping[type, Callable[[], Any]]) -> Callable[[list[Any]], Any]:
    """Return a function that creates an object from the values of the named fields. Others get their defaults."""
    if unknown := set(names) - set(declared_fields(cls)):
        raise SnapshotError(f"{cls.__name__} has no field {min(unknown)}")
    defaults = (
        [] if cls in blanks else [(name, _default(cls, name)) for name in declared_fields(cls) if name not in names]
    )

    def build(values: list[Any]) -> Any:
        fields = dict(zip(names, values, strict=True)) | {name: default() for name, default in defaults}
        if issubclass(cls, tuple):
            return cls(**fields)
        built = blanks[cls]() if cls in blanks else object.__new__(cls)
        for name, value in fields.items():
            object.__setattr__(built, name, value)  # also for frozen dataclasses
        return built

    return build


def _default(cls: Any, name: str) -> Callable[[], Any]:
    """Return the factory of the default value of a field that was added after the snapshot was written."""
    field = getattr(cls, "__dataclass_fields__", {}).get(name)
    if field is not None and field.default_factory is not dataclasses.MISSING:
        return field.default_factory  # type: ignore[no-any-return]
    defaults = getattr(cls, "_field_defaults", vars(cls)) if field is None else {name: field.default}
    if defaults.get(name, dataclasses.MISSING) is dataclasses.MISSING:
        raise SnapshotError(f"{cls.__name__}.{name} is missing and has no default")
    return lambda: defaults[name]
