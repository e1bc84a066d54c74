"""Read and write the safetensors file that each server or worker contributes to a checkpoint."""

from __future__ import annotations

import math
from collections.abc import Iterable, Mapping
from dataclasses import dataclass

import numpy as np

from ps.checkpoint.read_plan import PlannedRead
from ps.checkpoint.safetensors_format import LazyTensor, encode_safetensors, lazy_tensors, parse_header
from ps.checkpoint.store import CheckpointStore, SizedChunks
from ps.errors import ConfigError
from ps.keyspace import numpy_dtype
from ps.types import Array

HEAD_BYTES = 64 << 10  # one request fetches most headers, and small files entirely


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
        tensors = lazy_tensors(arrays)
        specs = [tensor.spec for tensor in (*tensors.values(), *last.values())]
        nbytes = sum(math.prod(shape) * numpy_dtype(dtype).itemsize for dtype, shape in specs)
        return CheckpointFile(name, *store.put(name, SizedChunks(encode_safetensors(tensors, text, last), nbytes)))
    except ConfigError as error:
        raise ConfigError(f"{store.url}/{name}: {error}") from None


class CheckpointFileReader:
    """A reader that fetches selected arrays from a checkpoint file."""

    def __init__(self, store: CheckpointStore, name: str) -> None:
        """Read the header. Raise OSError if that fails, or ConfigError if the file is not in safetensors format."""
        self._store, self._name, self._head = store, name, store.get(name, 0, HEAD_BYTES)
        self._size = len(self._head) if len(self._head) < HEAD_BYTES else store.size(name)
        try:
            self._tensors, self.metadata = parse_header(self._read_range)
        except ValueError as error:
            raise self._corruption_error("a safetensors file", str(error)) from None
        self.names = list(self._tensors)

    def read_array(self, name: str) -> Array:
        """Read one array into new, writable memory. Raise ConfigError if it is missing or truncated."""
        return self.read_arrays([name])[name]

    def read_arrays(self, names: Iterable[str]) -> dict[str, Array]:
        """Read arrays as `read_array` does, but with few large parallel requests."""
        buffers = {name: self._allocate(name) for name in names}
        targets = [(self._tensors[name].start, flat.data) for name, flat in buffers.items()]
        if self._size == len(self._head):
            PlannedRead(0, self._size, targets).scatter(self._head)
        else:
            self._store.read_into(self._name, targets)
        return {
            name: flat.view(numpy_dtype(self._tensors[name].dtype)).reshape(self._tensors[name].shape)
            for name, flat in buffers.items()
        }

    def _read_range(self, start: int, stop: int) -> memoryview:
        return self._head[start:stop] if stop <= len(self._head) else self._store.get(self._name, start, stop)

    def _allocate(self, name: str) -> Array:
        if name not in self._tensors:
            raise self._corruption_error(f"an array {name!r}", "none")
        _, _, start, stop = self._tensors[name]
        if stop > self._size:
            raise self._corruption_error(f"{stop} bytes", f"{self._size}")
        return np.empty(stop - start, np.uint8)

    def _corruption_error(self, expected: str, got: str) -> ConfigError:
        return ConfigError(f"{self._store.url}/{self._name}: expected {expected}, got {got}. Use another checkpoint.")


def checksum(store: CheckpointStore, name: str) -> int:
    """Read a stored file in blocks and return its CRC-32."""
    return store.checksum(name)
