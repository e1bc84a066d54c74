"""Tests that malformed or unauthenticated traffic is rejected and counted without affecting a run."""

from __future__ import annotations

import os
import secrets
import socket
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import replace
from pathlib import Path
from typing import Any

import msgpack
import numpy as np
import pytest
import zmq
from zmq.utils.monitor import recv_monitor_message

from ps import wire
from ps.control.grpc_channels import SERVICE, grpc
from ps.messages import Join, Pull, Push, Rejected
from ps.transport.curve import configure_client
from ps.transport.key import Key, make_key, read_key
from ps.transport.zmq import FRAME_BYTES_MAX
from ps.transport.zmq_framing import pack_frames, unpack_frames
from ps.types import Clock, WorkerId
from tests.integration.processes.helpers import (
    ProcessHarness,
    RunningCommand,
    assert_bytes_equal,
    descendants,
    is_server,
    status,
    wait_until,
)
from tests.integration.processes.problems import CLOCKS, expected_sum

GREETING = b"\xff" + bytes(8) + b"\x7f" + b"\x03\x00" + b"NULL".ljust(20, b"\0") + b"\0" + bytes(31)
CURVE_GREETING = GREETING.replace(b"NULL", b"CURV").replace(b"CURV\0", b"CURVE")
FAILURE_EVENTS = zmq.Event.DISCONNECTED | zmq.Event.HANDSHAKE_FAILED_NO_DETAIL | zmq.Event.HANDSHAKE_FAILED_AUTH
PROPERTY = b"\x0bSocket-Type" + (6).to_bytes(4, "big") + b"DEALER"
READY = b"\x04" + bytes([6 + len(PROPERTY)]) + b"\x05READY" + PROPERTY
LONG_FRAME = b"\x02" + (1 << 62).to_bytes(8, "big")
LONG_MORE = b"\x03"  # flags of a non-final frame with an 8-byte length
FRAMES = 4
CONNECTS = 500
FLOOD = 60_000  # more replies than both endpoints and the kernel can buffer
ANSWER_S = 10.0

GARBAGE: list[list[bytes]] = [
    [b""],
    [b"\xc1"],
    [b"\x93" * 5000],  # deeply nested arrays
    [b"\xdd\xff\xff\xff\xff"],  # an array that claims 2^32 - 1 entries
    [secrets.token_bytes(1000)],
    [secrets.token_bytes(1000), bytes(200_000), b""],
    [msgpack.packb({"a": 1})],
]


class Target:
    """A run whose worker 0 is blocked in clock 2, with the addresses of its server and controller."""

    def __init__(self, harness: ProcessHarness, key: Key | None = None) -> None:
        self.harness, self.key = harness, key
        harness.create_gate("0")
        flags = dict(workers=2, consistency="ssp:staleness=1", optimizer="add", **({"key": key.path} if key else {}))
        self.run: RunningCommand = harness.psctl("sums.py", CLOCKS, "0:2:before", **flags)
        _, self.controller, job = harness.wait_for_event("held 0", self.run)
        self.job = bytes.fromhex(job)
        self.endpoint: str = status(self.controller, self.key)["servers"][0]["address"]
        host, _, port = self.endpoint.removeprefix("tcp://").rpartition(":")
        self.address = (host.strip("[]"), int(port))
        self.counted = 0

    def open_connection(self) -> socket.socket:
        return socket.create_connection(self.address, timeout=ANSWER_S)

    def rejected(self) -> float:
        """Return the server's count of rejected messages."""
        counted: list[Any] = [0.0]
        for peer, metrics in status(self.controller, self.key)["metrics"].items():
            if peer.startswith("server"):
                counted += [value for name, _, value in metrics["counters"] if name == "rejected_messages"]
        return float(sum(counted))

    def expect_rejected(self, count: int, deadline_s: float = 10.0) -> None:
        """Assert that exactly `count` more messages were rejected since the previous call."""
        self.counted += count
        wait_until(f"{self.counted} rejected messages", lambda: self.rejected() >= self.counted, deadline_s)
        assert self.rejected() == self.counted

    def expect_unharmed(self) -> None:
        """Let the run finish and assert that its result is correct."""
        self.harness.open_gate("0")
        code, _, err = self.run.wait()
        assert code == 0, err
        assert_bytes_equal(self.harness.result("sum"), expected_sum({0: CLOCKS, 1: CLOCKS}))


def new_key(harness: ProcessHarness, name: str) -> Key:
    make_key(path := str(harness.folder / name))
    return read_key(path)


