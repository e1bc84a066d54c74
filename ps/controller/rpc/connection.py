"""The router's state for one control connection, and the check of which messages its peer may send."""

from __future__ import annotations

import asyncio
import math
from typing import Any, Literal

from ps.control.bounded_send_queue import FrameQueue
from ps.control.handshake import Hello
from ps.control.process_liveness import ProcessState, process_state
from ps.control.resend_buffer import ResendBuffer
from ps.messages import Enroll
from ps.types import PeerId, server_peer, worker_peer

SILENT_S = 2.5  # peers ping every second, so a longer gap is an outage
RETURN_S = 3.0  # after an outage, peers reconnect within this time of each other


class ControlConnection:
    """One peer's gRPC stream. The router updates its fields, and the service writes its outbox to the stream."""

    def __init__(self, number: int) -> None:
        self.number = number
        self.name = PeerId(f"line:{number}")  # peer id of this connection, as opposed to its rank or shard
        self.state: Literal["new", "waiting", "joined", "over"] = "new"
        self.hello: Hello | None = None
        self.shard = -1
        self.is_follower = False  # the peer is a follower server
        self.replica_id = 0  # see `ps.controller.core.replica_roles`
        self.last_seen = 0.0  # time of its last frame other than a ping, which a hung server still sends
        self.last_heard = -math.inf  # time of its last frame of any kind
        self.returned_at = -math.inf  # when it was last heard again after an outage
        self.last_received = 0  # sequence number of its last message
        self.resend_buffer = ResendBuffer()  # unacknowledged messages
        self.drain_deadline = 0.0  # for a server that was asked to stop, the deadline for a replacement; else 0
        self.awaits_reconnect = False  # its stream has ended, or it was restored from the write-ahead log
        self.is_closing = False  # it has announced that it will not reconnect
        self.was_slow = False  # it sent a frame after being evicted as unresponsive
        self.rank = -1  # assigned at enrollment
        self.outbox = FrameQueue()
        self.loss_reason = "its connection ended"  # the reason to report if the peer is lost
        self.abort = asyncio.Event()  # set to close the stream without waiting for the peer
        self.deadline_timer: asyncio.TimerHandle | None = None

    def take_over(self, previous: ControlConnection) -> None:
        """Take over the identity and message state of the same peer's previous connection."""
        self.number, self.name, self.state, self.hello = previous.number, previous.name, previous.state, previous.hello
        self.shard, self.is_follower, self.replica_id, self.rank = (
            previous.shard,
            previous.is_follower,
            previous.replica_id,
            previous.rank,
        )
        self.last_received, self.resend_buffer, self.drain_deadline = (
            previous.last_received,
            previous.resend_buffer,
            previous.drain_deadline,
        )
        self.returned_at = self.last_heard

    def on_frame(self, now: float, is_ping: bool) -> None:
        """Record that a frame has arrived."""
        if SILENT_S < now - self.last_heard < math.inf:
            self.returned_at = now
        self.last_heard, self.last_seen = now, self.last_seen if is_ping else now

    def is_reachable(self, now: float) -> bool:
        """Return whether the peer has been in steady contact, so that another's silence is not the controller's own."""
        return not self.awaits_reconnect and now - self.last_heard < SILENT_S and now - self.returned_at > RETURN_S

    @property
    def process_state(self) -> ProcessState:
        """The state of the peer's process, which is known only if it shares the controller's kernel."""
        return "unknown" if self.hello is None else process_state(self.hello.pid_namespace, self.hello.pid)

    @property
    def host(self) -> str:
        """The peer's host name. Empty before its Hello."""
        return self.hello.host if self.hello is not None else ""

    @property
    def role(self) -> str:
        """The peer's role, or an empty string before its Hello."""
        return self.hello.role if self.hello is not None else ""

    @property
    def machine(self) -> str:
        """The peer's machine id, which is equal for peers that share RAM. Empty before its Hello."""
        return self.hello.machine if self.hello is not None else ""

    @property
    def memory_available(self) -> int:
        """The free memory in bytes that the peer reported in its Hello, or 0 if unknown."""
        return self.hello.memory_available if self.hello is not None else 0

    def is_worker(self, rank: int) -> bool:
        """Return whether the peer has enrolled as worker `rank`."""
        return self.role == "worker" and self.rank == rank >= 0

    @property
    def display_name(self) -> PeerId:
        """The peer id to show in the status, such as "worker:0"."""
        if self.rank >= 0:
            return worker_peer(self.rank)
        return server_peer(self.shard) if self.shard >= 0 else self.name

    def set_deadline(self, timer: asyncio.TimerHandle | None) -> None:
        """Replace the connection's deadline timer, canceling the previous one."""
        if self.deadline_timer is not None:
            self.deadline_timer.cancel()
        self.deadline_timer = timer


def check_sender(connection: ControlConnection, body: Any, may_rejoin: bool = False) -> str | None:
    """Return why the peer is not allowed to send this message, or None if it is.

    Args:
        may_rejoin: The peer is a worker that was dropped in an outage, and nobody has taken its rank.
    """
    shard = getattr(body, "shard", None)
    if shard is not None and shard != connection.shard:
        return f"{type(body).__name__}.shard: expected the sender's shard {connection.shard}, got {shard}"
    if isinstance(body, Enroll):
        if body.reader != (connection.role == "reader") or connection.role == "server":
            return f"Enroll.reader: expected {connection.role == 'reader'} from a {connection.role}, got {body.reader}"
        if connection.rank >= 0 and not (may_rejoin and body.rank == connection.rank):
            return f"Enroll: This connection is already enrolled as worker {connection.rank}. Open a new connection."
    elif hasattr(body, "incarnation") and hasattr(body, "worker") and not connection.is_worker(body.worker):
        sender = f"worker {connection.rank}" if connection.role == "worker" else f"a {connection.role}"
        return f"{type(body).__name__}.worker: expected the sender, {sender}, got {body.worker}; enroll first"
    return None
