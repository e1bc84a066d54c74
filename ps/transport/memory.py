"""In-process transport that passes messages between threads by reference, without copying."""

from __future__ import annotations

from collections import defaultdict
from contextlib import suppress
from queue import Empty, SimpleQueue
from threading import Lock
from typing import TypeAlias

from ps.errors import ConfigError, OutboxFull
from ps.transport.base import Message, Unreachable
from ps.types import PeerId

InboxEntry: TypeAlias = tuple[PeerId, Message, int]  # sender, message, size in bytes at send time


class MemoryNetwork:
    """Registry of in-process peers by address. An address can be reused once its peer is closed."""

    def __init__(self) -> None:
        self._peers: dict[PeerId, MemoryTransport] = {}

    def open(self, address: PeerId, *, queued_bytes_max: int = 256 << 20) -> MemoryTransport:
        """Create a peer that may have up to `queued_bytes_max` bytes in flight to each other peer."""
        peer = MemoryTransport(self._peers, address, queued_bytes_max)
        if self._peers.setdefault(address, peer) is not peer:
            raise ConfigError(f"Address {address!r} is already in use. Close its transport first.")
        return peer


class MemoryTransport:
    """An in-process transport endpoint, created by `MemoryNetwork.open`.

    Each receiver has one lock, which guards the per-sender byte counts of its inbox.
    """

    def __init__(self, peers: dict[PeerId, MemoryTransport], address: PeerId, queued_bytes_max: int) -> None:
        self.address = address
        self.queued_bytes_max = queued_bytes_max
        self.is_closed = False
        self._peers = peers  # shared by the whole network
        self._lock = Lock()
        self._inbox: SimpleQueue[InboxEntry | None] = SimpleQueue()  # None signals that the transport is closed
        self._queued_bytes: defaultdict[PeerId, int] = defaultdict(int)  # in the inbox, by sender

    def send_nowait(self, to: PeerId, message: Message) -> None:
        """Put a message in the receiver's inbox. Raises Unreachable if either end is closed."""
        if self.is_closed:
            raise Unreachable(f"{self.address} cannot send because its transport is closed.")
        peer = self._peers.get(to)
        if peer is None:
            raise _unreachable(to)
        peer._enqueue(self.address, message, self.queued_bytes_max)

    def recv(self, timeout: float) -> tuple[PeerId, Message] | None:
        if self.is_closed or (timeout <= 0 and self._inbox.empty()):
            return None
        try:
            item = self._inbox.get(timeout=max(timeout, 0.0))
        except Empty:
            return None
        if item is None:
            return None
        sender, message, nbytes = item
        with self._lock:
            self._queued_bytes[sender] -= nbytes
        return sender, message

    def close(self) -> None:
        """Release the inbox and free the address. Messages already sent are still delivered. Idempotent."""
        with self._lock:
            if self.is_closed:
                return
            self.is_closed = True
        del self._peers[self.address]
        with suppress(Empty):
            while (item := self._inbox.get_nowait()) is not None:
                item[1].release()  # outside the lock, because the sender's callback may send again
        self._inbox.put(None)  # wake a blocked `recv`

    def _enqueue(self, sender: PeerId, message: Message, queued_bytes_max: int) -> None:
        nbytes = message.nbytes
        with self._lock:
            if self.is_closed:
                raise _unreachable(self.address)
            queued_bytes = self._queued_bytes[sender]
            if queued_bytes and queued_bytes + nbytes > queued_bytes_max:
                raise OutboxFull(
                    f"Send queue from {sender} to {self.address} is full: {queued_bytes} queued + {nbytes} new bytes "
                    f"exceed the limit of {queued_bytes_max}. Retry later."
                )
            self._queued_bytes[sender] = queued_bytes + nbytes
            message.sent()  # before the receiver's thread can access the message
            self._inbox.put((sender, message, nbytes))


def _unreachable(address: PeerId) -> Unreachable:
    return Unreachable(f"{address} is unreachable: it has no open transport in this process.")
