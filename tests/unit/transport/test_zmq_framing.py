"""Message packing: round trips, wire size and malformed frames."""

from __future__ import annotations

import struct

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st

from ps.transport.base import Message
from ps.transport.zmq_framing import ALIGNMENT, LARGE_BYTES, pack_frames, unpack_frames, wire_bytes
from ps.types import Array
from ps.wire import BUFFERS_MAX

SIZES = st.sampled_from([0, 1, 3, 8, 16, 17, 1000, LARGE_BYTES - 1, LARGE_BYTES, LARGE_BYTES + 5])


def buffer(size: int) -> Array:
    return np.arange(size, dtype=np.uint32).astype(np.uint8)


@given(st.binary(max_size=50), st.lists(SIZES, max_size=6))
def test_round_trip_preserves_content_and_aligns_buffers(header: bytes, sizes: list[int]) -> None:
    first, *rest = pack_frames(header, [buffer(size) for size in sizes])
    assert isinstance(first, bytes) == (len(first) < LARGE_BYTES)
    large = [frame for frame in rest if isinstance(frame, np.ndarray)]
    assert len(large) == len(rest)
    message = unpack_frames(bytes(first), large)
    assert message.header == header
    assert [b.tobytes() for b in message.buffers] == [buffer(size).tobytes() for size in sizes]
    assert all(b.nbytes >= LARGE_BYTES or b.ctypes.data % ALIGNMENT == 0 for b in message.buffers)
    assert [b.nbytes for b in large] == [size for size in sizes if size >= LARGE_BYTES]


@given(st.binary(max_size=300), st.lists(SIZES, max_size=6))
def test_wire_size_includes_frame_headers(header: bytes, sizes: list[int]) -> None:
    buffers = [buffer(size) for size in sizes]
    frames = [len(frame) for frame in pack_frames(header, buffers)]
    assert wire_bytes(Message(header, buffers)) == sum(length + (2 if length < 256 else 9) for length in frames)


def test_first_frame_layout() -> None:
    (first,) = pack_frames(b"header", [buffer(3)])
    assert first == struct.pack("<II", 1, 3) + bytes(8) + bytes([0, 1, 2]) + bytes(13) + b"header"


@given(st.binary(max_size=100), st.lists(st.sampled_from([0, 5, LARGE_BYTES]), max_size=2))
def test_arbitrary_frames_unpack_without_growing(first: bytes, sizes: list[int]) -> None:
    message = unpack_frames(first, [buffer(size) for size in sizes])
    assert len(message.header) <= len(first) and message.nbytes <= len(first) + sum(sizes)


@pytest.mark.parametrize(
    ("first", "sizes"),
    [
        (b"", []),
        (b"\xff\xff\xff\xff" + bytes(100), []),  # missing length table
        ((BUFFERS_MAX + 1).to_bytes(4, "little") + bytes(5 * BUFFERS_MAX), []),  # too many buffers
        (struct.pack("<II", 1, 50) + bytes(30), []),  # truncated small buffer
        (struct.pack("<II", 1, LARGE_BYTES), []),  # missing large buffer
        (struct.pack("<II", 1, LARGE_BYTES) + bytes(20), [LARGE_BYTES + 1]),  # large buffer of the wrong length
        (struct.pack("<I", 0) + bytes(20), [LARGE_BYTES]),  # undeclared large buffer
    ],
)
def test_malformed_frames_become_a_bare_header(first: bytes, sizes: list[int]) -> None:
    message = unpack_frames(first, [buffer(size) for size in sizes])
    assert message.header == first and not message.buffers
