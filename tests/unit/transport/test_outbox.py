"""`Outbox` batching and ordering with healthy, full and unreachable peers."""

from __future__ import annotations

import numpy as np

from ps import wire
from ps.errors import OutboxFull
from ps.messages import Stop
from ps.metrics import Metrics
from ps.transport.base import Message, Unreachable
from ps.transport.batching_send_queue import Outbox
from ps.types import PeerId

JOB = bytes(8)
HEALTHY, FULL, LOST = PeerId("worker:0"), PeerId("worker:1"), PeerId("worker:2")


class FakeTransport:
    """Accepts every message for HEALTHY, `capacity` messages for FULL, and none for LOST."""

    def __init__(self) -> None:
        self.capacity, self.arrived = 0, dict[str, list[list[str]]]()  # per peer, the labels in each message

    def send(self, to: PeerId, message: Message) -> None:
        if to == LOST:
            raise Unreachable(to)
        if to == FULL and not self.capacity:
            raise OutboxFull(to)
        self.capacity -= to == FULL
        self.arrived.setdefault(to, []).append([body.reason for body in wire.decode(message.header, JOB)])


def send_labels(outbox: Outbox, to: PeerId, *labels: str) -> None:
    """Send one message per label."""
    for label in labels:
        outbox.send(to, Stop(label, False), [np.zeros(1)], lambda: None)


def test_messages_to_full_peer_are_retried_in_order() -> None:
    transport = FakeTransport()
    outbox = Outbox(transport.send, Metrics(), JOB)
    send_labels(outbox, FULL, "a", "b")
    transport.capacity = 3
    send_labels(outbox, FULL, "c")
    send_labels(outbox, HEALTHY, "d")
    assert transport.arrived == {HEALTHY: [["d"]]} and outbox
    outbox.retry()
    assert transport.arrived[FULL] == [["a"], ["b"], ["c"]] and not outbox
    transport.capacity = 1
    send_labels(outbox, FULL, "e")
    assert transport.arrived[FULL][-1] == ["e"]


def test_posted_messages_are_batched_ahead_of_next_send() -> None:
    transport = FakeTransport()
    outbox = Outbox(transport.send, Metrics(), JOB)
    outbox.post(HEALTHY, Stop("a", False))
    outbox.post(HEALTHY, Stop("b", False))
    send_labels(outbox, HEALTHY, "c")
    outbox.post(HEALTHY, Stop("d", False))
    outbox.flush()
    assert transport.arrived == {HEALTHY: [["a", "b", "c"], ["d"]]}


def test_undeliverable_messages_are_released() -> None:
    transport, released = FakeTransport(), list[str]()
    outbox = Outbox(transport.send, Metrics(), JOB)
    outbox.send(LOST, Stop("a", False), [np.zeros(1)], lambda: released.append("lost"))
    outbox.send_encoded(FULL, Message(b"", (), lambda: released.append("not kept")), keep=False)
    assert released == ["lost", "not kept"] and not outbox and transport.arrived == {}
