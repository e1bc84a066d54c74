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
from ps.transport.fabric import NAME_BYTES, Card, Far
from ps.transport.shm_buffers import WORDS, Neighbour, ends_of
from ps.transport.shm_region import TOKEN_BYTES, Region, mapped
from ps.types import PeerId

ASK_S = 0.1  # interval between checks for exited peers
STAYS_S = 1.0  # how long messages from an exited peer are still accepted
# Sender token, receiver token (zeros if unknown), pid, region fd, offset of the acknowledgment table for the receiver,
# length of the RDMA address, RDMA address.
OFFER = struct.Struct(f"<{TOKEN_BYTES}s{TOKEN_BYTES}sQIQB{NAME_BYTES}s")
HAS_READ = struct.Struct(f"<{TOKEN_BYTES}s{TOKEN_BYTES}sQ")  # sender token, receiver token, cumulative acknowledgment
NOBODY = bytes(TOKEN_BYTES)
NEW_TABLE = memoryview(bytes(8 * WORDS)).cast("Q")
NO_OFFER = bytes(OFFER.size)  # sent by a process without a region, to cancel an offer from its predecessor


class Neighbours:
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
        self.region = Region()
        self.card = Card(self.region) if use_rdma else None
        self._rdma_peers: dict[bytes, Far] = {}  # by token
        self._shm_peers: dict[bytes, Neighbour] = {}  # by token
        # zero-copy paths to the latest process with each peer id, best first
        self._paths: dict[PeerId, list[Neighbour | Far]] = {}
        self._answered: set[bytes] = set()  # tokens of the peers whose offers have been answered
        self._exit_poll = select.poll()  # pidfds, which become readable when a process exits
        self._peer_by_pidfd: dict[int, Neighbour] = {}
        self._exited: list[tuple[float, Neighbour]] = []  # (time when the exit was noticed, peer)
        self._next_reap_at = 0.0
        self._pid = os.getpid()

    # ---- handshake ----

    def offer(self, token: bytes = NOBODY, table: int = 0) -> bytes:
        """Build the handshake that lets a peer read our region. A reply also gives the peer's token and table."""
        name = b"" if self.card is None else self.card.name
        return OFFER.pack(self.region.token, token, self._pid, self.region.fd, table, len(name), name)

    def hear(self, sender: PeerId, offer: bytes) -> bytes | None:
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
                path.has_table(table)
            if token in self._answered:
                return None
        self._answered.add(token)
        return self.offer(token, 0 if local is None else local.table)

    def _connect_rdma(self, token: bytes, name: bytes) -> Far | None:
        remote = None if self.card is None else self.card.connect(token, name)
        if remote is not None:
            self._rdma_peers[token] = remote
        return remote

    def _connect_shm(self, token: bytes, pid: int, fd: int) -> Neighbour | None:
        if self.card is not None and self.card.is_alone:
            return None
        try:
            pidfd = os.pidfd_open(pid)  # before mapping, so that the token check also rules out pid reuse
        except (OSError, OverflowError):
            return None
        region = mapped(pid, fd, token)
        table = -1 if region is None else self.region.take(8 * WORDS)
        if region is None or table < 0:
            os.close(pidfd)
            return None
        self.region.words(table, WORDS)[:] = NEW_TABLE
        peer = self._shm_peers[token] = self._peer_by_pidfd[pidfd] = Neighbour(self.region, token, region, table)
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
    def lends_far(self) -> bool:
        """Whether any RDMA peer has unacknowledged messages."""
        return any(remote.lends and remote.is_reader for remote in self._rdma_peers.values())

    def at(self, name: PeerId) -> Neighbour | Far | None:
        """Return the best zero-copy path to a peer, preferring shared memory, or None if there is none."""
        return next((path for path in self._paths.get(name, ()) if path.is_reader), None)

    def lender(self, message: Message, is_rdma: bool) -> Neighbour | Far | None:
        """Return the peer that owns a descriptor's buffers.

        Returns None, and the message counts as lost, if the sender is unknown or addressed another process.
        """
        tokens = ends_of(message)
        if tokens is None or tokens[1] != self.region.token:
            return None
        return self._rdma_peers.get(tokens[0]) if is_rdma else self._shm_peers.get(tokens[0])

    def how_far(self, remote: Far) -> bytes:
        """Build the cumulative acknowledgment for an RDMA peer."""
        return HAS_READ.pack(self.region.token, remote.token, remote.read_up_to)

    def hear_read(self, ack: bytes) -> None:
        """Process a cumulative acknowledgment from an RDMA peer."""
        token, receiver, number = HAS_READ.unpack(ack)
        if receiver == self.region.token and (remote := self._rdma_peers.get(token)) is not None:
            remote.has_read(number)

    def look(self) -> None:
        """Release the buffers that local peers no longer hold, and periodically check for exited peers."""
        for peer in self._shm_peers.values():
            peer.look()
        if (now := time.monotonic()) >= self._next_reap_at:
            self._next_reap_at = now + ASK_S
            self._reap_exited(now)

    def ask(self, send: Callable[[PeerId, Message], object]) -> None:
        """Probe RDMA peers with overdue acknowledgments, and drop those that stay unreachable or were replaced."""
        for remote in [remote for remote in self._rdma_peers.values() if remote.is_silent]:
            names = [name for name, paths in self._paths.items() if remote in paths]
            try:
                if not names:
                    raise Unreachable
                remote.nudge(partial(send, names[0]))
            except Unreachable:
                if remote.is_gone:
                    remote.end()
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
                peer.look()  # a closed peer that is still running may hold buffers
                if peer.lends:
                    continue
            peer.end()
            self._exited.append((now, peer))
            self._close_pidfd(pidfd)
        while self._exited and now - self._exited[0][0] > STAYS_S:
            _, peer = self._exited.pop(0)
            del self._shm_peers[peer.token]
            self._answered.discard(peer.token)
            self._paths = {name: paths for name, paths in self._paths.items() if peer not in paths}
            if peer.holds_nothing:
                self.region.give_back(peer.table, 8 * WORDS)

    def _close_pidfd(self, pidfd: int) -> None:
        self._exit_poll.unregister(pidfd)
        del self._peer_by_pidfd[pidfd]
        os.close(pidfd)

    def close(self) -> None:
        """Disconnect all peers. The region is never reused, so buffers that they still hold remain valid."""
        if os.getpid() != self._pid:  # a forked child must not close its parent's resources
            return
        for remote in self._rdma_peers.values():
            remote.end()
        if self.card is not None:
            self.card.close()
        self.region.close()
        for peer in self._shm_peers.values():
            peer.end()
        for pidfd in list(self._peer_by_pidfd):
            self._close_pidfd(pidfd)
