"""Streaming support for the safetensors format: an 8-byte header length, a JSON header, then the array data.

The `safetensors` package is not used because it writes only to local paths and first copies all arrays.
"""

from __future__ import annotations

import json
import math
from collections.abc import Callable, Iterator, Mapping
from functools import partial
from typing import Any, NamedTuple

import numpy as np

from ps.errors import ConfigError
from ps.keyspace import numpy_dtype
from ps.types import Array

SAFETENSORS_DTYPES = {  # NumPy dtype name -> safetensors dtype name
    "bool": "BOOL",
    **{f"int{bits}": f"I{bits}" for bits in (8, 16, 32, 64)},
    **{f"uint{bits}": f"U{bits}" for bits in (8, 16, 32, 64)},
    **{f"float{bits}": f"F{bits}" for bits in (16, 32, 64)},
    "bfloat16": "BF16",
}
NUMPY_DTYPES = {stored_name: numpy_name for numpy_name, stored_name in SAFETENSORS_DTYPES.items()}
HEADER_BYTES_MAX = 100_000_000  # safetensors readers reject larger headers
METADATA_KEY = "__metadata__"


class TensorSpec(NamedTuple):
    """A tensor's NumPy dtype name and shape."""

    dtype: str
    shape: tuple[int, ...]


class LazyTensor(NamedTuple):
    """A tensor whose data is loaded only when the writer reaches it."""

    spec: TensorSpec
    load: Callable[[], Array]


class TensorEntry(NamedTuple):
    """A header entry for a tensor stored at bytes [start, stop) of a file."""

    dtype: str
    shape: tuple[int, ...]
    start: int
    stop: int


def tensor_spec(array: Array) -> TensorSpec:
    """Return an array's dtype name and shape. Raise ConfigError if safetensors does not support the dtype."""
    if array.dtype.name not in SAFETENSORS_DTYPES:
        raise ConfigError(f"expected an array of {', '.join(SAFETENSORS_DTYPES)}, got {array.dtype}")
    return TensorSpec(array.dtype.name, array.shape)


def lazy_tensors(arrays: Mapping[str, Array]) -> dict[str, LazyTensor]:
    """Wrap in-memory arrays as lazy tensors. Raise ConfigError if safetensors does not support a dtype."""
    return {name: LazyTensor(tensor_spec(array), partial(arrays.__getitem__, name)) for name, array in arrays.items()}


def encode_safetensors(
    contents: Mapping[str, LazyTensor], metadata: Mapping[str, str], last: Mapping[str, LazyTensor] = {}
) -> Iterator[bytes | memoryview]:
    """Yield a safetensors file: the header, then one array at a time. Tensors in `last` go at the end, in order."""
    # widest first, for alignment
    names = sorted(contents, key=lambda name: -numpy_dtype(contents[name].spec.dtype).itemsize)
    contents, names = {**contents, **last}, [*names, *last]
    entries: dict[str, Any] = {METADATA_KEY: dict(metadata)}
    end = 0
    for name in names:
        dtype, shape = contents[name].spec
        start, end = end, end + math.prod(shape) * numpy_dtype(dtype).itemsize
        entries[name] = {"dtype": SAFETENSORS_DTYPES[dtype], "shape": shape, "data_offsets": [start, end]}
    header = json.dumps(entries, separators=(",", ":")).encode()
    header += b" " * (-len(header) % 8)
    if len(header) > HEADER_BYTES_MAX or METADATA_KEY in contents:
        raise ConfigError(
            f"Cannot write a safetensors header of {len(header)} bytes: it must be at most {HEADER_BYTES_MAX} bytes, "
            f"and no tensor may be named {METADATA_KEY}."
        )
    yield len(header).to_bytes(8, "little") + header
    for name in names:
        (dtype, shape), load = contents[name]
        array = np.ascontiguousarray(load(), numpy_dtype(dtype))
        assert array.size == math.prod(shape), name
        if array.size:
            yield array.reshape(-1).view(np.uint8).data


def parse_header(read_range: Callable[[int, int], memoryview]) -> tuple[dict[str, TensorEntry], dict[str, str]]:
    """Parse a safetensors header into tensor entries and metadata. Raise ValueError if it is malformed.

    `read_range(start, stop)` must return that byte range of the file.
    """
    length = int.from_bytes(read_range(0, 8), "little")
    if not 2 <= length <= HEADER_BYTES_MAX:
        raise ValueError("an invalid header length")
    raw = read_range(8, 8 + length)
    if len(raw) < length:
        raise ValueError(f"{len(raw)} of the {length} bytes of its header")
    try:
        entries = json.loads(bytes(raw))
        metadata = entries.pop(METADATA_KEY, {})
        tensors = {
            name: TensorEntry(
                NUMPY_DTYPES[entry["dtype"]],
                tuple(entry["shape"]),
                *(8 + length + offset for offset in entry["data_offsets"]),
            )
            for name, entry in entries.items()
        }
    except (ValueError, KeyError, TypeError, AttributeError) as error:
        raise ValueError(f"a header that cannot be read: {error!r}") from None
    return tensors, metadata
