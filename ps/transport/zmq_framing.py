"""Packing of a message into ZeroMQ frames: one for the header and small buffers, and one per large buffer.

Each frame costs both ends at least ten microseconds, which is more than copying a small buffer. The first frame is:

    u24 buffer count | u8 kind | u32 length per buffer | small buffers, each 16-byte aligned | header

Kinds other than PLAIN are handled by the transport itself.
"""

from __future__ import annotations

import struct
from collections.abc import Sequence
from typing import Any

import numpy as np

from ps.transport.base import Message
from ps.types import Array
from ps.wire import BUFFERS_MAX

LARGE_BYTES = 256 << 10  # minimum size for a zero-copy frame; smaller buffers are cheaper to copy than to track
ALIGNMENT = 16  # alignment of small buffers, sufficient for any dtype
# Message kinds: ordinary, shared-memory descriptor, zero-copy handshake, RDMA descriptor, RDMA acknowledgment, and
# connection upkeep.
PLAIN, SHM_DESCRIPTOR, OFFER, RDMA_DESCRIPTOR, RDMA_ACK, LINK = range(6)
# Headers of LINK messages. A client's connection starts with OPENED, and with REOPENED if messages may have been lost.
OPENED, REOPENED, PING, PONG = (bytes([code]) for code in range(4))
PADDING = [bytes(-length % ALIGNMENT) for length in range(ALIGNMENT)]


def pack_frames(header: bytes, buffers: Sequence[Array], kind: int = PLAIN) -> list[bytes | Array]:
    """Return a message's frames: `bytes` for those to copy, and arrays for those to send without copying.

    Each array is a new view, so its finalization signals that libzmq has finished reading it.
    """
    assert len(buffers) <= BUFFERS_MAX, len(buffers)
    lengths = [buffer.nbytes for buffer in buffers]
    table = struct.pack(f"<{len(buffers) + 1}I", len(buffers) + (kind << 24), *lengths)
    pieces: list[Any] = [table, PADDING[len(table) % ALIGNMENT]]
    large: list[bytes | Array] = []
    for buffer, length in zip(buffers, lengths, strict=True):
        if length >= LARGE_BYTES:
            large.append(buffer.reshape(-1).view(np.uint8))
            continue
        pieces.append(buffer)
        if length % ALIGNMENT:
            pieces.append(PADDING[length % ALIGNMENT])
    pieces.append(header)
    first = b"".join(pieces)
    return [first if len(first) < LARGE_BYTES else np.frombuffer(first, np.uint8), *large]


def wire_bytes(message: Message) -> int:
    """Return a message's size on the wire in bytes, including ZeroMQ's frame headers (ZMTP 3.1)."""
    small = [buffer.nbytes for buffer in message.buffers if buffer.nbytes < LARGE_BYTES]
    large = [buffer.nbytes for buffer in message.buffers if buffer.nbytes >= LARGE_BYTES]
    first = _aligned(4 + 4 * len(message.buffers)) + sum(map(_aligned, small)) + len(message.header)
    return sum(size + (2 if size < 256 else 9) for size in (first, *large))


def message_kind(first: bytes | memoryview) -> int:
    """Return the message kind stored in a message's first frame."""
    return first[3] if len(first) > 3 else PLAIN


def unpack_frames(first: bytes | memoryview, large: Sequence[Array], kind: int = PLAIN) -> Message:
    """Rebuild a message from its frames. Malformed input is returned as a bare header for the decoder to reject."""
    try:
        count = struct.unpack_from("<I", first)[0] - (kind << 24)
        lengths = struct.unpack_from(f"<{count}I", first, 4) if 0 <= count <= BUFFERS_MAX else None
    except struct.error:  # truncated length table
        lengths = None
    if lengths is None:
        return Message(bytes(first))
    offset, end, first_bytes = _aligned(4 + 4 * count), len(first), np.frombuffer(first, np.uint8)
    remaining_large = iter(large)
    buffers: list[Array] = []
    for length in lengths:
        if length < LARGE_BYTES:
            if offset + length > end:
                return Message(bytes(first))
            buffers.append(first_bytes[offset : offset + length])
            offset = _aligned(offset + length)
        else:
            buffer = next(remaining_large, None)
            if buffer is None or buffer.nbytes != length:
                return Message(bytes(first))
            buffers.append(buffer)
    if offset > end or next(remaining_large, None) is not None:
        return Message(bytes(first))
    return Message(bytes(first[offset:]), buffers)


def _aligned(offset: int) -> int:
    return offset + -offset % ALIGNMENT
