"""Control frames round-trip, and malformed bytes raise only FrameError."""

from __future__ import annotations

from contextlib import suppress

import pytest
from hypothesis import given
from hypothesis import strategies as st

from ps.config import RunConfig
from ps.control import control_pb2 as pb
from ps.control.frames import (
    AckFrame,
    FromController,
    HeartbeatFrame,
    Leaving,
    MessageFrame,
    MetricsJson,
    ToController,
    decode_controller_frame,
    decode_peer_frame,
    encode_controller_frame,
    encode_peer_frame,
)
from ps.control.handshake import ControlWelcome, Goodbye, Hello, Refusal
from ps.errors import FrameError

WELCOME = ControlWelcome(bytes(16), RunConfig(servers=2, lease_s=float("inf")), 1, {0: "tcp://a:1", 1: "tcp://b:2"})


@pytest.mark.parametrize(
    "frame",
    [
        Hello("worker", rank=-1),
        Hello("server", b"j" * 16, -1, "tcp://h:1", 1, 9, "n", "host", 7, ("none", "topk"), "1.0", 3),
        MessageFrame(b""),
        MessageFrame(b"\x00\xff"),
        MetricsJson("{}"),
        Leaving("SIGTERM"),
        HeartbeatFrame(),
        AckFrame(7),
    ],
)
def test_peer_frame_round_trips(frame: ToController) -> None:
    assert decode_peer_frame(encode_peer_frame(frame)) == frame


@pytest.mark.parametrize(
    "frame",
    [
        WELCOME,
        AckFrame(7),
        MessageFrame(b"x"),
        Refusal("job", "a", "b", "c"),
        Goodbye("über", True),
        Goodbye("", False),
    ],
)
def test_controller_frame_round_trips(frame: FromController) -> None:
    assert decode_controller_frame(encode_controller_frame(frame)) == frame


@given(st.binary(max_size=64))
def test_arbitrary_bytes_parse_or_raise_frame_error(raw: bytes) -> None:
    for read in (decode_peer_frame, decode_controller_frame):
        with suppress(FrameError):
            read(raw)


def test_hello_without_shard_field_requests_any_shard() -> None:
    old = pb.ToController.FromString(encode_peer_frame(Hello("server", data_address="tcp://h:1")))
    old.hello.ClearField("shard")
    read = decode_peer_frame(old.SerializeToString())
    assert isinstance(read, Hello) and read.shard == -1


def test_hello_without_role_is_rejected() -> None:
    with pytest.raises(FrameError, match="role: expected one of worker, server, reader, got 0"):
        decode_peer_frame(b"\x0a\x00")


def test_welcome_with_unknown_config_field_is_rejected() -> None:
    raw = encode_controller_frame(WELCOME).replace(b'"servers"', b'"serverz"')
    with pytest.raises(FrameError, match=r"Welcome\.config: expected a RunConfig of this release, got .*serverz"):
        decode_controller_frame(raw)
