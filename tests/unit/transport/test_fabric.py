"""Processes that read each other's buffers by a card; here over a provider that needs none."""

from __future__ import annotations

import os
import signal
import subprocess
import sys
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing

import numpy as np
import pytest

from ps.errors import ConfigError
from ps.testing.peers import DEADLINE_S, SERVER, attempts, number_of, numbered, receive, send
from ps.transport import fabric
from ps.transport.zmq import ZmqTransport
from ps.types import PeerId
from tests.cases import use_fabric
from tests.unit.transport.test_shm_peers import in_region

JOB = bytes(16)
OTHER = PeerId("worker:1")
READER = """
import sys
from ps.testing.peers import SERVER, numbered, receive, send
from ps.transport.zmq import ZmqTransport
transport = ZmqTransport("worker:1", bytes(16), lambda to: sys.argv[1])
transport.share(True)
send(transport, SERVER, numbered(0))
while True:
    send(transport, SERVER, receive(transport)[1])
"""


@pytest.fixture(autouse=True)
def _no_card_needed(monkeypatch: pytest.MonkeyPatch) -> None:
    use_fabric(monkeypatch)


@pytest.fixture
def server() -> Iterator[ZmqTransport]:
    with closing(ZmqTransport(SERVER, JOB)) as transport:
        transport.share(has_card=True)
        yield transport


def until_known(server: ZmqTransport) -> None:
    for _ in attempts("it reads by its card"):
        server.recv(0.0)
        if server.is_read_by(OTHER):
            return


def until_given_back(server: ZmqTransport, gone: list[int], expected: list[int]) -> None:
    for _ in attempts("all is given back"):
        server.recv(0.0)
        if sorted(gone) == expected:
            return


def test_what_another_process_reads_comes_whole_and_in_order(server: ZmqTransport) -> None:
    place, gone = server.listen("tcp://127.0.0.1:0"), list[int]()
    with subprocess.Popen([sys.executable, "-c", READER, place]) as child:
        try:
            until_known(server)
            for number in range(20):
                large = number % 3 != 0  # small ones come behind those that are still being read
                release = lambda number=number: gone.append(number)  # noqa: E731
                send(server, OTHER, in_region(server, number, release) if large else numbered(number, (), release))
            for number in range(20):
                _, answer = receive(server)
                assert number_of(answer) == number
                if number % 3:
                    assert (answer.buffers[0].view(np.int64) == number).all()
            until_given_back(server, gone, list(range(20)))
        finally:
            child.kill()


