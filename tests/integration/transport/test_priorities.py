"""Message prioritization on real ZeroMQ connections."""

from __future__ import annotations

from contextlib import closing
from threading import Event

import numpy as np
import pytest

from ps.testing.transport_helpers import SERVER, WORKER, number_of, numbered_message, receive, receive_numbers, send
from ps.transport.base import Message
from ps.transport.priorities import Backlog
from ps.transport.zmq import ZmqTransport
from ps.wire import CHUNK_BYTES

MB = 1 << 20


def test_urgent_messages_overtake_backlog() -> None:
    """The receiver reads only after all sends, so a few messages are in flight and the rest are reordered."""
    count = 100
    with closing(ZmqTransport(SERVER, bytes(16))) as server:
        endpoint = server.listen("tcp://127.0.0.1:0")
        with closing(ZmqTransport(WORKER, bytes(16), {SERVER: endpoint}.get)) as worker:
            for number in range(count):
                message = numbered_message(number, [np.full(2 * MB, number, np.uint8)])
                message.priority = count - number
                send(worker, SERVER, message)
            send(worker, SERVER, numbered_message(count))
            received = []
            for _ in range(count + 1):
                message = receive(server)[1]
                assert all((buffer == number_of(message)).all() for buffer in message.buffers)
                received.append(number_of(message))
                message.release()
    values = [number for number in received if number != count]
    sent_early = values.index(count - 1)  # messages in flight before the most urgent one was queued
    assert sent_early < count / 2, f"expected most to wait, got {sent_early} of {count} in flight"
    assert values[sent_early:] == sorted(values[sent_early:], reverse=True)
    assert received.index(count) <= sent_early + 1, "an unprioritized message must bypass the backlog"


def test_message_backlogged_while_last_send_completes_is_still_sent(monkeypatch: pytest.MonkeyPatch) -> None:
    """Losing this race would leave a server's reply queued forever."""
    put, completed = Backlog.put, Event()

    def delayed_put(backlog: Backlog, message: Message) -> None:
        completed.wait(0.1)  # let the in-flight send complete first
        put(backlog, message)

    monkeypatch.setattr(Backlog, "put", delayed_put)
    with closing(ZmqTransport(SERVER, bytes(16))) as server:
        endpoint = server.listen("tcp://127.0.0.1:0")
        with closing(ZmqTransport(WORKER, bytes(16), {SERVER: endpoint}.get)) as worker:
            send(worker, SERVER, numbered_message(0))
            receive(server)
            for number in range(3):
                message = numbered_message(number, [np.zeros(CHUNK_BYTES, np.uint8)])
                message.priority, message.on_sent = 1, completed.set
                send(server, WORKER, message)
            assert receive_numbers(worker, 3) == {SERVER: [0, 1, 2]}