@contextmanager
def dealer(endpoint: str, routing_id: bytes, key: Key | None = None) -> Iterator[zmq.Socket[bytes]]:
    """Yield a connected DEALER socket that follows the ZeroMQ protocol."""
    with zmq.Context() as context, context.socket(zmq.DEALER) as peer:
        peer.setsockopt(zmq.ROUTING_ID, routing_id)
        peer.setsockopt(zmq.LINGER, 0)
        peer.setsockopt(zmq.SNDTIMEO, int(ANSWER_S * 1e3))
        peer.setsockopt(zmq.RCVTIMEO, int(ANSWER_S * 1e3))
        if key is not None:
            configure_client(peer, key)
        peer.connect(endpoint)
        yield peer


def resident_mb(pid: int) -> float:
    """Return a process's resident memory in MB."""
    pages = int(Path(f"/proc/{pid}/statm").read_text().split()[1])
    return pages * os.sysconf("SC_PAGE_SIZE") / 1e6


def receive_rejection(peer: zmq.Socket[bytes]) -> Rejected:
    """Receive and decode a rejection, whatever job id it carries."""
    header = unpack_frames(peer.recv(), []).header
    (body,) = wire.decode(header, msgpack.unpackb(header)[1])
    assert isinstance(body, Rejected), body
    return body


def until_closed(peer: socket.socket) -> None:
    """Read until the other end closes the connection, or raise TimeoutError."""
    with suppress(ConnectionResetError):
        while peer.recv(65536):
            pass


