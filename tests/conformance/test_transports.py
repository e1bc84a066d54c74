"""Every transport passes every check."""

from __future__ import annotations

import secrets
from collections.abc import Callable
from functools import cache
from pathlib import Path
from tempfile import TemporaryDirectory

import pytest

from ps.testing.transport_helpers import SERVER, OpenPeer, attempts, numbered_message, receive
from ps.testing.transports import CHECKS
from ps.transport.base import Message, Transport
from ps.transport.emulated_nics import EmulatedHost, EmulatedNics, Topology
from ps.transport.key import Key, make_key, read_key
from ps.transport.memory import MemoryNetwork
from ps.transport.shaped import ShapedTransport
from ps.transport.zmq import ZmqTransport
from ps.types import Array, PeerId
from tests.cases import use_fabric


@cache
def key() -> Key:
    """Return the cluster key that all tests share."""
    with TemporaryDirectory() as folder:
        make_key(path := f"{folder}/key")
        return read_key(path)


def zmq_network(scheme: str, key: Key | None = None) -> OpenPeer:
    """Create a ZeroMQ network whose servers listen on free local endpoints, which other peers look up."""
    endpoints: dict[PeerId, str] = {}
    job = secrets.token_bytes(16)

    def open_peer(address: PeerId, *, queued_bytes_max: int) -> Transport:
        peer = ZmqTransport(address, job, endpoints.get, queued_bytes_max=queued_bytes_max, key=key)
        if address.startswith("server:"):
            endpoints[address] = peer.listen(
                "tcp://127.0.0.1:0" if scheme == "tcp" else f"ipc://@ps-{job.hex()}-{address}"
            )
        return peer

    return open_peer


class SharedRegionTransport(ZmqTransport):
    """A transport that copies every outgoing buffer into its shared-memory region, as pooled buffers would be."""

    def send_nowait(self, to: PeerId, message: Message) -> None:
        message.buffers = [self._copy_to_region(buffer) for buffer in message.buffers]
        super().send_nowait(to, message)

    def _copy_to_region(self, buffer: Array) -> Array:
        copy = self.empty(buffer.size, buffer.dtype)
        copy[:] = buffer.reshape(-1)
        return copy


def shared_network(use_rdma: bool = False) -> OpenPeer:
    """Create a network in which each worker has negotiated zero-copy access with the server in both directions."""
    endpoints: dict[PeerId, str] = {}
    job, server = secrets.token_bytes(16), list[ZmqTransport]()

    def open_peer(address: PeerId, *, queued_bytes_max: int) -> Transport:
        peer = SharedRegionTransport(address, job, endpoints.get, queued_bytes_max=queued_bytes_max)
        peer.enable_zero_copy(use_rdma)
        if address == SERVER:
            endpoints[address] = peer.listen("tcp://127.0.0.1:0")
            server[:] = [peer]
        elif server and not server[0].is_closed:
            peer.send_nowait(SERVER, numbered_message(0))
            receive(server[0])
            for _ in attempts("both peers have zero-copy access"):
                for transport in (peer, server[0]):
                    transport.recv(0.0)  # discards any message left by an earlier worker
                if peer.is_zero_copy_reader(SERVER) and server[0].is_zero_copy_reader(address):
                    break
        return peer

    return open_peer


def shaped_network(folder: Path) -> OpenPeer:
    """Create a network with a fast emulated link per peer. A restarted worker keeps its link."""
    open_inner = zmq_network("tcp")
    path = folder / "links.json"
    place = {**{f"worker:{rank}": f"h{rank}" for rank in range(8)}, "server:0": "h8"}
    Topology(hosts=dict.fromkeys(place.values(), EmulatedHost(rate=1e9, delay_s=1e-4)), place=place).write(path)

    def open_peer(address: PeerId, *, queued_bytes_max: int) -> Transport:
        inner = open_inner(address, queued_bytes_max=queued_bytes_max)
        return ShapedTransport(inner, EmulatedNics(path), place[address], queued_bytes_max)

    return open_peer


TRANSPORTS: dict[str, Callable[[Path], OpenPeer]] = {
    "memory": lambda folder: MemoryNetwork().open,
    "zmq over tcp": lambda folder: zmq_network("tcp"),
    "zmq over ipc": lambda folder: zmq_network("ipc"),
    "shared memory": lambda folder: shared_network(),
    "libfabric": lambda folder: shared_network(use_rdma=True),
    "zmq over tcp, on links": shaped_network,
    "zmq over tcp with a key": lambda folder: zmq_network("tcp", key()),
}


@pytest.mark.parametrize("transport", TRANSPORTS)
@pytest.mark.parametrize("check", CHECKS)
def test_transport(check: str, transport: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    if transport == "libfabric":
        use_fabric(monkeypatch)
    CHECKS[check](lambda: TRANSPORTS[transport](tmp_path))
