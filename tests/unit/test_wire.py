"""Tests for header serialization: round trips, descriptive errors and bounded memory on invalid input."""

from __future__ import annotations

import sys
import tracemalloc
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from itertools import count
from types import FrameType
from typing import Annotated, Any

import msgpack
import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st

from ps import wire, wire_fields
from ps.errors import FrameError
from ps.messages import (
    BarrierOpen,
    Gap,
    Join,
    LogMetrics,
    LrChange,
    Pull,
    PullReply,
    Push,
    PushResults,
    Register,
    Spec,
    Stop,
)
from ps.types import Clock, WorkerId

JOB = bytes(range(16))
FILES = {wire.__file__, wire_fields.__file__}
OTHER_JOB = bytes(16)


def ids(*numbers: int) -> list[int]:
    return list(numbers)


JOIN = Join(WorkerId(3), 7)
PUSH = Push(WorkerId(3), 7, Clock(5), 0.5, ids(1, 2), ids(8, 9), ids(4, 4))


def specs(variant: list[Any], indices: tuple[int, ...] = (0,)) -> bytes:
    """Pack a spec table from one raw variant and the variant index of each parameter."""
    return msgpack.packb([["w"] * len(indices), [variant], np.array(indices, "<i4").tobytes()])


NO_TABLE = [0, "", 1, 0, 0, False]
VARIANT = [[2, 3], "float32", 1.0, None, None, None, False, 4096, *NO_TABLE]
SPEC = Spec("w", (2, 3), "float32", 1.0, None, None, None, False, 1 << 20)


def packed(*values: Any) -> bytes:
    """Build a header with one message from the raw values (code, field, ...)."""
    header: bytes = msgpack.packb([wire.WIRE_VERSION, JOB, values])
    return header


def round_trip(message: Any) -> Any:
    """Encode and decode a message."""
    (decoded,) = wire.decode(wire.encode(JOB, message), JOB)
    return decoded


def with_field(message: Any, field: str, value: Any) -> bytes:
    """Return the header of `message` with one packed field replaced."""
    values = msgpack.unpackb(wire.encode(JOB, message))
    values[2][1 + wire_fields._layout(type(message)).names.index(field)] = value
    header: bytes = msgpack.packb(values)
    return header


def decode_error(header: bytes) -> str:
    """Return the text of the FrameError that decoding `header` raises."""
    with pytest.raises(FrameError) as caught:
        wire.decode(header, JOB)
    return str(caught.value)


@contextmanager
def bytes_at_most(bound: int) -> Iterator[None]:
    """Assert that the block's peak Python memory use is at most `bound` bytes."""
    tracemalloc.start()
    try:
        yield
        _, peak = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert peak <= bound, f"took {peak} bytes, expected at most {bound}"


# ---- round trips ---------- -----------------------------------------------------------------------------------------


def test_round_trip_preserves_types() -> None:
    assert round_trip(JOIN) == JOIN
    push = round_trip(PUSH)
    assert isinstance(push, Push) and push.weight == 0.5
    assert push.slice_E == [1, 2]


def test_numpy_values_encode_like_builtins() -> None:
    seven, strided, swapped = np.int64(7), np.array([1, 0, 2, 0])[::2], np.array([8, 9], ">i8")
    numpy_push: Any = Push(WorkerId(3), seven, Clock(5), np.float64(0.5), strided, swapped, ids(4, 4))  # type: ignore[arg-type]
    assert wire.encode(JOB, numpy_push) == wire.encode(JOB, PUSH)


def test_batched_messages_keep_order() -> None:
    join, push, again = wire.decode(wire.encode(JOB, JOIN, PUSH, JOIN), JOB)
    assert join == again == JOIN and push.slice_E == [1, 2]


def test_one_invalid_message_rejects_entire_header() -> None:
    values = msgpack.unpackb(wire.encode(JOB, JOIN, JOIN))
    values[3][2] = -1
    assert decode_error(msgpack.packb(values)) == f"Join.incarnation: expected an integer in [0, {2**62}], got -1"


def test_boundary_values_round_trip() -> None:
    empty = Gap(0, ids(), ids())
    assert round_trip(empty).slice_E == []
    large = Join(WorkerId(2**31 - 1), 2**62)
    assert round_trip(large) == large
    long = Stop("x" * (16 << 10), True)
    assert round_trip(long) == long


# ---- invalid input: errors name the field, the expectation and the value - ------------------------------------------


