"""The frame of some rows of a bucket: their keys, ascending, each of 8 bytes, then the rows, float32 one by one."""

from __future__ import annotations

from collections.abc import Sequence
from typing import NoReturn

import numpy as np

from ps import kernels
from ps.errors import FrameError
from ps.kernels.rows import UInt64
from ps.keyspace import Slice
from ps.types import Array, Float32, UInt8

KEY_BYTES = 8
FRAME_BYTES_MAX = 60 << 20  # a little less than a transport takes at once
NO_KEYS = np.empty(0, np.uint64)
PAGE_BYTES = 8 << 20  # of rows that a reader gets at a time
MARK_SHIFT = 2  # marks have 62 bits: so many of a key are left out
MARK_REST = (1 << MARK_SHIFT) - 1


def page_rows(columns: int) -> int:
    """So many rows, more or less."""
    return PAGE_BYTES // (KEY_BYTES + 4 * columns) + 1


def page(key_U: UInt64, row_UD: Float32, mark: int) -> UInt8:
    """What a reader gets of a bucket: a frame without an order, and where the next page begins, 0: there is none."""
    body = np.empty(key_U.nbytes + row_UD.nbytes + KEY_BYTES, np.uint8)
    encode(key_U, row_UD, body[:-KEY_BYTES])
    body[-KEY_BYTES:] = np.array([mark], np.uint64).view(np.uint8)
    return body


def read_page(body: UInt8, columns: int) -> tuple[UInt64, Float32, int]:
    """Keys, rows, and the mark of the next page."""
    return *decode(body[:-KEY_BYTES], columns), int(body[-KEY_BYTES:].view(np.uint64)[0])


def encode(key_U: UInt64, row_UD: Float32, frame: UInt8) -> None:
    """Writes the frame to an array of its length."""
    frame[: key_U.nbytes] = key_U.view(np.uint8)
    frame[key_U.nbytes :] = row_UD.reshape(-1).view(np.uint8)


def decode(frame: UInt8, columns: int) -> tuple[UInt64, Float32]:
    """Keys, and rows one after the other, of a frame that has passed `check`."""
    count = frame.nbytes // (KEY_BYTES + 4 * columns)
    return frame[: KEY_BYTES * count].view(np.uint64), frame[KEY_BYTES * count :].view(np.float32)


def packed_keys(key_SU: Sequence[UInt64]) -> list[UInt64]:
    """What a pull wants of each of some buckets, in few buffers: how many rows, then their keys."""
    words = np.concatenate((np.array([len(key_U) for key_U in key_SU], np.uint64), *key_SU))
    most = FRAME_BYTES_MAX // KEY_BYTES
    return [words[begin : begin + most] for begin in range(0, len(words), most)]


def unpacked_keys(buffers: Sequence[Array], buckets: int) -> list[UInt64]:
    """What `packed_keys` was given, in memory of its own. Raises: FrameError."""
    raw = b"".join([buffer.tobytes() for buffer in buffers])
    words = np.frombuffer(raw[: len(raw) // KEY_BYTES * KEY_BYTES], np.uint64)
    ends = np.cumsum(np.minimum(words[:buckets], len(words)).astype(np.int64))
    if len(ends) < buckets or KEY_BYTES * (buckets + int(ends[-1])) != len(raw):
        _refuse("keys", f"the rows of {buckets} buckets, each with a number before", f"{len(raw)} bytes")
    return np.split(words[buckets:], ends[:-1])


def check(item: Slice, frame: UInt8) -> None:
    """Raises: FrameError unless these can be rows of this slice."""
    if item.table is None:
        _refuse("slice", "a bucket of a table", "none")
    if frame.nbytes % (KEY_BYTES + 4 * item.columns):
        _refuse("length", f"{KEY_BYTES + 4 * item.columns} bytes for each row", frame.nbytes)
    key_U, rows = decode(frame, item.columns)
    check_keys(item, key_U)
    if not kernels.all_finite(rows):
        _refuse("rows", "finite numbers", "NaN or Inf")


def check_keys(item: Slice, key_U: UInt64) -> None:
    """Raises: FrameError unless they are ascending, and all of this bucket."""
    assert item.table is not None
    width = 2**64 // item.table.buckets
    begin = item.bucket * width
    fault = kernels.keys_fault(key_U, begin, begin + width - 1)
    if fault == 1:
        _refuse("keys", "strictly ascending ones", "others")
    if fault:
        found = {int(key_U[0]) // width, int(key_U[-1]) // width}
        _refuse("keys", f"those of bucket {item.bucket}", f"some of bucket {min(found - {item.bucket})}")


def _refuse(field: str, expected: object, got: object) -> NoReturn:
    raise FrameError(f"rows: {field}: expected {expected}, got {got}")
