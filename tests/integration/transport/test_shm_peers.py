"""Shared-memory transfer with peers that connect, hold buffers, restart and are killed."""

from __future__ import annotations

import os
import subprocess
import sys
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager

import numpy as np
import pytest

from ps.testing.transport_helpers import (
    DEADLINE_S,
    SERVER,
    ReleaseCounter,
    attempts,
    number_of,
    numbered_message,
    receive,
    send,
)
from ps.transport.base import Message
from ps.transport.shm_region import ZERO_COPY_MIN_BYTES
from ps.transport.zmq import ZmqTransport
from ps.types import PeerId

JOB = bytes(16)
OTHER = PeerId("worker:1")
# A peer that sends numbered shared-memory buffers, answers each message, and never releases any.
HOLDER_SCRIPT = """
import sys
import numpy as np
from ps.testing.transport_helpers import SERVER, numbered_message, receive, send
from ps.transport.zmq import ZmqTransport
transport = ZmqTransport("worker:1", bytes(16), lambda to: sys.argv[1])
transport.enable_zero_copy()
number, held = 0, []
while True:
    array = transport.empty(1 << 16, "int64")
    array[:] = number
    send(transport, SERVER, numbered_message(number, [array]))
    held.append(receive(transport))
    number += 1
"""


@pytest.fixture
def server() -> Iterator[ZmqTransport]:
    transport = ZmqTransport(SERVER, JOB)
    transport.enable_zero_copy()
    yield transport
    transport.close()


@contextmanager
def holder(server: ZmqTransport, endpoint: str) -> Iterator[subprocess.Popen[bytes]]:
    with subprocess.Popen([sys.executable, "-c", HOLDER_SCRIPT, endpoint]) as child:
        try:
            yield child
        finally:
            child.kill()


def shared_message(server: ZmqTransport, number: int, release: Callable[[], None] | None = None) -> Message:
    array = server.empty(ZERO_COPY_MIN_BYTES, "int64")
    array[:] = number
    return numbered_message(number, [array], release)


def test_killed_peer_releases_held_buffers_and_its_messages_stay_valid(server: ZmqTransport) -> None:
    endpoint, release_counts = server.listen("tcp://127.0.0.1:0"), [0] * 5
    with holder(server, endpoint) as child:
        received = []
        for number in range(5):
            sender, message = receive(server)
            assert (sender, number_of(message)) == (OTHER, number)
            received.append(message)

            def release(number: int = number) -> None:
                release_counts[number] += 1

            send(server, OTHER, shared_message(server, number, release))
        assert server.is_zero_copy_reader(OTHER)
        receive(server)  # confirms that the child received the fifth message
        assert server.recv(0.0) is None
        held = release_counts.count(0)
        assert held >= 3  # the first messages may have been copied before the handshake completed
        child.kill()
        child.wait(DEADLINE_S)
    for _ in attempts("all resources are released"):
        assert server.recv(0.0) is None
        if release_counts == [1] * 5:
            break
    assert not server.is_zero_copy_reader(OTHER)
    for number, message in enumerate(received):
        assert (message.buffers[0].view(np.int64) == number).all()


def test_restarted_peer_can_exchange_messages_immediately(server: ZmqTransport) -> None:
    endpoint = server.listen("tcp://127.0.0.1:0")
    for _ in range(3):
        with holder(server, endpoint):
            for number in range(4):
                for _ in attempts("the restarted peer's message arrives"):
                    if number_of(receive(server)[1]) == number:
                        break
                send(server, OTHER, shared_message(server, number))


def test_peer_without_shared_memory_receives_copies(server: ZmqTransport) -> None:
    endpoint, releases = server.listen("tcp://127.0.0.1:0"), ReleaseCounter()
    worker = ZmqTransport(PeerId("worker:0"), JOB, lambda to: endpoint)
    try:
        for sender, receiver in ((worker, server), (server, worker)):
            send(sender, receiver.address, numbered_message(0, [np.arange(1 << 16)]))
            assert (receive(receiver)[1].buffers[0].view(np.int64) == np.arange(1 << 16)).all()
        send(server, worker.address, releases.message())
        receive(worker)[1].release()
        releases.assert_each_released_once(server)
        assert not (server.is_zero_copy_reader(PeerId("worker:0")) or worker.is_zero_copy_reader(SERVER))
    finally:
        worker.close()


def open_peer(address: str, endpoint: str) -> ZmqTransport:
    transport = ZmqTransport(PeerId(address), JOB, lambda to: endpoint)
    transport.enable_zero_copy()
    return transport


def handshake(server: ZmqTransport, worker: ZmqTransport, shares: bool = True) -> None:
    """Poll both transports until the handshake has reached the expected result."""
    send(worker, SERVER, numbered_message(0))
    receive(server)
    for _ in attempts("the handshake completes"):
        worker.recv(0.0)
        server.recv(0.0)
        if worker.is_zero_copy_reader(SERVER) is server.is_zero_copy_reader(worker.address) is shares:
            return


@pytest.mark.parametrize("reason", ["cannot share", "is on another host"])
def test_replacement_of_hung_peer_falls_back_to_socket(
    server: ZmqTransport, reason: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    endpoint = server.listen("tcp://127.0.0.1:0")
    with closing(open_peer("worker:1", endpoint)) as hanging:
        handshake(server, hanging)
        if reason == "cannot share":
            monkeypatch.setattr("ps.transport.shm_region.CAN_SHARE", False)
        else:
            monkeypatch.setattr("ps.transport.shm_peer_discovery.map_peer_region", lambda *_: None)
        with closing(open_peer("worker:1", endpoint)) as successor:
            handshake(server, successor, shares=False)
            send(server, OTHER, shared_message(server, 7))
            assert (receive(successor)[1].buffers[0].view(np.int64) == 7).all()


def test_closed_peers_leak_no_file_descriptors(server: ZmqTransport) -> None:
    endpoint, before = server.listen("tcp://127.0.0.1:0"), len(os.listdir("/proc/self/fd"))
    for number in range(5):
        with closing(open_peer(f"reader:{number}", endpoint)) as reader:
            handshake(server, reader)
            send(server, reader.address, shared_message(server, number))
            held = receive(reader)[1]
        assert (held.buffers[0].view(np.int64) == number).all()
        held.release()
    for _ in attempts("all resources are released"):
        assert server.recv(0.0) is None
        if len(os.listdir("/proc/self/fd")) <= before + 1:  # the last `reader` object still holds its eventfd
            break
    assert server.zero_copy_readers == 0


def test_misaddressed_descriptor_triggers_new_handshake(server: ZmqTransport) -> None:
    endpoint = server.listen("tcp://127.0.0.1:0")
    with closing(open_peer("worker:1", endpoint)) as worker, closing(open_peer("worker:2", endpoint)) as other:
        handshake(server, worker)
        handshake(server, other)
        assert server._zero_copy is not None
        server._zero_copy._paths[OTHER] = server._zero_copy._paths[other.address]  # simulate a lost offer
        send(server, OTHER, shared_message(server, 1))
        for number, _ in enumerate(attempts("a message is delivered"), 2):
            arrived = worker.recv(0.01)
            if arrived is not None:
                break
            server.recv(0.0)
            send(server, OTHER, shared_message(server, number))
        assert arrived is not None and number_of(arrived[1]) > 1