@pytest.mark.parametrize(
    ("header", "text"),
    [
        pytest.param(b"", "header: expected one MessagePack tuple, got OutOfData", id="empty"),
        pytest.param(packed(1, 3, 7) + b"\x00", "header: expected one MessagePack tuple, got ExtraData", id="trailing"),
        pytest.param(packed(1, 3, 7)[:-1], "header: expected one MessagePack tuple, got OutOfData", id="truncated"),
        pytest.param(
            msgpack.packb({"a": 1}), "expected a tuple (version, job, message, ...), got dict of length 1", id="map"
        ),
        pytest.param(
            msgpack.packb([2, JOB]), "expected a tuple (version, job, message, ...), got list of length 2", id="two"
        ),
        pytest.param(
            msgpack.packb([1, JOB, [1, 3, 7]]),
            f"wire version: expected {wire.WIRE_VERSION}, got 1; install the same ps release everywhere",
            id="version",
        ),
        pytest.param(
            wire.encode(OTHER_JOB, JOIN),
            "job id: expected this job's id, got",
            id="job",
        ),
        pytest.param(packed(), "message: expected a tuple (code, field, ...), got list of length 0", id="no code"),
        pytest.param(
            msgpack.packb([wire.WIRE_VERSION, JOB, bytes((wire.CODE_OF[BarrierOpen], 5))]),
            "message: expected a tuple (code, field, ...), got bytes of length 2",
            id="bytes instead of a tuple",
        ),
        pytest.param(
            msgpack.packb([wire.WIRE_VERSION, JOB, 7]), "message: expected a tuple (code, field, ...), got 7", id="flat"
        ),
        pytest.param(packed(999), "message code: expected one of [1, 2, 3,", id="code"),
        pytest.param(packed("1", 3, 7), "got '1'", id="code is text"),
        pytest.param(packed([1], 3, 7), "got list of length 1", id="code is a list"),
        pytest.param(packed(1, 3), "Join: expected 2 fields, got list of length 1", id="field missing"),
        pytest.param(packed(1, 3, 7, 0), "Join: expected 2 fields, got list of length 3", id="field too many"),
        pytest.param(packed(1, -2, 7), "Join.worker: expected an integer in [-1, 2147483647], got -2", id="rank low"),
        pytest.param(
            packed(1, 2**31, 7), "Join.worker: expected an integer in [-1, 2147483647], got 2147483648", id="rank"
        ),
        pytest.param(packed(1, 3, -1), f"Join.incarnation: expected an integer in [0, {2**62}], got -1", id="negative"),
        pytest.param(
            packed(1, 3, 2**63), f"Join.incarnation: expected an integer in [0, {2**62}], got 92233", id="2**63"
        ),
        pytest.param(packed(1, 3, True), "Join.incarnation: expected an integer in", id="boolean for integer"),
        pytest.param(packed(1, 3, 7.0), "Join.incarnation: expected an integer in", id="real for integer"),
        pytest.param(packed(1, 3, {"a": {"b": 1}}), "got dict of length 1", id="map for integer"),
    ],
)
def test_invalid_header_raises_descriptive_error(header: bytes, text: str) -> None:
    assert text in decode_error(header)


