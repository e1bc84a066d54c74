"""RDMA transfers, tested with a software libfabric provider that needs no special NIC."""

from __future__ import annotations

import os
import signal
import subprocess
import sys
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from unittest import mock

import numpy as np
import pytest

from ps.errors import ConfigError
from ps.testing.transport_helpers import DEADLINE_S, SERVER, attempts, number_of, numbered_message, receive, send
from ps.transport import fabric
from ps.transport.zmq import ZmqTransport
from ps.types import PeerId
from tests.cases import use_fabric
from tests.integration.transport.test_shm_peers import shared_message

JOB = bytes(16)
OTHER = PeerId("worker:1")
ECHO_SCRIPT = """
import sys
from ps.testing.transport_helpers import SERVER, numbered_message, receive, send
from ps.transport.zmq import ZmqTransport
transport = ZmqTransport("worker:1", bytes(16), lambda to: sys.argv[1])
transport.enable_zero_copy(True)
send(transport, SERVER, numbered_message(0))
while True:
    send(transport, SERVER, receive(transport)[1])
"""


@pytest.fixture(autouse=True)
def _software_provider(monkeypatch: pytest.MonkeyPatch) -> None:
    use_fabric(monkeypatch)


@pytest.fixture
def server() -> Iterator[ZmqTransport]:
    with closing(ZmqTransport(SERVER, JOB)) as transport:
        transport.enable_zero_copy(use_rdma=True)
        yield transport


def wait_for_handshake(server: ZmqTransport) -> None:
    for _ in attempts("the RDMA handshake completes"):
        server.recv(0.0)
        if server.is_zero_copy_reader(OTHER):
            return


def wait_for_release(server: ZmqTransport, released: list[int], expected: list[int]) -> None:
    for _ in attempts("all buffers are released"):
        server.recv(0.0)
        if sorted(released) == expected:
            return


def test_messages_arrive_intact_and_in_order(server: ZmqTransport) -> None:
    endpoint, released = server.listen("tcp://127.0.0.1:0"), list[int]()
    with subprocess.Popen([sys.executable, "-c", ECHO_SCRIPT, endpoint]) as child:
        try:
            wait_for_handshake(server)
            for number in range(20):
                large = number % 3 != 0  # small messages must wait behind RDMA reads in progress
                release = lambda number=number: released.append(number)  # noqa: E731
                send(
                    server,
                    OTHER,
                    shared_message(server, number, release) if large else numbered_message(number, (), release),
                )
            for number in range(20):
                _, answer = receive(server)
                assert number_of(answer) == number
                if number % 3:
                    assert (answer.buffers[0].view(np.int64) == number).all()
            wait_for_release(server, released, list(range(20)))
        finally:
            child.kill()


