"""Per-peer and per-message bookkeeping for `ZmqTransport`."""

from __future__ import annotations

import weakref
from dataclasses import dataclass, field

import zmq

from ps.transport.base import Message
from ps.transport.link_watch import LinkWatch
from ps.transport.priorities import Backlog, SendWindow
from ps.types import Array, PeerId


@dataclass(eq=False)
class Connection:
    """The socket, liveness state and send queue for one peer."""

    to: PeerId
    socket: zmq.Socket[bytes]
    prefix: tuple[bytes, ...]  # the peer's routing id on a shared ROUTER socket; otherwise empty
    endpoint: str = ""
    monitor: zmq.Socket[bytes] | None = None
    checked_at: float = 0.0  # when the monitor was last polled
    down_since: float = float("inf")  # infinity while connected
    is_resumed: bool = False  # the next handshake follows an earlier connection or dropped messages
    fd: int = -1  # libzmq's descriptor of the current outgoing connection
    watch: LinkWatch | None = None  # only on connections to a server
    probe: Connection | None = None  # a second connection, while this one is suspiciously silent
    queued_bytes: int = 0  # size of the messages whose buffers libzmq still holds
    window: SendWindow = field(default_factory=SendWindow)
    backlog: Backlog = field(default_factory=Backlog)  # held back for prioritization, because libzmq's queue is FIFO


@dataclass(eq=False)
class InFlightMessage:
    """A message sent without copying, whose buffers libzmq has not finished reading."""

    message: Message
    connection: Connection
    nbytes: int
    pending_buffers: int  # buffers that libzmq still holds
    views: list[weakref.ref[Array]] = field(default_factory=list)
