"""ZeroMQ connections survive peers that do not read for a long time, slow transfers and repeated reconnections."""

from __future__ import annotations

import socket
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

import numpy as np
import pytest
import zmq

from ps.testing.transport_helpers import (
    DEADLINE_S,
    SERVER,
    WORKER,
    number_of,
    numbered_message,
    receive,
    receive_numbers,
    send,
)
from ps.transport.base import Message
from ps.transport.zmq import FRAME_BYTES_MAX, ZmqTransport
from ps.types import PeerId

JOB = bytes(16)
OTHER = PeerId("worker:1")
SPEEDUP = 10_000
TIMER_OPTIONS = (zmq.HEARTBEAT_IVL, zmq.HEARTBEAT_TIMEOUT, zmq.RECONNECT_IVL, zmq.RECONNECT_IVL_MAX)
KEEPALIVE = 2  # code of the keepalive timer in /proc/net/tcp


@pytest.fixture(autouse=True)
def _fast_timers(monkeypatch: pytest.MonkeyPatch) -> None:
    """Speed up libzmq's heartbeat and reconnection timers 10,000 times."""
    set_option = zmq.Socket.setsockopt

    def set_scaled_option(socket: zmq.Socket[bytes], option: int, value: int) -> None:
        set_option(socket, option, max(1, value // SPEEDUP) if option in TIMER_OPTIONS else value)

    monkeypatch.setattr(zmq.Socket, "setsockopt", set_scaled_option)


@pytest.fixture
def server() -> Iterator[ZmqTransport]:
    with closing(ZmqTransport(SERVER, JOB)) as transport:
        yield transport


def open_client(address: PeerId, endpoint: str) -> ZmqTransport:
    return ZmqTransport(address, JOB, {SERVER: endpoint}.get)


def test_busy_worker_receives_all_queued_messages(server: ZmqTransport) -> None:
    """The server queues more than the connection can buffer, then makes thousands of round trips with another peer."""
    endpoint, count = server.listen("tcp://127.0.0.1:0"), 60
    with closing(open_client(WORKER, endpoint)) as busy, closing(open_client(OTHER, endpoint)) as other:
        send(busy, SERVER, numbered_message(0))
        receive(server)
        for number in range(count):
            send(server, WORKER, numbered_message(number, [np.full(1 << 20, number, np.uint8)]))
        for number in range(3000):
            send(other, SERVER, numbered_message(number))
            send(server, *receive(server))
            assert number_of(receive(other)[1]) == number
        assert receive_numbers(busy, count) == {SERVER: list(range(count))}


def test_maximum_size_frame_arrives(server: ZmqTransport) -> None:
    with closing(open_client(WORKER, server.listen("tcp://127.0.0.1:0"))) as worker:
        sent = np.arange(FRAME_BYTES_MAX // 8)
        send(worker, SERVER, Message(b"long", [sent]))
        assert receive(server)[1].buffers[0].tobytes() == sent.tobytes()


def test_worker_can_close_after_thousands_of_failed_connections() -> None:
    """The unread monitor events exceed libzmq's default queue length."""
    with socket.create_server(("127.0.0.1", 0)) as listener:
        listener.settimeout(DEADLINE_S)
        with closing(open_client(WORKER, f"tcp://127.0.0.1:{listener.getsockname()[1]}")) as worker:
            worker.send_nowait(SERVER, Message(b"ping"))
            for _ in range(2500):
                listener.accept()[0].close()


def test_tcp_keepalive_is_enabled_on_both_ends(server: ZmqTransport) -> None:
    """libzmq relies on the kernel to detect a dead host."""
    endpoint = server.listen("tcp://127.0.0.1:0")
    with closing(open_client(WORKER, endpoint)) as worker:
        send(worker, SERVER, numbered_message(0))
        send(server, *receive(server))
        receive(worker)
        assert timers(int(endpoint.rpartition(":")[2])) == [KEEPALIVE] * 2


def timers(port: int) -> list[int]:
    """Return the active TCP timer of each connection on `port`, once all sent data is acknowledged."""
    while True:
        rows = [row for table in ("tcp", "tcp6") for row in Path(f"/proc/self/net/{table}").read_text().splitlines()]
        fields = [row.split() for row in rows if f":{port:04X} " in row]
        established = [row for row in fields if row[3] == "01"]
        if all(row[4].startswith("00000000:") for row in established):
            return [int(row[5].partition(":")[0]) for row in established]
