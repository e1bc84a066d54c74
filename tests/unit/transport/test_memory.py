"""`MemoryTransport` guarantees beyond the conformance checks: exact limits and immediate delivery by reference."""

from __future__ import annotations

import numpy as np
import pytest

from ps.errors import ConfigError, OutboxFull
from ps.transport.base import Message, Transport, Unreachable
from ps.transport.memory import MemoryNetwork, MemoryTransport
from ps.types import PeerId

SERVER, WORKER = PeerId("server:0"), PeerId("worker:0")


def open_pair(queued_bytes_max: int = 256 << 20) -> tuple[MemoryNetwork, MemoryTransport, MemoryTransport]:
    network = MemoryNetwork()
    return network, network.open(SERVER), network.open(WORKER, queued_bytes_max=queued_bytes_max)


def test_implements_transport_protocol() -> None:
    transport: Transport = MemoryNetwork().open(SERVER)
    assert transport.address == SERVER


def test_message_is_delivered_by_reference() -> None:
    _, server, worker = open_pair()
    message = Message(b"header", [np.arange(3)])
    worker.send_nowait(SERVER, message)
    arrived = server.recv(0.0)
    assert arrived is not None
    assert arrived[0] == WORKER
    assert arrived[1] is message


def test_limit_counts_unreceived_bytes() -> None:
    _, server, worker = open_pair(queued_bytes_max=10)
    worker.send_nowait(SERVER, Message(b"1234", [np.zeros(4, np.uint8)]))
    worker.send_nowait(SERVER, Message(b"56"))
    with pytest.raises(OutboxFull, match=r"worker:0 to server:0 is full: 10 queued \+ 1 new bytes .* limit of 10\."):
        worker.send_nowait(SERVER, Message(b"7"))
    assert server.recv(0.0) is not None
    worker.send_nowait(SERVER, Message(b"12345678"))
    with pytest.raises(OutboxFull):
        worker.send_nowait(SERVER, Message(b"9"))


def test_early_release_does_not_leak_queue_capacity() -> None:
    _, server, worker = open_pair(queued_bytes_max=10)
    message = Message(b"", [np.zeros(10, np.uint8)])
    worker.send_nowait(SERVER, message)
    message.release()
    assert server.recv(0.0) is not None
    worker.send_nowait(SERVER, Message(b"12345"))
    worker.send_nowait(SERVER, Message(b"67890"))


def test_limit_applies_per_sender_and_receiver() -> None:
    network, server, worker = open_pair(queued_bytes_max=1)
    other = network.open(PeerId("worker:1"), queued_bytes_max=1)
    for sender, to in ((worker, SERVER), (other, SERVER), (worker, other.address), (server, WORKER)):
        sender.send_nowait(to, Message(b"large"))
    for sender, to in ((worker, SERVER), (other, SERVER), (worker, other.address)):
        with pytest.raises(OutboxFull):
            sender.send_nowait(to, Message(b"x"))
    server.send_nowait(WORKER, Message(b"x"))  # the server has the default limit


def test_empty_queue_accepts_oversize_message() -> None:
    _, server, worker = open_pair(queued_bytes_max=4)
    for _ in range(2):
        worker.send_nowait(SERVER, Message(bytes(1000)))
        with pytest.raises(OutboxFull):
            worker.send_nowait(SERVER, Message(b"x"))
        assert server.recv(0.0) is not None


def test_close_releases_inbox_and_still_delivers_sent_messages() -> None:
    _, server, worker = open_pair()
    released: list[str] = []
    worker.send_nowait(SERVER, Message(b"", on_release=lambda: released.append("queued")))
    server.send_nowait(WORKER, Message(b"", on_release=lambda: released.append("sent")))
    server.close()
    assert released == ["queued"]
    assert worker.recv(0.0) is not None
    assert server.recv(60.0) is None


def test_send_raises_unreachable_if_either_end_is_closed_or_missing() -> None:
    _, server, worker = open_pair()
    with pytest.raises(Unreachable, match="server:9 is unreachable: it has no open transport"):
        worker.send_nowait(PeerId("server:9"), Message(b""))
    server.close()
    with pytest.raises(Unreachable, match="server:0 is unreachable: it has no open transport"):
        worker.send_nowait(SERVER, Message(b""))
    with pytest.raises(Unreachable, match="server:0 cannot send because its transport is closed"):
        server.send_nowait(WORKER, Message(b""))


def test_release_callback_can_send_to_closing_peer_without_deadlock() -> None:
    _, server, worker = open_pair()
    errors: list[str] = []

    def send_again() -> None:
        try:
            worker.send_nowait(SERVER, Message(b""))
        except Unreachable as error:
            errors.append(str(error))

    worker.send_nowait(SERVER, Message(b"", on_release=send_again))
    server.close()
    assert len(errors) == 1


def test_address_is_reusable_only_after_close() -> None:
    network, old, worker = open_pair()
    with pytest.raises(ConfigError, match="'server:0'"):
        network.open(SERVER)
    worker.send_nowait(SERVER, Message(b"before"))
    old.close()
    new = network.open(SERVER)
    old.close()  # must not close its successor
    worker.send_nowait(SERVER, Message(b"after"))
    assert new.recv(0.0) == (WORKER, Message(b"after"))
    assert new.recv(0.0) is None