@pytest.mark.parametrize(
    ("message", "field", "value", "text"),
    [
        (PUSH, "weight", float("nan"), "Push.weight: expected a finite float, got nan"),
        (PUSH, "weight", float("-inf"), "Push.weight: expected a finite float, got -inf"),
        (PUSH, "weight", 1, "Push.weight: expected a finite float, got 1"),
        (PUSH, "slice_E", bytes(15), "Push.slice_E: expected packed <i8 >= 0, got bytes of length 15"),
        (PUSH, "slice_E", [1, 2], "Push.slice_E: expected packed <i8 >= 0, got list of length 2"),
        (PUSH, "seq_E", np.array([3, -1]).tobytes(), "Push.seq_E: expected packed <i8 >= 0, got bytes of length 16"),
        (
            PUSH,
            "base_E",
            bytes(8),
            "Push: expected arrays of equal length, got {'slice_E': 2, 'seq_E': 2, 'base_E': 1}",
        ),
        (Stop("", True), "failed", 1, "Stop.failed: expected a boolean, got 1"),
        (
            Stop("", True),
            "reason",
            b"bytes",
            "Stop.reason: expected text of at most 16384 bytes, got bytes of length 5",
        ),
        (Stop("", True), "reason", "x" * 16385, "Stop.reason: expected text of at most 16384 bytes, got 'xxx"),
        (Stop("", True), "reason", "\u20ac" * 5462, "Stop.reason: expected text of at most 16384 bytes, got '\u20ac"),
        (Register(WorkerId(0), 1, 0, (SPEC,)), "specs", specs([1]), "Spec: expected 14 fields, got list of length 1"),
        (
            Register(WorkerId(0), 1, 0, (SPEC,)),
            "specs",
            5,
            "Register.specs: expected a table of at most 1048576 Spec, got 5",
        ),
        (
            Register(WorkerId(0), 1, 0, (SPEC,)),
            "specs",
            specs([[2, -3], "float32", 1.0, None, None, None, False, 4096, *NO_TABLE]),
            f"Spec.shape: expected a list of at most 64: an integer in [0, {2**62}], got list of length 2",
        ),
        (
            Register(WorkerId(0), 1, 0, (SPEC,)),
            "specs",
            specs([[1] * 65, "float32", 1.0, None, None, None, False, 4096, *NO_TABLE]),
            "Spec.shape: expected a list of at most 64",
        ),
        (
            Register(WorkerId(0), 1, 0, (SPEC,)),
            "specs",
            specs([[2], "float32", 1.0, "much", None, None, False, 4096, *NO_TABLE]),
            "Spec.weight_decay: expected none or a finite float, got 'much'",
        ),
        *(
            (Register(WorkerId(0), 1, 0, (SPEC,)), "specs", broken, "Register.specs: expected a table of at most")
            for broken in (
                b"",
                b"\xc1",
                msgpack.packb([[], []]),
                msgpack.packb([["w"], [], b""]),
                specs(VARIANT, (1,)),
                specs(VARIANT, (-1,)),
                specs(VARIANT)[:-1],
                specs(VARIANT) + b"\x00",
                msgpack.packb([["w"], [VARIANT], "1234"]),
            )
        ),
        (
            Register(WorkerId(0), 1, 0, (SPEC,)),
            "specs",
            msgpack.packb([[5], [VARIANT], bytes(4)]),
            "Spec.name: expected text",
        ),
        (
            LogMetrics(WorkerId(0), 1, Clock(0), 0.5, ("a",), (1.0,)),
            "names",
            ["a"] * 257,
            "LogMetrics.names: expected a list of at most 256",
        ),
        (LrChange(1, 0.1, Clock(0)), "lr", None, "LrChange.lr: expected a finite float, got None"),
    ],
)
def test_invalid_field_is_named_in_error(message: Any, field: str, value: Any, text: str) -> None:
    assert text in decode_error(with_field(message, field, value))


def test_error_text_stays_short_for_large_values() -> None:
    deep: Any = None
    for _ in range(1000):
        deep = {"a": deep}
    for value in ("\x00" * 1_000_000, deep, 2**64 - 1, ["x"] * 10_000, msgpack.ExtType(5, bytes(100_000))):
        with bytes_at_most(8 << 20):
            assert len(decode_error(with_field(JOIN, "incarnation", value))) < 200


