"""Discovery and liveness tracking of the peers that support zero-copy transfer, by shared memory or RDMA."""

from __future__ import annotations

import os
import select
import struct
import time
from collections.abc import Callable
from functools import partial

from ps.errors import OutboxFull
from ps.transport.base import Message, Unreachable
from ps.transport.fabric import RDMA_ADDRESS_BYTES, RdmaDevice, RdmaPeer
from ps.transport.shm_buffers import TABLE_SLOTS, ShmPeer, descriptor_tokens
from ps.transport.shm_region import TOKEN_BYTES, SharedRegion, map_peer_region
from ps.types import PeerId

REAP_INTERVAL_S = 0.1  # interval between checks for exited peers
EXIT_GRACE_S = 1.0  # how long messages from an exited peer are still accepted
# Sender token, receiver token (zeros if unknown), pid, region fd, offset of the acknowledgment table for the receiver,
# length of the RDMA address, RDMA address.
OFFER = struct.Struct(f"<{TOKEN_BYTES}s{TOKEN_BYTES}sQIQB{RDMA_ADDRESS_BYTES}s")
ACK = struct.Struct(f"<{TOKEN_BYTES}s{TOKEN_BYTES}sQ")  # sender token, receiver token, cumulative acknowledgment
NO_TOKEN = bytes(TOKEN_BYTES)
EMPTY_TABLE = memoryview(bytes(8 * TABLE_SLOTS)).cast("Q")
NO_OFFER = bytes(OFFER.size)  # sent by a process without a region, to cancel an offer from its predecessor


