"""The transport interface: delivery of opaque messages between named peers."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from typing import Protocol

from ps.errors import PeerError
from ps.types import Array, PeerId


class Unreachable(PeerError):
    """The peer does not exist or has disconnected. Messages that it has not yet received are lost."""


@dataclass(slots=True)
class Message:
    """A header and its payload buffers. Sending a message transfers its ownership to the transport.

    Attributes:
        header: MessagePack bytes.
        buffers: C-contiguous arrays, which must not be modified until the message is released.
        on_release: Called when the buffers are no longer needed. If they are shared rather than copied, this happens
            when the receiver releases them, possibly long after sending.
        on_sent: Called when the whole message has left this peer, as far as the transport can tell.
        priority: Messages queued for a slow link are sent lowest value first, so 0 is never overtaken.
    """

    header: bytes
    buffers: Sequence[Array] = ()
    on_release: Callable[[], None] | None = field(default=None, compare=False)
    on_sent: Callable[[], None] | None = field(default=None, compare=False)
    priority: int = field(default=0, compare=False)

    @property
    def nbytes(self) -> int:
        """The size of the header plus the payload in bytes, as counted by queue limits and metrics."""
        return len(self.header) + sum([buffer.nbytes for buffer in self.buffers])

    def sent(self) -> None:
        """Mark the message as sent and run `on_sent`. Idempotent."""
        callback, self.on_sent = self.on_sent, None
        if callback is not None:
            callback()

    def release(self) -> None:
        """Drop the buffers and run `on_release`, after `on_sent` if that has not run yet. Idempotent."""
        self.sent()
        callback, self.on_release, self.buffers = self.on_release, None, ()
        if callback is not None:
            callback()


class Transport(Protocol):
    """One peer's endpoint for exchanging messages with all other peers.

    Any thread may send, but only one thread at a time may call `recv`. Messages from one sender to one receiver arrive
    at most once and in order, except that a message may overtake those with a higher `priority` value.
    """

    @property
    def address(self) -> PeerId: ...

    def send_nowait(self, to: PeerId, message: Message) -> None:
        """Queue a message for a peer without blocking. If this raises, the caller still owns the message.

        Raises:
            OutboxFull: The bytes in flight to this peer would exceed the limit. A message of any size is accepted when
                nothing else is in flight.
            Unreachable: The peer does not exist or has disconnected.
        """

    def recv(self, timeout: float) -> tuple[PeerId, Message] | None:
        """Return the next (sender, message), or None after `timeout` seconds or once the transport is closed."""

    def close(self) -> None:
        """Close the transport, waking any blocked `recv` and releasing queued messages. Later sends to it fail."""
