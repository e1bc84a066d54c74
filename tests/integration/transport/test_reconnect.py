"""A ZeroMQ client replaces a broken connection, tells both ends, and reports the progress of long messages."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import closing

import numpy as np
import pytest

from ps import wire
from ps.messages.data_plane import Reconnected, TransferProgress
from ps.testing.transport_helpers import SERVER, WORKER, attempts, send
from ps.transport.base import Message
from ps.transport.zmq import ZmqTransport
from tests.integration.transport.proxy import Proxy

JOB = bytes(16)
RECONNECTED, PROGRESS = wire.encode(JOB, Reconnected()), wire.encode(JOB, TransferProgress())


class Link:
    """A worker and a server that are connected through a proxy."""

    def __init__(self, server: ZmqTransport, proxy: Proxy, worker: ZmqTransport) -> None:
        self.server, self.proxy, self.worker = server, proxy, worker
        self.headers: dict[ZmqTransport, list[bytes]] = {server: [], worker: []}

    def poll(self) -> None:
        for transport, headers in self.headers.items():
            while (item := transport.recv(0.0)) is not None:
                headers.append(item[1].header)

    def await_header(self, transport: ZmqTransport, header: bytes) -> None:
        for _ in attempts(f"{transport.address} receives {header!r}"):
            self.poll()
            if header in self.headers[transport]:
                return


@pytest.fixture
def link(monkeypatch: pytest.MonkeyPatch) -> Iterator[Link]:
    monkeypatch.setattr("ps.transport.zmq.WATCH_INTERVAL_S", 0.02)
    monkeypatch.setattr("ps.transport.link_watch.LONG_MESSAGE_S", 0.05)
    with (
        closing(ZmqTransport(SERVER, JOB)) as server,
        closing(Proxy(int(server.listen("tcp://127.0.0.1:0").rpartition(":")[2]))) as proxy,
        closing(ZmqTransport(WORKER, JOB, lambda to: f"tcp://127.0.0.1:{proxy.port}")) as worker,
    ):
        link = Link(server, proxy, worker)
        send(worker, SERVER, Message(b"hello"))
        link.await_header(server, b"hello")
        yield link


def large(header: bytes, nbytes: int = 8 << 20) -> Message:
    return Message(header, [np.zeros(nbytes, np.uint8)], priority=1)


@pytest.mark.parametrize("fault", ["reset", "address change", "cut"])
def test_broken_connection_is_replaced(link: Link, fault: str, monkeypatch: pytest.MonkeyPatch) -> None:
    """The messages that are stuck on the old connection must not block the new one."""
    monkeypatch.setattr("ps.transport.link_watch.SILENCE_S", 0.2)
    monkeypatch.setattr("ps.transport.link_watch.PROBE_S", 0.3)
    link.proxy.is_cut = fault == "cut"
    link.proxy.freeze()
    for _ in range(4):
        send(link.worker, SERVER, large(b"stuck"))
        send(link.server, WORKER, large(b"stuck"))
    if fault == "reset":
        link.proxy.reset()
    for _ in attempts("a probe is stuck too") if fault == "cut" else ():
        link.poll()
        if len(link.proxy._sockets) > 2:
            break
    link.proxy.is_cut = False
    link.await_header(link.worker, RECONNECTED)
    link.await_header(link.server, RECONNECTED)
    send(link.worker, SERVER, large(b"push"))
    send(link.server, WORKER, large(b"reply"))
    link.await_header(link.server, b"push")
    link.await_header(link.worker, b"reply")


@pytest.mark.parametrize("is_upload", [True, False], ids=["upload", "download"])
def test_long_message_reports_progress_before_it_arrives(link: Link, is_upload: bool) -> None:
    link.proxy.bytes_per_s = 4e6
    sender, receiver = (link.worker, link.server) if is_upload else (link.server, link.worker)
    send(sender, receiver.address, large(b"long", 32 << 20))
    link.await_header(link.worker, PROGRESS)
    assert b"long" not in link.headers[receiver]
    link.proxy.bytes_per_s = float("inf")
    link.await_header(receiver, b"long")
