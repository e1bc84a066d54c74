"""The zero-copy protocol never overwrites a buffer in use or leaks one, even if messages are lost or reordered."""

from __future__ import annotations

import os
from collections.abc import Callable
from contextlib import suppress
from random import Random

import numpy as np
import pytest

from ps.buffer_pool import Buffer, Pool
from ps.errors import OutboxFull
from ps.transport import shm_buffers
from ps.transport.base import Message
from ps.transport.shm_buffers import TABLE_SLOTS, ShmPeer, descriptor_tokens
from ps.transport.shm_region import ZERO_COPY_MIN_BYTES, SharedRegion, map_peer_region

SIZE = ZERO_COPY_MIN_BYTES // 8


class Side:
    """One end of a zero-copy connection: a region, a buffer pool in it, and the state for the opposite peer."""

    def __init__(self) -> None:
        self.region = SharedRegion()
        self.pool = Pool(self.region.empty)

    def connect(self, other: Side) -> None:
        peer_memory = map_peer_region(os.getpid(), other.region.fd, other.region.token)
        assert peer_memory is not None
        self.peer = ShmPeer(self.region, other.region.token, peer_memory, self.region.allocate(8 * TABLE_SLOTS))

    def large_message(self) -> Message:
        return Message(b"header", [self.region.empty(SIZE, "int64")])


@pytest.fixture
def sides() -> tuple[Side, Side]:
    sender, receiver = Side(), Side()
    sender.connect(receiver)
    receiver.connect(sender)
    sender.peer.confirm_reader(receiver.peer.table_offset)
    receiver.peer.confirm_reader(sender.peer.table_offset)
    return sender, receiver


def send_filled(side: Side, number: int, send: Callable[[Message], object], released: list[int]) -> Buffer:
    """Send a zero-copy buffer filled with `number`, which is appended to `released` on release."""
    buffer = side.pool.take("int64", SIZE)
    buffer.array[:] = number

    def release() -> None:
        released.append(number)
        buffer.release()

    message = Message(b"header", [buffer.array], release)
    assert side.peer.can_send(message)
    side.peer.send(message, send)
    return buffer


@pytest.mark.parametrize("seed", range(100))
def test_message_loss_and_reordering_cause_no_corruption_or_leak(
    sides: tuple[Side, Side], seed: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(shm_buffers, "PROBE_INTERVAL_S", 0.0)
    rng, (sender, receiver) = Random(seed), sides
    in_flight, held, released, sent = list[Message](), list[tuple[int, Message]](), list[int](), 0

    def deliver(message: Message) -> None:
        assert descriptor_tokens(message) == (sender.region.token, receiver.region.token)
        received = receiver.peer.receive(message)
        if received is not None:
            held.append((int(received.buffers[0].view(np.int64)[0]), received))

    def check() -> None:
        for number, message in held:
            assert (message.buffers[0].view(np.int64) == number).all(), f"{number} was written to while it was read"

    for _ in range(300):
        match rng.choice(["send", "send", "arrive", "arrive", "lose", "late", "release", "poll"]):
            case "send":
                sent += 1
                send_filled(sender, sent, in_flight.append, released)
            case "arrive" if in_flight:
                deliver(in_flight.pop(0))
            case "lose" if in_flight:
                in_flight.pop(rng.randrange(len(in_flight)))
            case "late" if len(in_flight) > 1:  # the second message overtakes the first
                deliver(in_flight.pop(1))
            case "release" if held:
                held.pop(rng.randrange(len(held)))[1].release()
            case "poll":
                sender.peer.poll_acks()
        check()
    while in_flight:
        deliver(in_flight.pop(0))
    check()
    for _, message in held:
        message.release()
    sender.peer.probe(deliver)
    sender.peer.poll_acks()
    assert sorted(released) == list(range(1, sent + 1)), "each message is released once"
    assert sender.peer.undelivered_bytes == 0


def test_rejected_send_leaves_no_state(sides: tuple[Side, Side]) -> None:
    sender, receiver = sides
    released: list[int] = []

    def reject(message: Message) -> None:
        raise OutboxFull

    with suppress(OutboxFull):
        send_filled(sender, 1, reject, released)
    assert (released, sender.peer.undelivered_bytes) == ([], 0)
    in_flight: list[Message] = []
    send_filled(sender, 2, in_flight.append, released)
    received = receiver.peer.receive(in_flight[0])
    assert received is not None and received.buffers[0].view(np.int64)[0] == 2


def test_only_contiguous_buffers_in_region_are_zero_copy(sides: tuple[Side, Side]) -> None:
    sender, receiver = sides
    inside, small, in_flight = sender.region.empty(SIZE, "int64"), np.arange(3.0), list[Message]()
    double_size = sender.region.empty(2 * SIZE, "int64")
    for buffers in (
        [np.zeros(SIZE)],
        [inside, np.zeros(SIZE)],
        [double_size[::2]],
        [double_size.reshape(2, -1).T],
        [small],
        [],
    ):
        assert not sender.peer.can_send(Message(b"header", buffers))
    inside[:] = range(SIZE)
    message = Message(b"header", [small, inside, double_size[SIZE:], small])
    assert sender.peer.can_send(message)
    expected = [buffer.tobytes() for buffer in message.buffers]
    sender.peer.send(message, in_flight.append)
    received = receiver.peer.receive(in_flight[0])
    assert received is not None and [buffer.tobytes() for buffer in received.buffers] == expected


def test_interrupt_after_send_does_not_free_buffer(sides: tuple[Side, Side]) -> None:
    sender, receiver = sides
    released: list[int] = []
    in_flight: list[Message] = []

    def send(message: Message) -> None:
        in_flight.append(message)
        raise KeyboardInterrupt

    with pytest.raises(KeyboardInterrupt):
        send_filled(sender, 1, send, released)
    send_filled(sender, 2, in_flight.append, released)
    first, second = (receiver.peer.receive(message) for message in in_flight)
    assert first is not None and second is not None
    assert [int(received.buffers[0].view(np.int64)[0]) for received in (first, second)] == [1, 2]
    first.release()
    sender.peer.poll_acks()
    assert released == [1]


def test_held_messages_are_limited(sides: tuple[Side, Side]) -> None:
    sender, receiver = sides
    held = list[Message]()
    for _ in range(shm_buffers.HELD_MAX):
        assert sender.peer.can_send(sender.large_message())
        sender.peer.send(
            sender.large_message(), lambda descriptor: held.append(receiver.peer.receive(descriptor) or descriptor)
        )
    assert not sender.peer.can_send(sender.large_message())
    held[5].release()
    for _ in range(3 * shm_buffers.HELD_MAX):  # the messages that stay held must not block the free slot
        assert sender.peer.can_send(sender.large_message())
        sender.peer.send(
            sender.large_message(), lambda descriptor: held.append(receiver.peer.receive(descriptor) or descriptor)
        )
        held.pop().release()
    assert [message.buffers != () for message in held].count(True) == shm_buffers.HELD_MAX - 1


def test_close_releases_unread_messages_and_exit_releases_the_rest(sides: tuple[Side, Side]) -> None:
    sender, receiver = sides
    released: list[int] = []
    in_flight: list[Message] = []
    for number in (1, 2):
        send_filled(sender, number, in_flight.append, released)
    received = receiver.peer.receive(in_flight[0])
    assert received is not None
    receiver.peer.disconnect()  # the receiver closes while still holding the first message
    sender.peer.poll_acks()
    assert released == [2]
    assert not sender.peer.can_send(sender.large_message())
    sender.peer.disconnect()  # the receiver's process has exited
    assert released == [2, 1]
