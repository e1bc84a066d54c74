"""A worker's state as a file: what `client.state()` gives, its arrays as tensors, the tree around them beside them."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

import msgpack
import numpy as np

from ps.checkpoint.process_files import Part, PartReader, write_part
from ps.checkpoint.store import Store
from ps.checkpoint.tensors import NAMES
from ps.errors import ConfigError
from ps.types import Array

TREE = "tree"  # the tensor that holds it, in MessagePack
ARRAY, TUPLE, INTEGER = range(3)  # what MessagePack has no word for


def write_state(store: Store, name: str, state: Mapping[str, Any]) -> Part:
    """Writes nested dicts, lists, tuples, None, numbers, text, bytes, and NumPy's arrays and scalars.

    Raises: OSError; ConfigError naming the part of the state that holds anything else.
    """
    tree = _Tree()
    roots = {}
    for key, value in state.items():
        try:
            roots[key] = tree.pack(value)
        except (TypeError, ValueError) as error:
            raise ConfigError(f"state {key!r}: {error}") from None
    return write_part(store, name, {TREE: np.frombuffer(tree.pack(roots), np.uint8), **tree.arrays})


def read_state(store: Store, name: str, begin: str = "") -> dict[str, Any]:
    """What `write_state` was given, of the states whose names begin so; nothing else is read.

    Raises: OSError; ConfigError for another file.
    """
    reader = PartReader(store, name)

    def unpack(data: bytes) -> Any:
        return msgpack.unpackb(data, ext_hook=restored, strict_map_key=False)

    def restored(code: int, data: bytes) -> Any:
        value = unpack(data)
        if code == TUPLE:
            return tuple(value)
        if code == INTEGER:
            return int(value, 16)
        key, dtype, shape, is_scalar = value
        array = reader.array(key)
        array = array if dtype is None else array.view(dtype).reshape(shape)
        return array[()] if is_scalar else array

    roots = unpack(reader.array(TREE).tobytes())
    return {key: unpack(root) for key, root in roots.items() if key.startswith(begin)}


class _Tree:
    """Packs values, and puts their arrays aside."""

    def __init__(self) -> None:
        self.arrays: dict[str, Array] = {}
        self._packer = dict(default=self._other, strict_types=True)

    def pack(self, value: Any) -> bytes:
        data: bytes = msgpack.packb(value, **self._packer)
        return data

    def _other(self, value: Any) -> Any:
        """What MessagePack itself does not take, in its terms. Raises: TypeError."""
        if isinstance(value, np.ndarray | np.generic):
            return self._ext(ARRAY, self._aside(np.asarray(value), isinstance(value, np.generic)))
        if isinstance(value, tuple):
            return self._ext(TUPLE, list(value))
        if type(value) is int:  # more than 64 bits, as generators of random numbers have them
            return self._ext(INTEGER, hex(value))
        kinds: tuple[Any, ...] = (dict, list, str, int, float, bytes)
        for kind in kinds:
            if isinstance(value, kind):  # a subclass
                return kind(value)
        raise TypeError(
            "expected None, numbers, text, bytes, arrays, and lists, tuples and dicts of them, got "
            f"{type(value).__module__}.{type(value).__qualname__}"
        )

    def _ext(self, code: int, value: list[Any] | str) -> msgpack.ExtType:
        return msgpack.ExtType(code, self.pack(value))

    def _aside(self, array: Array, is_scalar: bool) -> list[Any]:
        """Key, and dtype and shape of an array whose dtype the file's format does not know: its bytes are kept."""
        key, dtype = str(len(self.arrays)), array.dtype
        if dtype.name in NAMES:
            self.arrays[key] = array
            return [key, None, None, is_scalar]
        if dtype.hasobject or np.dtype(dtype.str) != dtype:
            raise TypeError(f"expected arrays of plain numbers, text or dates, got one of {dtype}")
        self.arrays[key] = np.frombuffer(array.tobytes(), np.uint8)
        return [key, dtype.str, array.shape, is_scalar]
