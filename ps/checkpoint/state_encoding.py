"""Serialize `client.state()` to a checkpoint file or a snapshot: raw arrays, and their structure as MessagePack."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from typing import Any

import msgpack
import numpy as np

from ps.checkpoint.process_files import CheckpointFile, CheckpointFileReader, write_checkpoint_file
from ps.checkpoint.safetensors_format import SAFETENSORS_DTYPES
from ps.checkpoint.store import CheckpointStore
from ps.errors import ConfigError
from ps.keyspace import numpy_dtype
from ps.types import Array

TREE_TENSOR = "tree"  # name of the tensor that holds the MessagePack data
ARRAY, TUPLE, INTEGER = range(3)  # MessagePack extension type codes


def write_state(store: CheckpointStore, name: str, state: Mapping[str, Any]) -> CheckpointFile:
    """Write a worker's state: nested dicts, lists, tuples, None, numbers, strings, bytes and NumPy values.

    Raises:
        ConfigError: The state contains another type. The message names the entry.
        OSError: The write failed.
    """
    encoder = _StateEncoder()
    roots = {key: encoder.pack_entry(key, value) for key, value in state.items()}
    return write_checkpoint_file(
        store, name, {TREE_TENSOR: np.frombuffer(encoder.pack(roots), np.uint8), **encoder.arrays}
    )


def pack_entry(name: str, value: Any) -> bytes:
    """Encode one entry of a worker's state, including its arrays. Raise ConfigError as `write_state` does."""
    encoder = _StateEncoder()
    root = encoder.pack_entry(name, value)
    arrays = {key: [array.dtype.name, array.shape, _raw_bytes(array)] for key, array in encoder.arrays.items()}
    packed: bytes = msgpack.packb([root, arrays])
    return packed


def _raw_bytes(array: Array) -> memoryview:
    return np.ascontiguousarray(array, numpy_dtype(array.dtype.name)).reshape(-1).view(np.uint8).data


def pack_states(states: Sequence[Mapping[str, bytes]]) -> bytes:
    """Combine states, each given as the results of `pack_entry` by name, into one snapshot."""
    packed: bytes = msgpack.packb(states)
    return packed


def unpack_states(snapshot: bytes) -> list[dict[str, Any]]:
    """Decode the result of `pack_states`."""
    states = msgpack.unpackb(snapshot)
    return [{name: _unpack_entry(*msgpack.unpackb(entry)) for name, entry in state.items()} for state in states]


def _unpack_entry(root: bytes, arrays: Mapping[str, Any]) -> Any:
    def read_array(key: str) -> Array:
        dtype, shape, data = arrays[key]
        return np.frombuffer(bytearray(data), numpy_dtype(dtype)).reshape(shape)

    return _unpack(root, read_array)


def read_state(store: CheckpointStore, name: str, prefix: str = "") -> dict[str, Any]:
    """Read the entries of a worker's saved state whose names start with `prefix`, without loading other arrays.

    Raises:
        ConfigError: The file is not a worker state file.
        OSError: The read failed.
    """
    reader = CheckpointFileReader(store, name)
    roots = _unpack(reader.read_array(TREE_TENSOR).tobytes(), reader.read_array)
    roots = {key: root for key, root in roots.items() if key.startswith(prefix)}
    arrays = reader.read_arrays(name for root in roots.values() for name in _array_names(root))
    return {key: _unpack(root, arrays.__getitem__) for key, root in roots.items()}


def _array_names(data: bytes) -> list[str]:
    """Return the names of the arrays that an encoded entry refers to."""
    names: list[str] = []

    def visit(code: int, data: bytes) -> msgpack.ExtType:
        if code == ARRAY:
            names.append(msgpack.unpackb(data)[0])
        elif code == TUPLE:
            names.extend(_array_names(data))
        return msgpack.ExtType(code, data)

    msgpack.unpackb(data, ext_hook=visit, strict_map_key=False)
    return names


def _unpack(data: bytes, read_array: Callable[[str], Array]) -> Any:
    def decode_extension(code: int, data: bytes) -> Any:
        value = _unpack(data, read_array)
        if code == TUPLE:
            return tuple(value)
        if code == INTEGER:
            return int(value, 16)
        key, dtype, shape, is_scalar = value
        array = read_array(key)
        array = array if dtype is None else array.view(dtype).reshape(shape)
        return array[()] if is_scalar else array

    return msgpack.unpackb(data, ext_hook=decode_extension, strict_map_key=False)


class _StateEncoder:
    """A MessagePack encoder that replaces arrays with references and collects them in `arrays`."""

    def __init__(self) -> None:
        self.arrays: dict[str, Array] = {}
        self._pack_options = dict(default=self._encode_extension, strict_types=True)

    def pack(self, value: Any) -> bytes:
        data: bytes = msgpack.packb(value, **self._pack_options)
        return data

    def pack_entry(self, name: str, value: Any) -> bytes:
        try:
            return self.pack(value)
        except (TypeError, ValueError) as error:
            raise ConfigError(f"state {name!r}: {error}") from None

    def _encode_extension(self, value: Any) -> Any:
        """Convert a value that MessagePack does not support natively, or raise TypeError."""
        if isinstance(value, np.ndarray | np.generic):
            return self._ext(ARRAY, self._add_array(np.asarray(value), isinstance(value, np.generic)))
        if isinstance(value, tuple):
            return self._ext(TUPLE, list(value))
        if type(value) is int:  # wider than 64 bits, as in random generator states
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

    def _add_array(self, array: Array, is_scalar: bool) -> list[Any]:
        """Collect an array and return its reference.

        If safetensors lacks the dtype, the raw bytes are stored and the reference carries the dtype and shape.
        """
        key, dtype = str(len(self.arrays)), array.dtype
        if dtype.name in SAFETENSORS_DTYPES:
            self.arrays[key] = array
            return [key, None, None, is_scalar]
        if dtype.hasobject or np.dtype(dtype.str) != dtype:
            raise TypeError(f"expected arrays of plain numbers, text or dates, got one of {dtype}")
        self.arrays[key] = np.frombuffer(array.tobytes(), np.uint8)
        return [key, dtype.str, array.shape, is_scalar]
