"""Read and write the safetensors file that each server or worker contributes to a checkpoint."""

from __future__ import annotations

import zlib
from collections.abc import Mapping
from dataclasses import dataclass

import numpy as np

from ps.checkpoint.safetensors_format import LazyTensor, encode_safetensors, lazy_tensors, parse_header
from ps.checkpoint.store import BLOCK_BYTES, CheckpointStore
from ps.errors import ConfigError
from ps.keyspace import numpy_dtype
from ps.types import Array


@dataclass(frozen=True, slots=True)
class CheckpointFile:
    """The manifest entry for one checkpoint file: its name within the store, its size and its checksum."""

    name: str
    nbytes: int
    crc32: int


def write_checkpoint_file(
    store: CheckpointStore,
    name: str,
    arrays: Mapping[str, Array],
    text: Mapping[str, str] = {},
    last: Mapping[str, LazyTensor] = {},
) -> CheckpointFile:
    """Stream arrays into a checkpoint file, copying only those that are not contiguous.

    Args:
        store: The checkpoint location.
        name: The file name within the store.
        arrays: The tensors to write. They must not change during the call.
        text: String metadata for the safetensors header.
        last: Lazily loaded tensors, written after `arrays` in the order given.

    Raises:
        ConfigError: An array has a dtype that safetensors does not support.
        OSError: The write failed.
    """
    try:
        return CheckpointFile(name, *store.put(name, encode_safetensors(lazy_tensors(arrays), text, last)))
    except ConfigError as error:
        raise ConfigError(f"{store.url}/{name}: {error}") from None


class CheckpointFileReader:
    """A reader that fetches individual arrays from a checkpoint file."""

    def __init__(self, store: CheckpointStore, name: str) -> None:
        """Read the header. Raise OSError if that fails, or ConfigError if the file is not in safetensors format."""
        self._store, self._name = store, name
        try:
            self._tensors, self.metadata = parse_header(lambda start, stop: store.get(name, start, stop))
        except ValueError as error:
            raise self._corruption_error("a safetensors file", str(error)) from None
        self.names = list(self._tensors)

    def read_array(self, name: str) -> Array:
        """Read one array into new, writable memory. Raise ConfigError if it is missing or truncated."""
        if name not in self._tensors:
            raise self._corruption_error(f"an array {name!r}", "none")
        dtype, shape, start, stop = self._tensors[name]
        data = self._store.get(self._name, start, stop)
        if len(data) < stop - start:
            raise self._corruption_error(f"{stop} bytes", f"{start + len(data)}")
        flat = np.frombuffer(data, np.uint8) if data else np.empty(0, np.uint8)
        array = flat.view(numpy_dtype(dtype)).reshape(shape)
        return array if array.flags.writeable else array.copy()

    def _corruption_error(self, expected: str, got: str) -> ConfigError:
        return ConfigError(f"{self._store.url}/{self._name}: expected {expected}, got {got}. Use another checkpoint.")


def checksum(store: CheckpointStore, name: str) -> int:
    """Read a stored file in blocks and return its CRC-32."""
    offset = crc32 = 0
    while block := store.get(name, offset, offset + BLOCK_BYTES):
        offset, crc32 = offset + len(block), zlib.crc32(block, crc32)
    return crc32
