"""How messages become bytes and back: a versioned MessagePack tuple, every field bounded and checked.

What goes to one peer at one time travels under one header: (version, job, (code, field, ...), (code, field, ...), ...).

A message class lists its fields with their kinds, see `ps.wire_fields`. Nothing is ever unpickled, and who does not name the
job first gets no memory for a long header.
"""

from __future__ import annotations

import struct
from collections.abc import Callable
from typing import Any, TypeVar

import msgpack

from ps.errors import FrameError
from ps.wire_fields import LAYOUTS, pack_fields, short, unpack_fields, unpacked

WIRE_VERSION = 9
HEADER_BYTES_MAX = 64 << 20
JOB_BYTES = 16
BUFFERS_MAX = 64 << 10  # of one message
STRANGER_BYTES_MAX = 4 << 10  # of a header that does not begin as this job's do: read only to say what is wrong
PART_BYTES = 4 << 20  # larger payloads travel in several messages: one is worked on while the next is under way
LEAST_BYTES = 2 * PART_BYTES // BUFFERS_MAX  # what a slice counts for in a part, however few travel of it

M = TypeVar("M")

CODES: dict[int, type[Any]] = {}
CODE_OF: dict[type[Any], int] = {}


def message(code: int) -> Callable[[type[M]], type[M]]:
    """Class decorator: gives a message class its number on the wire."""

    def register(cls: type[M]) -> type[M]:
        assert code not in CODES, (code, cls)
        CODES[code] = cls
        CODE_OF[cls] = code
        return cls

    return register


def encode(job: bytes, *bodies: Any) -> bytes:
    """Header bytes of messages of the job with this 16-byte id, in order. Buffers behind it belong to the last."""
    packed: bytes
    try:
        packed = msgpack.packb([WIRE_VERSION, job, *[LAYOUTS[type(b)].pack(CODE_OF[type(b)], b) for b in bodies]])
    except TypeError:  # a scalar of NumPy
        packed = msgpack.packb([WIRE_VERSION, job, *[[CODE_OF[type(b)], *pack_fields(b)] for b in bodies]])
    return packed


def claimed_job(header: bytes) -> bytes:
    """The job id that a header names, in which its sender can be answered; zeros where it names none."""
    first = header[:1]
    at = 1 if b"\x90" <= first <= b"\x9f" else {b"\xdc": 3, b"\xdd": 5}.get(first, 0)  # behind the tuple's length
    job = header[at + 1 : at + 3 + JOB_BYTES]  # behind the version
    is_there = at and len(job) == 2 + JOB_BYTES and job[:2] == bytes((0xC4, JOB_BYTES))
    return job[2:] if is_there else bytes(JOB_BYTES)


def decode(header: bytes, job: bytes) -> list[Any]:
    """The messages that `header` holds, at least one; all or none.

    Raises: FrameError naming the field, what was expected and what came; never anything else, for any bytes.
    """
    if len(header) > HEADER_BYTES_MAX:
        raise FrameError(f"header: expected at most {HEADER_BYTES_MAX} bytes, got {len(header)}")
    if len(header) > STRANGER_BYTES_MAX and claimed_job(header) != job:
        raise FrameError(f"job id: expected this job's first of all, got {len(header)} bytes without it")
    try:
        values = unpacked(header)
    except ValueError as error:
        raise FrameError(f"header: expected one MessagePack tuple, got {error}") from None
    if type(values) is not list or len(values) < 3:
        raise FrameError(f"header: expected a tuple (version, job, message, ...), got {short(values)}")
    version, theirs = values[:2]
    if version != WIRE_VERSION:
        raise FrameError(f"wire version: expected {WIRE_VERSION}, got {short(version)}; run one release everywhere")
    if theirs != job:
        got = theirs.hex()[:8] if type(theirs) is bytes else short(theirs)
        raise FrameError(f"job id: expected this job's, got {got}...; the peer belongs to another job")
    return [_message_of(message) for message in values[2:]]


def _message_of(values: Any) -> Any:
    """What is right is read at once; of the rest it is said what is wrong."""
    try:
        made = LAYOUTS[CODES[values[0]]].read(values) if type(values) is list and type(values[0]) is int else None
    except (KeyError, IndexError, TypeError, ValueError, struct.error):
        made = None
    return _checked(values) if made is None else made


def _checked(values: Any) -> Any:
    if type(values) is not list or not values:
        raise FrameError(f"message: expected a tuple (code, field, ...), got {short(values)}")
    code = values[0]
    cls = CODES.get(code) if type(code) is int else None
    if cls is None:
        raise FrameError(f"message code: expected one of {sorted(CODES)}, got {short(code)}")
    return unpack_fields(cls, values[1:])
