"""The 16-byte header of codec frames, and validation helpers for codecs.

The header is little-endian: u8 codec ID | u8 version = 1 | u16 flags | u32 option | u64 element count n. Validation
compares flags and option with the receiver's own settings, so a configuration mismatch gives a clear error and lengths
from the wire are never trusted.
"""

from __future__ import annotations

import struct
from typing import NoReturn

import numpy as np

from ps.compression.base import Codec
from ps.errors import FrameError
from ps.types import Float32, UInt8

HEADER = struct.Struct("<BBHIQ")
HEADER_BYTES = HEADER.size
VERSION = 1
ELEMENTS_MAX = 1 << 31  # exclusive limit per slice, so that +-(index + 1) fits in an int32


def refuse(codec: Codec, field: str, expected: object, got: object) -> NoReturn:
    """Raise a FrameError that names the codec, the invalid field, and its expected and actual values."""
    raise FrameError(f"{type(codec).__name__.lower()} frame: {field}: expected {expected}, got {got}")


def expect(codec: Codec, field: str, expected: int, got: int) -> None:
    """Raise FrameError unless a frame field has the expected value."""
    if expected != got:
        refuse(codec, field, expected, got)


def put_header(codec: Codec, frame: UInt8, n: int, flags: int = 0, option: int = 0) -> UInt8:
    """Write the header at the start of `frame` and return a view of the body that follows it.

    Args:
        codec: Supplies the codec id.
        frame: The output buffer.
        n: Number of elements in the slice.
        flags: A codec-specific 16-bit value.
        option: A codec-specific 32-bit value, such as a block size.
    """
    assert n < ELEMENTS_MAX, n
    frame[:HEADER_BYTES] = np.frombuffer(HEADER.pack(codec.ID, VERSION, flags, option, n), np.uint8)
    return frame[HEADER_BYTES:]


def read_header(frame: UInt8) -> tuple[int, int, int]:
    """Return (flags, option, element count) from a frame's header, without validation."""
    _, _, flags, option, n = HEADER.unpack_from(frame.data)
    return flags, option, n


def check_prefix(codec: Codec, frame: UInt8, n: int) -> tuple[int, int]:
    """Validate a header's codec id, version and element count, and return its (flags, option).

    Raises:
        FrameError: The header is truncated or a field does not match.
    """
    if frame.size < HEADER_BYTES:
        refuse(codec, "length", f"at least {HEADER_BYTES}", frame.size)
    codec_id, version, flags, option, size = HEADER.unpack_from(frame.data)
    expect(codec, "codec", codec.ID, codec_id)
    expect(codec, "version", VERSION, version)
    expect(codec, "n", n, size)
    return flags, option


def check_header(codec: Codec, frame: UInt8, n: int, length: int, flags: int = 0, option: int = 0) -> UInt8:
    """Validate every header field and the frame's total `length` in bytes, and return a view of the body.

    Raises:
        FrameError: A field or the length does not match.
    """
    got_flags, got_option = check_prefix(codec, frame, n)
    expect(codec, "flags", flags, got_flags)
    expect(codec, "option", option, got_option)
    expect(codec, "length", length, frame.size)
    return frame[HEADER_BYTES:]


def check_finite(codec: Codec, field: str, values: Float32) -> None:
    """Raise FrameError, naming `field`, if `values` contains NaN or Inf."""
    if not np.isfinite(values).all():
        refuse(codec, field, "finite", values[~np.isfinite(values)][0])


def check_units(codec: Codec, field: str, values: Float32, top: np.float32) -> None:
    """Raise FrameError unless every quantization scale is in [+0, top]. Comparing bit patterns also rejects -0."""
    bits = np.ascontiguousarray(values).view(np.uint32)
    invalid = bits > top.view(np.uint32)
    if invalid.any():
        refuse(codec, field, f"0 to {top}", values[invalid][0])