def test_oversized_header_is_rejected_before_parsing(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(wire, "HEADER_BYTES_MAX", 10)
    assert decode_error(wire.encode(JOB, JOIN)) == "header: expected at most 10 bytes, got 24"


def test_spec_table_is_deduplicated_and_decoding_is_cached() -> None:
    kind = wire_fields.table(Spec, 1000)
    many = tuple(
        Spec(f"{i:03d}", (3, 1 + i % 2), "float32", 1.0, None, None, None, False, 1 << 20) for i in range(1000)
    )
    packed = kind.pack(many)
    assert len(packed) < 1000 * (4 + 4) + 100, "each entry should cost only its name and variant index"
    decoded = kind.unpack(packed)
    assert decoded == many and kind.unpack(bytes(bytearray(packed))) is decoded
    with pytest.raises(ValueError):
        kind.unpack(kind.pack(many + many[:1]))


# ---- fuzzing -------- -----------------------------------------------------------------------------------------------

VALID = [
    wire.encode(JOB, message)
    for message in (
        JOIN,
        PUSH,
        Pull(WorkerId(0), 1, 2, 2, Clock(3), False, ids(1, 2, 3), ids(0, 0, 4)),
        PushResults(1, ids(5), ids(6), [2], ids(7)),
        PullReply(4, ids(1), ids(2), ids(3), 0.1, 0.5),
        Register(WorkerId(0), 1, 0, (SPEC, SPEC)),
        Stop("reason", True),
    )
]


def assert_decodes_safely(header: bytes) -> None:
    """Assert that decoding succeeds or raises FrameError, using memory proportional to the input."""
    assert all(wire_fields.LAYOUTS[cls] for cls in wire.CODES.values())  # build the layouts outside the measurement
    with bytes_at_most(64 * len(header) + (64 << 10)), suppress(FrameError):
        wire.decode(header, JOB)


@given(st.binary(max_size=200))
def test_random_bytes_fail_safely(header: bytes) -> None:
    assert_decodes_safely(header)
    assert_decodes_safely(VALID[0][:-2] + header)  # after a valid version, job id and code


@given(st.sampled_from(VALID), st.data())
def test_corrupt_header_fails_safely(header: bytes, data: st.DataObject) -> None:
    at = data.draw(st.integers(0, len(header) - 1))
    cut = data.draw(st.integers(0, 4))
    assert_decodes_safely(header[:at] + data.draw(st.binary(max_size=4)) + header[at + cut :])


ANYTHING: st.SearchStrategy[Any] = st.recursive(
    st.none()
    | st.booleans()
    | st.integers(-(2**63), 2**64 - 1)
    | st.floats()
    | st.text(max_size=9)
    | st.binary(max_size=17),
    lambda inner: st.lists(inner, max_size=3) | st.dictionaries(st.text(max_size=3), inner, max_size=3),
    max_leaves=6,
)


@given(st.sampled_from(sorted(wire.CODES)), st.lists(ANYTHING, max_size=9))
def test_arbitrary_fields_fail_safely(code: int, fields: list[Any]) -> None:
    assert_decodes_safely(packed(code, *fields))


@pytest.mark.parametrize("claim", [b"\xdd", b"\xdf", b"\xdb", b"\xc6"], ids=["array", "map", "text", "bytes"])
def test_forged_length_allocates_no_memory(claim: bytes) -> None:
    """A five-byte prefix can claim four billion entries."""
    assert_decodes_safely(claim + b"\xff\xff\xff\xff")
    assert_decodes_safely(claim + b"\x00\x00\x01\x00" + bytes(255))


def test_long_header_without_job_id_is_not_parsed() -> None:
    """An empty list takes one byte on the wire but about 60 in memory."""
    many = b"\xdd" + (1 << 20).to_bytes(4, "big") + bytes([0x90]) * (1 << 20)
    nested = b"\x92" + many
    with bytes_at_most(64 << 10):
        assert (
            decode_error(many)
            == "job id: expected this job's id at the start of the header, got 1048581 bytes without it"
        )
        assert decode_error(nested).startswith("job id: expected this job's id at the start of the header")
        assert wire.peek_job_id(many) == bytes(16)


def test_job_id_is_found_for_every_tuple_length_encoding() -> None:
    for messages in (0, 1, 14, 20, 70_000):
        header = msgpack.packb([wire.WIRE_VERSION, OTHER_JOB[:15] + b"x", *[[]] * messages])
        assert wire.peek_job_id(header) == OTHER_JOB[:15] + b"x"
        assert wire.peek_job_id(header[:15]) == bytes(16)


def test_nested_forged_lengths_allocate_no_memory() -> None:
    entries = 20_000
    bomb = (b"\xdd" + entries.to_bytes(4, "big")) * 1000
    assert_decodes_safely(bomb + b"\xc0" * (entries - len(bomb)))


# ---- declaring messages ---------------------------------------------------------------------------------------------


def test_layout_cache_is_safe_under_interleaved_first_use() -> None:
    """Decode again at every line of the first decode, as another thread could. No partial layout may be visible."""
    header, tracer = wire.encode(JOB, PUSH), sys.gettrace()
    line_index, reached = 0, True
    while reached:
        reached = False
        lines = count()

        def trace(frame: FrameType, event: str, _: Any) -> Any:
            nonlocal reached
            if frame.f_code.co_filename in FILES and event == "line" and next(lines) == line_index:  # noqa: B023
                reached = True
                assert type(wire.decode(header, JOB)[0]) is Push
            return trace

        wire_fields.LAYOUTS.clear()
        sys.settrace(trace)
        try:
            wire.decode(header, JOB)
        finally:
            sys.settrace(tracer)
        line_index += 1
    assert line_index > 100


def test_duplicate_message_code_is_rejected() -> None:
    with pytest.raises(AssertionError):

        @wire.message(1)
        @dataclass(frozen=True)
        class Duplicate:
            worker: Annotated[int, wire_fields.RANK]


def test_field_without_wire_type_is_rejected() -> None:
    @dataclass(frozen=True)
    class Untyped:
        worker: Annotated[int, "a rank"]

    with pytest.raises((AssertionError, NameError)):
        wire_fields._layout(Untyped)