def test_provider_without_wait_descriptor_is_polled(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv(fabric.PROVIDER_ENV, "shm")  # like EFA, it refuses FI_WAIT_FD
    with closing(ZmqTransport(SERVER, JOB)) as server:
        server.enable_zero_copy(use_rdma=True)
        with closing(connect_peer(server, server.listen("tcp://127.0.0.1:0"))) as worker:
            send(server, OTHER, shared_message(server, 1))
            assert rdma_peer(server, OTHER).has_outstanding
            assert (receive(worker)[1].buffers[0].view(np.int64) == 1).all()


@pytest.mark.parametrize(("kernel", "expected"), [("4.18.0-553.el8", "1"), ("5.4.0", "1"), ("5.13.0-1-aws", None)])
def test_old_kernel_gets_fork_safe_mode(monkeypatch: pytest.MonkeyPatch, kernel: str, expected: str | None) -> None:
    monkeypatch.setattr("platform.release", lambda: kernel)
    with mock.patch.dict(os.environ), closing(ZmqTransport(SERVER, JOB)) as transport:
        os.environ.pop("RDMAV_FORK_SAFE", None)
        transport.enable_zero_copy(use_rdma=True)
        assert os.environ.get("RDMAV_FORK_SAFE") == expected


def test_buffers_sent_to_killed_process_are_released(server: ZmqTransport, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(fabric, "PROBE_INTERVAL_S", 0.05)
    monkeypatch.setattr(fabric, "PEER_TIMEOUT_S", 0.2)
    endpoint, released = server.listen("tcp://127.0.0.1:0"), list[int]()
    with subprocess.Popen([sys.executable, "-c", ECHO_SCRIPT, endpoint]) as child:
        try:
            wait_for_handshake(server)
            child.send_signal(signal.SIGSTOP)
            for number in range(3):
                send(server, OTHER, shared_message(server, number, lambda number=number: released.append(number)))
            assert server.recv(0.3) is None and released == [], "a stopped process may still read the buffers"
        finally:
            child.kill()
            child.wait(DEADLINE_S)
    wait_for_release(server, released, [0, 1, 2])
    assert not server.is_zero_copy_reader(OTHER)


def test_lost_acknowledgment_is_requested_again(server: ZmqTransport, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(fabric, "PROBE_INTERVAL_S", 0.05)
    endpoint, released = server.listen("tcp://127.0.0.1:0"), list[int]()
    with closing(ZmqTransport(OTHER, JOB, lambda to: endpoint)) as worker:
        worker.enable_zero_copy(use_rdma=True)
        send(worker, SERVER, numbered_message(0))
        for _ in attempts("the handshake completes"):
            worker.recv(0.0)
            server.recv(0.0)
            if server.is_zero_copy_reader(OTHER):
                break
        with monkeypatch.context() as patch:
            patch.setattr(worker, "_send_control", lambda *_: None)
            send(server, OTHER, shared_message(server, 1, lambda: released.append(1)))
            assert number_of(receive(worker)[1]) == 1
        assert server.recv(0.1) is None and released == []
        for _ in attempts("the probe is acknowledged"):
            assert worker.recv(0.0) is None and server.recv(0.0) is None
            if released == [1]:
                break


def connect_peer(server: ZmqTransport, endpoint: str, address: PeerId = OTHER) -> ZmqTransport:
    """Return a client that has completed the RDMA handshake with the server in both directions."""
    transport = ZmqTransport(address, JOB, lambda to: endpoint)
    transport.enable_zero_copy(use_rdma=True)
    send(transport, SERVER, numbered_message(0))
    for _ in attempts("the handshake completes"):
        transport.recv(0.0)
        server.recv(0.0)
        if server.is_zero_copy_reader(address) and transport.is_zero_copy_reader(SERVER):
            break
    return transport


def rdma_peer(server: ZmqTransport, name: PeerId) -> fabric.RdmaPeer:
    assert server._zero_copy is not None
    peer = server._zero_copy.best_path(name)
    assert isinstance(peer, fabric.RdmaPeer)
    return peer


def test_revoked_buffer_is_not_delivered(server: ZmqTransport) -> None:
    """The server presumes that a busy worker is lost, and overwrites a buffer that the worker has not read yet."""
    endpoint = server.listen("tcp://127.0.0.1:0")
    with closing(connect_peer(server, endpoint)) as worker:
        send(server, OTHER, message := shared_message(server, 1))
        array = message.buffers[0]
        rdma_peer(server, OTHER).disconnect()
        array[:] = 2
        send(server, OTHER, numbered_message(3))
        assert number_of(receive(worker)[1]) == 3, "the revoked message must be dropped"


def test_revoking_one_peer_does_not_affect_others(server: ZmqTransport) -> None:
    endpoint, third = server.listen("tcp://127.0.0.1:0"), PeerId("worker:2")
    with closing(connect_peer(server, endpoint)) as revoked, closing(connect_peer(server, endpoint, third)) as healthy:
        for name in (OTHER, third):
            send(server, name, shared_message(server, 1))
        rdma_peer(server, OTHER).disconnect()
        assert number_of(receive(healthy)[1]) == 1
        assert server.is_zero_copy_reader(third) and not server.is_zero_copy_reader(OTHER)
        send(server, OTHER, shared_message(server, 2))  # sent through the socket
        assert number_of(receive(revoked)[1]) == 2


def test_registration_failure_drops_message_without_corruption(
    server: ZmqTransport, monkeypatch: pytest.MonkeyPatch
) -> None:
    def fail_registration(self: fabric.RdmaDevice, offset: int) -> tuple[int, int]:
        raise RuntimeError("fi_mr_reg: Cannot allocate memory")

    endpoint = server.listen("tcp://127.0.0.1:0")
    with closing(connect_peer(server, endpoint)) as worker:
        send(server, OTHER, shared_message(server, 1))
        monkeypatch.setattr(fabric.RdmaDevice, "register", fail_registration)
        send(server, OTHER, shared_message(server, 2))  # registration now fails on both sides, so this uses the socket
        _, message = receive(worker)
        assert number_of(message) == 2 and (message.buffers[0].view(np.int64) == 2).all()


def test_close_waits_for_outstanding_reads(server: ZmqTransport) -> None:
    endpoint = server.listen("tcp://127.0.0.1:0")
    worker = connect_peer(server, endpoint)
    send(worker, SERVER, shared_message(worker, 0))
    receive(server)  # establishes the RDMA connection
    with ThreadPoolExecutor(1) as pool:
        send(worker, SERVER, shared_message(worker, 1))
        closed = pool.submit(worker.close)
        _, message = receive(server)
        assert (message.buffers[0].view(np.int64) == 1).all()
        closed.result(DEADLINE_S)


def test_closing_in_forked_child_keeps_parent_endpoint_open(server: ZmqTransport) -> None:
    endpoint = server.listen("tcp://127.0.0.1:0")
    with closing(connect_peer(server, endpoint)) as worker:
        if (child := os.fork()) == 0:
            for transport in (server, worker):
                assert transport._rdma is not None
                transport._rdma.close()
            os._exit(0)
        assert os.waitpid(child, 0)[1] == 0
        send(server, OTHER, shared_message(server, 1))
        assert number_of(receive(worker)[1]) == 1


def test_missing_rdma_device_raises_config_error(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv(fabric.PROVIDER_ENV, "no such provider")
    with closing(ZmqTransport(SERVER, JOB)) as transport, pytest.raises(ConfigError, match="No RDMA device found"):
        transport.enable_zero_copy(use_rdma=True)
