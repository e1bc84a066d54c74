"""Connecting to host names that resolve to several addresses."""

from __future__ import annotations

import socket
from collections.abc import Sequence
from contextlib import closing
from typing import Any

import pytest

from ps.cluster import join_cluster
from ps.cluster.join_cluster import ClusterDriver
from ps.control.addresses import find_listening_address
from ps.control.handshake import Hello
from ps.transport.base import Message
from ps.types import PeerId, server_peer, worker_peer
from tests.integration.control.peers import WAIT_S, ScriptedCluster

NAME = "host.of.two.networks.invalid"


@pytest.fixture(autouse=True)
def _fake_dns(monkeypatch: pytest.MonkeyPatch) -> None:
    """Resolve NAME to the IPv6 and IPv4 loopback addresses, without DNS queries."""

    def getaddrinfo(host: str, port: int, *_: Any, **__: Any) -> Sequence[Any]:
        if host != NAME:
            raise socket.gaierror(socket.EAI_NONAME, "no such name")
        return [
            (socket.AF_INET6, socket.SOCK_STREAM, 0, "", ("::1", port, 0, 0)),
            (socket.AF_INET, socket.SOCK_STREAM, 0, "", ("127.0.0.1", port)),
        ]

    monkeypatch.setattr(socket, "getaddrinfo", getaddrinfo)


@pytest.mark.parametrize("address", ["127.0.0.1", "::1"])
def test_resolution_picks_the_address_that_is_listening(address: str) -> None:
    family = socket.AF_INET6 if ":" in address else socket.AF_INET
    with socket.create_server((address, 0), family=family) as listener:
        assert find_listening_address(NAME, listener.getsockname()[1]) == address


@pytest.mark.parametrize("host", [NAME, "unknown.invalid", "." * 70])
def test_unreachable_server_logs_warning_with_remedy(host: str, caplog: pytest.LogCaptureFixture) -> None:
    with socket.create_server(("127.0.0.1", 0)) as listener:
        endpoint = f"tcp://{host}:{listener.getsockname()[1]}"
    assert join_cluster._resolve_endpoint(3, endpoint) == endpoint
    assert f"Server 3 does not respond at {endpoint}. " in caplog.text and "--advertise" in caplog.text


def test_worker_reaches_server_advertised_by_dual_stack_name() -> None:
    with (
        ScriptedCluster() as cluster,
        closing(ClusterDriver(PeerId("server"))) as server,
        closing(ClusterDriver(worker_peer(0))) as worker,
    ):
        port = server.transport.listen("tcp://127.0.0.1:0").rpartition(":")[2]
        server.join(cluster.server.address, Hello("server", data_address=f"tcp://{NAME}:{port}"), WAIT_S)
        worker.join(cluster.server.address, Hello("worker"), WAIT_S)
        worker.send_nowait(server_peer(0), Message(b"here I am"))
        arrived = server.transport.recv(WAIT_S)
        assert arrived is not None and arrived[1].header == b"here I am"
