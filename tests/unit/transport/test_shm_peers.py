"""Processes that share memory come, hold what they were sent, and are killed."""

from __future__ import annotations

import os
import subprocess
import sys
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager

import numpy as np
import pytest

from ps.testing.peers import DEADLINE_S, SERVER, Releases, attempts, number_of, numbered, receive, send
from ps.transport.base import Message
from ps.transport.shm_region import PLACED_BYTES
from ps.transport.zmq import ZmqTransport
from ps.types import PeerId

JOB = bytes(16)
OTHER = PeerId("worker:1")
# A peer that sends a number that it owns, answers each message, and holds them all.
HOLDER = """
import sys
import numpy as np
from ps.testing.peers import SERVER, numbered, receive, send
from ps.transport.zmq import ZmqTransport
transport = ZmqTransport("worker:1", bytes(16), lambda to: sys.argv[1])
transport.share()
number, held = 0, []
while True:
    mine = transport.empty(1 << 16, "int64")
    mine[:] = number
    send(transport, SERVER, numbered(number, [mine]))
    held.append(receive(transport))
    number += 1
"""


@pytest.fixture
def server() -> Iterator[ZmqTransport]:
    transport = ZmqTransport(SERVER, JOB)
    transport.share()
    yield transport
    transport.close()


@contextmanager
def holder(server: ZmqTransport, place: str) -> Iterator[subprocess.Popen[bytes]]:
    with subprocess.Popen([sys.executable, "-c", HOLDER, place]) as child:
        try:
            yield child
        finally:
            child.kill()


def in_region(server: ZmqTransport, number: int, release: Callable[[], None] | None = None) -> Message:
    array = server.empty(PLACED_BYTES, "int64")
    array[:] = number
    return numbered(number, [array], release)


def test_what_a_killed_process_holds_is_given_back_and_what_it_sent_stays_whole(server: ZmqTransport) -> None:
    place, times = server.listen("tcp://127.0.0.1:0"), [0] * 5
    with holder(server, place) as child:
        got = []
        for number in range(5):
            sender, message = receive(server)
            assert (sender, number_of(message)) == (OTHER, number)
            got.append(message)

            def release(number: int = number) -> None:
                times[number] += 1

            send(server, OTHER, in_region(server, number, release))
        assert server.is_read_by(OTHER)
        receive(server)  # it has the fifth
        assert server.recv(0.0) is None
        held = times.count(0)
        assert held >= 3  # the first ones may have left whole, before it was known that they need not
        child.kill()
        child.wait(DEADLINE_S)
    for _ in attempts("all is given back"):
        assert server.recv(0.0) is None
        if times == [1] * 5:
            break
    assert not server.is_read_by(OTHER)
    for number, message in enumerate(got):
        assert (message.buffers[0].view(np.int64) == number).all()


def test_the_next_process_of_that_name_is_heard_and_answered_at_once(server: ZmqTransport) -> None:
    place = server.listen("tcp://127.0.0.1:0")
    for _ in range(3):
        with holder(server, place):
            for number in range(4):
                for _ in attempts("the new one speaks"):
                    if number_of(receive(server)[1]) == number:
                        break
                send(server, OTHER, in_region(server, number))


def test_who_does_not_share_gets_whole_messages(server: ZmqTransport) -> None:
    place, releases = server.listen("tcp://127.0.0.1:0"), Releases()
    worker = ZmqTransport(PeerId("worker:0"), JOB, lambda to: place)
    try:
        for one, two in ((worker, server), (server, worker)):
            send(one, two.address, numbered(0, [np.arange(1 << 16)]))
            assert (receive(two)[1].buffers[0].view(np.int64) == np.arange(1 << 16)).all()
        send(server, worker.address, releases.message())
        receive(worker)[1].release()
        releases.wait_for_one_each(server)
        assert not (server.is_read_by(PeerId("worker:0")) or worker.is_read_by(SERVER))
    finally:
        worker.close()


def peer(address: str, place: str) -> ZmqTransport:
    transport = ZmqTransport(PeerId(address), JOB, lambda to: place)
    transport.share()
    return transport


def meet(server: ZmqTransport, worker: ZmqTransport, shares: bool = True) -> None:
    """Until each knows whether the other reads in place."""
    send(worker, SERVER, numbered(0))
    receive(server)
    for _ in attempts("they know each other"):
        worker.recv(0.0)
        server.recv(0.0)
        if worker.is_read_by(SERVER) is server.is_read_by(worker.address) is shares:
            return


@pytest.mark.parametrize("how", ["cannot share", "is on another host"])
def test_the_successor_of_a_process_that_hangs_gets_whole_messages(
    server: ZmqTransport, how: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    place = server.listen("tcp://127.0.0.1:0")
    with closing(peer("worker:1", place)) as hanging:
        meet(server, hanging)
        if how == "cannot share":
            monkeypatch.setattr("ps.transport.shm_region.CAN_SHARE", False)
        else:
            monkeypatch.setattr("ps.transport.shm_peers.mapped", lambda *_: None)
        with closing(peer("worker:1", place)) as successor:
            meet(server, successor, shares=False)
            send(server, OTHER, in_region(server, 7))
            assert (receive(successor)[1].buffers[0].view(np.int64) == 7).all()


def test_whoever_closes_leaves_nothing_behind_in_a_process_that_goes_on(server: ZmqTransport) -> None:
    place, before = server.listen("tcp://127.0.0.1:0"), len(os.listdir("/proc/self/fd"))
    for number in range(5):
        with closing(peer(f"reader:{number}", place)) as reader:
            meet(server, reader)
            send(server, reader.address, in_region(server, number))
            held = receive(reader)[1]
        assert (held.buffers[0].view(np.int64) == number).all()
        held.release()
    for _ in attempts("all is given back"):
        assert server.recv(0.0) is None
        if len(os.listdir("/proc/self/fd")) <= before + 1:  # `reader` is still there, and may be woken
            break
    assert server.neighbours == 0


def test_who_gets_a_message_for_another_process_says_who_is_there(server: ZmqTransport) -> None:
    place = server.listen("tcp://127.0.0.1:0")
    with closing(peer("worker:1", place)) as worker, closing(peer("worker:2", place)) as other:
        meet(server, worker)
        meet(server, other)
        assert server._neighbours is not None
        server._neighbours._at[OTHER] = server._neighbours._at[other.address]  # its offer was lost
        send(server, OTHER, in_region(server, 1))
        for number, _ in enumerate(attempts("a message comes through"), 2):
            arrived = worker.recv(0.01)
            if arrived is not None:
                break
            server.recv(0.0)
            send(server, OTHER, in_region(server, number))
        assert arrived is not None and number_of(arrived[1]) > 1