def send_random_bytes(stack: ExitStack, target: Target, *greetings: bytes) -> None:
    """Open 102 persistent connections and send random bytes after various first bytes and greetings."""
    rng = np.random.default_rng(0)
    for first in [*(bytes([byte]) for byte in range(0, 256, 5)), *greetings * (50 // len(greetings))]:
        stack.enter_context(target.open_connection()).sendall(first + rng.bytes(5000))


def test_invalid_messages_are_rejected_and_counted(harness: ProcessHarness) -> None:
    """All cases share one run, which is paused midway."""
    target = Target(harness)
    with ExitStack() as stack:
        send_invalid_framing(stack, target)
        target.expect_rejected(0)
        send_undecodable_messages(target)
        impersonate_worker(target)
        check_job_id_is_not_leaked(target)
        flood(stack, target)
        target.expect_unharmed()


def send_invalid_framing(stack: ExitStack, target: Target) -> None:
    """Send data that never forms a message.

    Garbage and a claimed length of 2^62 are disconnected. Partial greetings, partial messages and hundreds of short
    connections must not block other peers.
    """
    for part in (GREETING[:10], GREETING[:33], GREETING + READY, GREETING + READY + b"\x00\x40half of it"):
        stack.enter_context(target.open_connection()).sendall(part)
    for _ in range(CONNECTS):
        target.open_connection().close()
    for bad in (bytes(4096), b"\xfe" + bytes(4096)):  # ZMTP cannot start with these bytes
        peer = stack.enter_context(target.open_connection())
        peer.sendall(bad)
        until_closed(peer)
    greedy = stack.enter_context(target.open_connection())
    greedy.sendall(GREETING + READY)
    assert greedy.recv(1) == GREETING[:1], "the server must send a ZMTP greeting"
    greedy.sendall(LONG_FRAME + bytes(1000))
    until_closed(greedy)


def send_undecodable_messages(target: Target) -> None:
    """Send undecodable messages and check that each gets a rejection."""
    with dealer(target.endpoint, secrets.token_bytes(20)) as peer:
        for frames in GARBAGE:
            peer.send_multipart(frames)
            assert "server:0 refused: " in receive_rejection(peer).reason
        target.expect_rejected(len(GARBAGE))


def impersonate_worker(target: Target) -> None:
    """Use a worker's routing id with another job's id, and check that this is rejected without fencing the worker."""
    other_job, rank = secrets.token_bytes(wire.JOB_BYTES), WorkerId(0)
    bodies = [
        Join(rank, 99),
        Pull(rank, 99, 1, 1, Clock(0), False, [0, 1], [0, 0]),
        Push(rank, 99, Clock(2), 1.0, [], [], []),
    ]
    for routing_id in (b"worker:0", other_job + b"worker:0", b"unknown:00", b"server:0"):
        with dealer(target.endpoint, routing_id) as peer:
            for body in bodies:
                peer.send_multipart([bytes(frame) for frame in pack_frames(wire.encode(other_job, body), [])])
                reply = receive_rejection(peer)
                assert "job id" in reply.reason and "another job" in reply.reason and not reply.fenced
    target.expect_rejected(4 * len(bodies))


def check_job_id_is_not_leaked(target: Target) -> None:
    """Check that a rejection does not reveal the job id, which would allow impersonating a worker."""
    with dealer(target.endpoint, b"unknown") as peer:
        peer.send(b"")
        header = unpack_frames(peer.recv(), []).header
    assert target.job not in header and target.job.hex() not in header.decode("latin-1")
    target.expect_rejected(1)


def flood(stack: ExitStack, target: Target) -> None:
    """Send many requests from a peer that stays connected and never reads the replies."""
    peer = stack.enter_context(dealer(target.endpoint, b"flood"))
    for _ in range(FLOOD):
        peer.send(b"")
    target.expect_rejected(FLOOD, deadline_s=60.0)


def test_peer_without_key_cannot_connect_or_affect_run(harness: ProcessHarness) -> None:
    """All cases share one run, which is paused midway."""
    target = Target(harness, new_key(harness, "key"))
    (server,) = filter(is_server, descendants(target.run.pid))
    with ExitStack() as stack:
        send_partial_frames(stack, target, server)
        for greeting in (GREETING + READY, CURVE_GREETING):
            send_unterminated_message(target, server, greeting)
        try_invalid_handshakes(stack, target)
        send_random_bytes(stack, target, GREETING + READY, CURVE_GREETING)
        target.expect_rejected(0)
        target.expect_unharmed()


def send_partial_frames(stack: ExitStack, target: Target, server: int) -> None:
    """Check that the one frame that libzmq buffers per connection is freed when the handshake times out."""
    before = resident_mb(server)
    for _ in range(FRAMES):
        peer = stack.enter_context(target.open_connection())
        peer.sendall(CURVE_GREETING + LONG_MORE + FRAME_BYTES_MAX.to_bytes(8, "big"))
        peer.sendall(bytes(FRAME_BYTES_MAX - 1))
    wait_until("the memory is freed", lambda: resident_mb(server) - before < FRAME_BYTES_MAX / 1e6, deadline_s=30.0)


def send_unterminated_message(target: Target, server: int, greeting: bytes) -> None:
    """Send maximum-size frames without a final one, and check that the server's memory stays bounded."""
    before = resident_mb(server)
    with target.open_connection() as peer:
        peer.sendall(greeting)
        with pytest.raises(OSError):
            peer.sendall((LONG_MORE + FRAME_BYTES_MAX.to_bytes(8, "big") + bytes(FRAME_BYTES_MAX)) * FRAMES)
        grown = resident_mb(server) - before
    assert grown < 2 * FRAME_BYTES_MAX / 1e6, f"{grown:.0f} MB more"


def try_invalid_handshakes(stack: ExitStack, target: Target) -> None:
    """Check that handshakes fail with no key, another key, or only the server's public key."""
    other = new_key(target.harness, "other")
    assert target.key is not None
    server_key_only = replace(other, servers=target.key.servers)
    for key in (None, other, server_key_only):
        peer = stack.enter_context(dealer(target.endpoint, target.job + b"worker:0", key))
        events = peer.get_monitor_socket(int(zmq.Event.HANDSHAKE_SUCCEEDED | FAILURE_EVENTS))
        stack.callback(events.close, 0)
        stack.callback(peer.disable_monitor)
        with suppress(zmq.Again):  # rejected between the two frames
            peer.send_multipart([b"", bytes(FRAME_BYTES_MAX)])
        assert events.poll(int(ANSWER_S * 1e3))
        assert recv_monitor_message(events)["event"] & FAILURE_EVENTS


def test_random_bytes_at_server_and_controller_ports_are_harmless(harness: ProcessHarness) -> None:
    """Some inputs parse as messages of an old ZMTP version, which the server rejects. Most form no message."""
    target = Target(harness)
    with ExitStack() as stack:
        send_random_bytes(stack, target, GREETING + READY)
        send_random_bytes_to_controller(stack, target)
        target.expect_unharmed()


def send_random_bytes_to_controller(stack: ExitStack, target: Target) -> None:
    """Send the controller short connections, garbage, partial HTTP/2 greetings and invalid frames."""
    host, _, port = target.controller.rpartition(":")
    target.address = (host, int(port))
    rng = np.random.default_rng(0)
    for _ in range(CONNECTS):
        target.open_connection().close()
    for first in range(0, 256, 5):
        stack.enter_context(target.open_connection()).sendall(bytes([first]) + rng.bytes(3000))
    for rest in (b"", rng.bytes(3000)):
        stack.enter_context(target.open_connection()).sendall(b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n" + rest)
    channel = stack.enter_context(grpc.insecure_channel(target.controller))
    frames = (b"", bytes(100), rng.bytes(1000))
    for frame in frames:
        (reply,) = channel.stream_stream(f"/{SERVICE}/Join")(iter([frame]), timeout=ANSWER_S)
        assert b"a valid Hello" in reply
    assert status(target.controller)["refused"] == len(frames)
