"""Zero-copy messages belong to the process that received them, not to its forked children."""

from __future__ import annotations

import os

from ps.transport.base import Message
from tests.unit.transport.test_shm_buffers import Side, send_filled
from tests.unit.transport.test_shm_buffers import sides as sides


def test_release_in_forked_child_has_no_effect(sides: tuple[Side, Side]) -> None:
    sender, receiver = sides
    released: list[int] = []
    in_flight: list[Message] = []
    send_filled(sender, 1, in_flight.append, released)
    received = receiver.peer.receive(in_flight[0])
    assert received is not None
    if (child := os.fork()) == 0:
        received.release()
        os._exit(0)
    os.waitpid(child, 0)
    sender.peer.poll_acks()
    assert released == []
    received.release()
    sender.peer.poll_acks()
    assert released == [1]
