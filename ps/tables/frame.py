"""The wire format of embedding rows: sorted 8-byte keys, followed by the float32 rows in the same order."""

from __future__ import annotations

from collections.abc import Sequence
from typing import NoReturn

import numpy as np

from ps import kernels
from ps.errors import FrameError
from ps.kernels.embedding_rows import UInt64
from ps.keyspace import Slice
from ps.types import Array, Float32, UInt8

KEY_BYTES = 8
FRAME_BYTES_MAX = 60 << 20  # slightly below the transport's frame limit
NO_KEYS = np.empty(0, np.uint64)
PAGE_BYTES = 8 << 20  # target size of one page of a table scan
CURSOR_SHIFT = 2  # a scan cursor has 62 bits: a key without its lowest two
CURSOR_LOW_BITS = (1 << CURSOR_SHIFT) - 1


def page_rows(columns: int) -> int:
    """Return the approximate number of rows in one page of a table scan."""
    return PAGE_BYTES // (KEY_BYTES + 4 * columns) + 1


def encode_page(key_U: UInt64, row_UD: Float32, cursor: int) -> UInt8:
    """Encode one page of a table scan: an unsorted frame, then the cursor of the next page (0 after the last)."""
    body = np.empty(key_U.nbytes + row_UD.nbytes + KEY_BYTES, np.uint8)
    encode(key_U, row_UD, body[:-KEY_BYTES])
    body[-KEY_BYTES:] = np.array([cursor], np.uint64).view(np.uint8)
    return body


def decode_page(body: UInt8, columns: int) -> tuple[UInt64, Float32, int]:
    """Decode a page of a table scan into keys, rows and the cursor of the next page."""
    return *decode(body[:-KEY_BYTES], columns), int(body[-KEY_BYTES:].view(np.uint64)[0])


def encode(key_U: UInt64, row_UD: Float32, frame: UInt8) -> None:
    """Write keys and rows into `frame`, which must have exactly the encoded size."""
    frame[: key_U.nbytes] = key_U.view(np.uint8)
    frame[key_U.nbytes :] = row_UD.reshape(-1).view(np.uint8)


def decode(frame: UInt8, columns: int) -> tuple[UInt64, Float32]:
    """Return views of the keys and the flattened rows in a validated frame."""
    count = frame.nbytes // (KEY_BYTES + 4 * columns)
    return frame[: KEY_BYTES * count].view(np.uint64), frame[KEY_BYTES * count :].view(np.float32)


def pack_keys(key_SU: Sequence[UInt64]) -> list[UInt64]:
    """Encode the keys that a pull requests: a count per bucket, then all keys, split into frame-sized buffers."""
    words = np.concatenate((np.array([len(key_U) for key_U in key_SU], np.uint64), *key_SU))
    max_words = FRAME_BYTES_MAX // KEY_BYTES
    return [words[begin : begin + max_words] for begin in range(0, len(words), max_words)]


def unpack_keys(buffers: Sequence[Array], buckets: int) -> list[UInt64]:
    """Decode a pull's requested keys into one new array per bucket, or raise FrameError."""
    raw = b"".join([buffer.tobytes() for buffer in buffers])
    words = np.frombuffer(raw[: len(raw) // KEY_BYTES * KEY_BYTES], np.uint64)
    ends = np.cumsum(np.minimum(words[:buckets], len(words)).astype(np.int64))
    if len(ends) < buckets or KEY_BYTES * (buckets + int(ends[-1])) != len(raw):
        _reject("keys", f"{buckets} bucket counts followed by that many keys", f"{len(raw)} bytes")
    return np.split(words[buckets:], ends[:-1])


def check(item: Slice, frame: UInt8) -> None:
    """Raise FrameError unless `frame` holds finite rows that belong to this bucket."""
    if item.table is None:
        _reject("slice", "a bucket of a table", "none")
    if frame.nbytes % (KEY_BYTES + 4 * item.columns):
        _reject("length", f"{KEY_BYTES + 4 * item.columns} bytes for each row", frame.nbytes)
    key_U, rows = decode(frame, item.columns)
    check_keys(item, key_U)
    if not kernels.all_finite(rows):
        _reject("rows", "finite numbers", "NaN or Inf")


def check_keys(item: Slice, key_U: UInt64) -> None:
    """Raise FrameError unless the keys are strictly ascending and belong to this bucket."""
    assert item.table is not None
    width = 2**64 // item.table.buckets
    begin = item.bucket * width
    fault = kernels.keys_fault(key_U, begin, begin + width - 1)
    if fault == 1:
        _reject("keys", "strictly ascending order", "unsorted or duplicate keys")
    if fault:
        buckets = {int(key_U[0]) // width, int(key_U[-1]) // width}
        _reject("keys", f"keys of bucket {item.bucket}", f"keys of bucket {min(buckets - {item.bucket})}")


def _reject(field: str, expected: object, got: object) -> NoReturn:
    raise FrameError(f"rows: {field}: expected {expected}, got {got}")
