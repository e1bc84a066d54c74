"""Message serialization: a versioned MessagePack tuple in which every field is bounded and validated.

Messages sent to one peer together share a header: (version, job, (code, field, ...), (code, field, ...), ...).

Message classes declare their field types with `ps.wire_fields`. Nothing is unpickled, and a long header is parsed only
if it starts with this job's id.
"""

from __future__ import annotations

import struct
from collections.abc import Callable
from typing import Any, TypeVar

import msgpack

from ps.errors import FrameError
from ps.wire_fields import LAYOUTS, pack_fields, safe_unpack, summarize, unpack_fields

WIRE_VERSION = 9
HEADER_BYTES_MAX = 64 << 20
JOB_BYTES = 16
BUFFERS_MAX = 64 << 10  # per message
# longest header without this job's id that is parsed, only to report a precise error
FOREIGN_HEADER_BYTES_MAX = 4 << 10
CHUNK_BYTES = 4 << 20  # larger payloads are split into chunks, so that processing overlaps with transfer
SLICE_BYTES_MIN = 2 * CHUNK_BYTES // BUFFERS_MAX  # minimum size charged per slice, which bounds the buffers per chunk

M = TypeVar("M")

CODES: dict[int, type[Any]] = {}
CODE_OF: dict[type[Any], int] = {}


def message(code: int) -> Callable[[type[M]], type[M]]:
    """Return a class decorator that registers a message class under a wire code."""

    def register(cls: type[M]) -> type[M]:
        assert code not in CODES, (code, cls)
        CODES[code] = cls
        CODE_OF[cls] = code
        return cls

    return register


def encode(job: bytes, *bodies: Any) -> bytes:
    """Serialize messages, in order, into one header with the 16-byte job id. Any buffers belong to the last message."""
    packed: bytes
    try:
        packed = msgpack.packb(
            [WIRE_VERSION, job, *[LAYOUTS[type(body)].pack(CODE_OF[type(body)], body) for body in bodies]]
        )
    except TypeError:  # a field holds a NumPy scalar
        packed = msgpack.packb([WIRE_VERSION, job, *[[CODE_OF[type(body)], *pack_fields(body)] for body in bodies]])
    return packed


def peek_job_id(header: bytes) -> bytes:
    """Extract the job id from a header, for use in a reply to its sender. Return zeros if there is none."""
    first = header[:1]
    offset = 1 if b"\x90" <= first <= b"\x9f" else {b"\xdc": 3, b"\xdd": 5}.get(first, 0)  # skip the tuple's length
    job = header[offset + 1 : offset + 3 + JOB_BYTES]  # skip the version
    has_job_id = offset and len(job) == 2 + JOB_BYTES and job[:2] == bytes((0xC4, JOB_BYTES))
    return job[2:] if has_job_id else bytes(JOB_BYTES)


def decode(header: bytes, job: bytes) -> list[Any]:
    """Deserialize all messages in a header, which holds at least one.

    Raises:
        FrameError: The header or one of its messages is invalid. The error names the field. No input causes any other
            exception.
    """
    if len(header) > HEADER_BYTES_MAX:
        raise FrameError(f"header: expected at most {HEADER_BYTES_MAX} bytes, got {len(header)}")
    if len(header) > FOREIGN_HEADER_BYTES_MAX and peek_job_id(header) != job:
        raise FrameError(
            f"job id: expected this job's id at the start of the header, got {len(header)} bytes without it"
        )
    try:
        values = safe_unpack(header)
    except ValueError as error:
        raise FrameError(f"header: expected one MessagePack tuple, got {error}") from None
    if type(values) is not list or len(values) < 3:
        raise FrameError(f"header: expected a tuple (version, job, message, ...), got {summarize(values)}")
    version, header_job = values[:2]
    if version != WIRE_VERSION:
        raise FrameError(
            f"wire version: expected {WIRE_VERSION}, got {summarize(version)}; install the same ps release everywhere"
        )
    if header_job != job:
        got = header_job.hex()[:8] if type(header_job) is bytes else summarize(header_job)
        raise FrameError(f"job id: expected this job's id, got {got}...; the peer belongs to another job")
    return [_decode_message(message) for message in values[2:]]


def _decode_message(values: Any) -> Any:
    """Decode one message with the generated fast path, and fall back to the path that reports errors."""
    try:
        decoded = LAYOUTS[CODES[values[0]]].read(values) if type(values) is list and type(values[0]) is int else None
    except (KeyError, IndexError, TypeError, ValueError, struct.error):
        decoded = None
    return _decode_checked(values) if decoded is None else decoded


def _decode_checked(values: Any) -> Any:
    if type(values) is not list or not values:
        raise FrameError(f"message: expected a tuple (code, field, ...), got {summarize(values)}")
    code = values[0]
    cls = CODES.get(code) if type(code) is int else None
    if cls is None:
        raise FrameError(f"message code: expected one of {sorted(CODES)}, got {summarize(code)}")
    return unpack_fields(cls, values[1:])
