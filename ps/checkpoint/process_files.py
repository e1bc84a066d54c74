"""One file of a checkpoint: arrays by name and some text, in safetensors format, with its size and checksum."""

from __future__ import annotations

import zlib
from collections.abc import Mapping
from dataclasses import dataclass

import numpy as np

from ps.checkpoint.store import BLOCK_BYTES, Store
from ps.checkpoint.tensors import Content, contents_of, packed, unpacked
from ps.errors import ConfigError
from ps.keyspace import numpy_dtype
from ps.types import Array


@dataclass(frozen=True, slots=True)
class Part:
    """A file as it was written. `name`: in its store."""

    name: str
    nbytes: int
    crc32: int


def write_part(
    store: Store,
    name: str,
    arrays: Mapping[str, Array],
    text: Mapping[str, str] = {},
    last: Mapping[str, Content] = {},
) -> Part:
    """Streams the arrays into a file: none is copied unless it is not contiguous. They must not change meanwhile.

    last: come behind the others, in this order. Raises: OSError; ConfigError for a dtype that the format does not know.
    """
    try:
        return Part(name, *store.put(name, packed(contents_of(arrays), text, last)))
    except ConfigError as error:
        raise ConfigError(f"{store.url}/{name}: {error}") from None


class PartReader:
    """Reads single arrays of a file."""

    def __init__(self, store: Store, name: str) -> None:
        """Reads the header. Raises: OSError; ConfigError when it is no such file."""
        self._store, self._name = store, name
        try:
            self._tensors, self.text = unpacked(lambda start, stop: store.get(name, start, stop))
        except ValueError as error:
            raise self._wrong("a safetensors file", str(error)) from None
        self.names = list(self._tensors)

    def array(self, name: str) -> Array:
        """One array, in memory of its own; nothing else is read. Raises: OSError, ConfigError."""
        if name not in self._tensors:
            raise self._wrong(f"an array {name!r}", "none")
        dtype, shape, start, stop = self._tensors[name]
        data = self._store.get(self._name, start, stop)
        if len(data) < stop - start:
            raise self._wrong(f"{stop} bytes", f"{start + len(data)}")
        flat = np.frombuffer(data, np.uint8) if data else np.empty(0, np.uint8)
        array = flat.view(numpy_dtype(dtype)).reshape(shape)
        return array if array.flags.writeable else array.copy()

    def _wrong(self, expected: str, got: str) -> ConfigError:
        return ConfigError(f"{self._store.url}/{self._name}: expected {expected}, got {got}; take another checkpoint")


def checksum(store: Store, name: str) -> int:
    """The crc32 of all bytes of a file. Raises: OSError."""
    at = crc32 = 0
    while block := store.get(name, at, at + BLOCK_BYTES):
        at, crc32 = at + len(block), zlib.crc32(block, crc32)
    return crc32