class ZeroCopyPeers:
    """The zero-copy peers of one transport. All calls require the transport's lock.

    Co-location needs no configuration. A process offers its region when it connects, and a peer that can map the region
    replies with its own offer. Peers on different hosts use RDMA if both have a NIC for it. All other peers receive
    their data through the socket.
    """

    def __init__(self, use_rdma: bool = False) -> None:
        """Create the shared region and, optionally, open an RDMA device.

        Raises:
            OSError: Shared memory is unavailable.
            ConfigError: RDMA was requested but is unavailable.
        """
        self.region = SharedRegion()
        self.rdma = RdmaDevice(self.region) if use_rdma else None
        self._rdma_peers: dict[bytes, RdmaPeer] = {}  # by token
        self._shm_peers: dict[bytes, ShmPeer] = {}  # by token
        # zero-copy paths to the latest process with each peer id, best first
        self._paths: dict[PeerId, list[ShmPeer | RdmaPeer]] = {}
        self._answered: set[bytes] = set()  # tokens of the peers whose offers have been answered
        self._exit_poll = select.poll()  # pidfds, which become readable when a process exits
        self._peer_by_pidfd: dict[int, ShmPeer] = {}
        self._exited: list[tuple[float, ShmPeer]] = []  # (time when the exit was noticed, peer)
        self._next_reap_at = 0.0
        self._pid = os.getpid()

    # ---- handshake ----

    def make_offer(self, token: bytes = NO_TOKEN, table: int = 0) -> bytes:
        """Build the handshake that lets a peer read our region. A reply also gives the peer's token and table."""
        name = b"" if self.rdma is None else self.rdma.name
        return OFFER.pack(self.region.token, token, self._pid, self.region.fd, table, len(name), name)

    def on_offer(self, sender: PeerId, offer: bytes) -> bytes | None:
        """Process a peer's handshake offer, and return the reply if one is needed."""
        token, receiver, pid, fd, table, size, name = OFFER.unpack(offer)
        local = self._shm_peers.get(token) or self._connect_shm(token, pid, fd)
        remote = self._rdma_peers.get(token) or (self._connect_rdma(token, name[:size]) if size else None)
        if local is None and remote is None:
            self.forget(sender)
            return None
        self._paths[sender] = [path for path in (local, remote) if path is not None]
        if receiver == self.region.token:
            for path in self._paths[sender]:
                path.confirm_reader(table)
            if token in self._answered:
                return None
        self._answered.add(token)
        return self.make_offer(token, 0 if local is None else local.table_offset)

    def _connect_rdma(self, token: bytes, name: bytes) -> RdmaPeer | None:
        remote = None if self.rdma is None else self.rdma.connect(token, name)
        if remote is not None:
            self._rdma_peers[token] = remote
        return remote

    def _connect_shm(self, token: bytes, pid: int, fd: int) -> ShmPeer | None:
        if self.rdma is not None and self.rdma.is_forced:
            return None
        try:
            pidfd = os.pidfd_open(pid)  # before mapping, so that the token check also rules out pid reuse
        except (OSError, OverflowError):
            return None
        region = map_peer_region(pid, fd, token)
        table = -1 if region is None else self.region.allocate(8 * TABLE_SLOTS)
        if region is None or table < 0:
            os.close(pidfd)
            return None
        self.region.uint64_view(table, TABLE_SLOTS)[:] = EMPTY_TABLE
        peer = self._shm_peers[token] = self._peer_by_pidfd[pidfd] = ShmPeer(self.region, token, region, table)
        self._exit_poll.register(pidfd, select.POLLIN)
        return peer

    def forget(self, name: PeerId) -> None:
        """Stop zero-copy sends to a peer id until its next offer, because its process may have been replaced."""
        for path in self._paths.pop(name, ()):
            self._answered.discard(path.token)

    # ---- messages ---------------------------------------------------------------------------------------------------

    @property
    def readers(self) -> int:
        """The number of active shared-memory and RDMA readers of this process's region."""
        local = sum([peer.is_reader for peer in self._peer_by_pidfd.copy().values()])
        return local + sum([peer.is_reader for peer in self._rdma_peers.copy().values()])

    @property
    def has_rdma_outstanding(self) -> bool:
        """Whether any RDMA peer has unacknowledged messages."""
        return any(remote.has_outstanding and remote.is_reader for remote in self._rdma_peers.values())

    def best_path(self, name: PeerId) -> ShmPeer | RdmaPeer | None:
        """Return the best zero-copy path to a peer, preferring shared memory, or None if there is none."""
        return next((path for path in self._paths.get(name, ()) if path.is_reader), None)

    def find_owner(self, message: Message, is_rdma: bool) -> ShmPeer | RdmaPeer | None:
        """Return the peer that owns a descriptor's buffers.

        Returns None, and the message counts as lost, if the sender is unknown or addressed another process.
        """
        tokens = descriptor_tokens(message)
        if tokens is None or tokens[1] != self.region.token:
            return None
        return self._rdma_peers.get(tokens[0]) if is_rdma else self._shm_peers.get(tokens[0])

    def make_ack(self, remote: RdmaPeer) -> bytes:
        """Build the cumulative acknowledgment for an RDMA peer."""
        return ACK.pack(self.region.token, remote.token, remote.ack_number)

    def on_ack(self, ack: bytes) -> None:
        """Process a cumulative acknowledgment from an RDMA peer."""
        token, receiver, number = ACK.unpack(ack)
        if receiver == self.region.token and (remote := self._rdma_peers.get(token)) is not None:
            remote.on_ack(number)

    def poll(self) -> None:
        """Release the buffers that local peers no longer hold, and periodically check for exited peers."""
        for peer in self._shm_peers.values():
            peer.poll_acks()
        if (now := time.monotonic()) >= self._next_reap_at:
            self._next_reap_at = now + REAP_INTERVAL_S
            self._reap_exited(now)

    def probe_overdue(self, send: Callable[[PeerId, Message], object]) -> None:
        """Probe RDMA peers with overdue acknowledgments, and drop those that stay unreachable or were replaced."""
        for remote in [remote for remote in self._rdma_peers.values() if remote.is_ack_overdue]:
            names = [name for name, paths in self._paths.items() if remote in paths]
            try:
                if not names:
                    raise Unreachable
                remote.probe(partial(send, names[0]))
            except Unreachable:
                if remote.has_timed_out:
                    remote.disconnect()
                    del self._rdma_peers[remote.token]
                    self._answered.discard(remote.token)
            except OutboxFull:
                pass

    def _reap_exited(self, now: float) -> None:
        """Reclaim buffers from exited or closed peers. Their regions stay mapped briefly for messages in flight."""
        exited = {pidfd for pidfd, _ in self._exit_poll.poll(0)}
        for pidfd in exited.union(pidfd for pidfd, peer in self._peer_by_pidfd.items() if peer.is_closed):
            peer = self._peer_by_pidfd[pidfd]
            if pidfd not in exited:
                peer.poll_acks()  # a closed peer that is still running may hold buffers
                if peer.has_outstanding:
                    continue
            peer.disconnect()
            self._exited.append((now, peer))
            self._close_pidfd(pidfd)
        while self._exited and now - self._exited[0][0] > EXIT_GRACE_S:
            _, peer = self._exited.pop(0)
            del self._shm_peers[peer.token]
            self._answered.discard(peer.token)
            self._paths = {name: paths for name, paths in self._paths.items() if peer not in paths}
            if peer.all_released:
                self.region.free(peer.table_offset, 8 * TABLE_SLOTS)

    def _close_pidfd(self, pidfd: int) -> None:
        self._exit_poll.unregister(pidfd)
        del self._peer_by_pidfd[pidfd]
        os.close(pidfd)

    def close(self) -> None:
        """Disconnect all peers. The region is never reused, so buffers that they still hold remain valid."""
        if os.getpid() != self._pid:  # a forked child must not close its parent's resources
            return
        for remote in self._rdma_peers.values():
            remote.disconnect()
        if self.rdma is not None:
            self.rdma.close()
        self.region.close()
        for peer in self._shm_peers.values():
            peer.disconnect()
        for pidfd in list(self._peer_by_pidfd):
            self._close_pidfd(pidfd)