def test_what_was_lent_to_a_process_that_dies_is_given_back(
    server: ZmqTransport, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(fabric, "ASK_S", 0.05)
    monkeypatch.setattr(fabric, "GONE_S", 0.2)
    place, gone = server.listen("tcp://127.0.0.1:0"), list[int]()
    with subprocess.Popen([sys.executable, "-c", READER, place]) as child:
        try:
            until_known(server)
            child.send_signal(signal.SIGSTOP)
            for number in range(3):
                send(server, OTHER, in_region(server, number, lambda number=number: gone.append(number)))
            assert server.recv(0.3) is None and gone == [], "it may still read them"
        finally:
            child.kill()
            child.wait(DEADLINE_S)
    until_given_back(server, gone, [0, 1, 2])
    assert not server.is_read_by(OTHER)


def test_a_word_that_was_lost_is_asked_for(server: ZmqTransport, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(fabric, "ASK_S", 0.05)
    place, gone = server.listen("tcp://127.0.0.1:0"), list[int]()
    with closing(ZmqTransport(OTHER, JOB, lambda to: place)) as worker:
        worker.share(has_card=True)
        send(worker, SERVER, numbered(0))
        for _ in attempts("they know each other"):
            worker.recv(0.0)
            server.recv(0.0)
            if server.is_read_by(OTHER):
                break
        with monkeypatch.context() as lost:
            lost.setattr(worker, "_say", lambda *_: None)
            send(server, OTHER, in_region(server, 1, lambda: gone.append(1)))
            assert number_of(receive(worker)[1]) == 1
        assert server.recv(0.1) is None and gone == []
        for _ in attempts("it is asked, and answers"):
            assert worker.recv(0.0) is None and server.recv(0.0) is None
            if gone == [1]:
                break


def peer(server: ZmqTransport, place: str, address: PeerId = OTHER) -> ZmqTransport:
    """One that the server can lend to, and which can lend to it."""
    transport = ZmqTransport(address, JOB, lambda to: place)
    transport.share(has_card=True)
    send(transport, SERVER, numbered(0))
    for _ in attempts("they know each other"):
        transport.recv(0.0)
        server.recv(0.0)
        if server.is_read_by(address) and transport.is_read_by(SERVER):
            break
    return transport


def far_of(server: ZmqTransport, name: PeerId) -> fabric.Far:
    assert server._neighbours is not None
    far = server._neighbours.at(name)
    assert isinstance(far, fabric.Far)
    return far


def test_what_was_given_up_is_not_taken_for_a_message(server: ZmqTransport) -> None:
    """The worker computes, and the server has taken it for lost: it writes to what was lent."""
    place = server.listen("tcp://127.0.0.1:0")
    with closing(peer(server, place)) as worker:
        send(server, OTHER, message := in_region(server, 1))
        array = message.buffers[0]
        far_of(server, OTHER).end()
        array[:] = 2
        send(server, OTHER, numbered(3))
        assert number_of(receive(worker)[1]) == 3, "the first is lost"


def test_who_is_given_up_costs_the_others_nothing(server: ZmqTransport) -> None:
    place, third = server.listen("tcp://127.0.0.1:0"), PeerId("worker:2")
    with closing(peer(server, place)) as one, closing(peer(server, place, third)) as two:
        for name in (OTHER, third):
            send(server, name, in_region(server, 1))
        far_of(server, OTHER).end()
        assert number_of(receive(two)[1]) == 1
        assert server.is_read_by(third) and not server.is_read_by(OTHER)
        send(server, OTHER, in_region(server, 2))  # whole
        assert number_of(receive(one)[1]) == 2


def test_memory_that_the_card_does_not_take_costs_a_message_and_no_wrong_value(
    server: ZmqTransport, monkeypatch: pytest.MonkeyPatch
) -> None:
    def full(self: fabric.Card, array_at: int) -> tuple[int, int]:
        raise RuntimeError("fi_mr_reg: Cannot allocate memory")

    place = server.listen("tcp://127.0.0.1:0")
    with closing(peer(server, place)) as worker:
        send(server, OTHER, in_region(server, 1))
        monkeypatch.setattr(fabric.Card, "place", full)
        send(server, OTHER, in_region(server, 2))  # neither takes any more: it travels whole
        _, message = receive(worker)
        assert number_of(message) == 2 and (message.buffers[0].view(np.int64) == 2).all()


def test_what_was_sent_last_is_read_before_the_sender_closes(server: ZmqTransport) -> None:
    place = server.listen("tcp://127.0.0.1:0")
    worker = peer(server, place)
    send(worker, SERVER, in_region(worker, 0))
    receive(server)  # the cards are connected
    with ThreadPoolExecutor(1) as pool:
        send(worker, SERVER, in_region(worker, 1))
        closed = pool.submit(worker.close)
        _, message = receive(server)
        assert (message.buffers[0].view(np.int64) == 1).all()
        closed.result(DEADLINE_S)


def test_a_forked_child_that_ends_leaves_the_card_to_its_parent(server: ZmqTransport) -> None:
    place = server.listen("tcp://127.0.0.1:0")
    with closing(peer(server, place)) as worker:
        if (child := os.fork()) == 0:
            for transport in (server, worker):
                assert transport._card is not None
                transport._card.close()
            os._exit(0)
        assert os.waitpid(child, 0)[1] == 0
        send(server, OTHER, in_region(server, 1))
        assert number_of(receive(worker)[1]) == 1


def test_without_a_card_it_says_so(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv(fabric.PROVIDER, "no such provider")
    with closing(ZmqTransport(SERVER, JOB)) as transport, pytest.raises(ConfigError, match="expected a card that"):
        transport.share(has_card=True)
