"""Outgoing message queue that batches small messages per peer and retries those rejected by a full transport."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Sequence
from functools import partial
from typing import Any, Protocol

from ps import wire
from ps.errors import OutboxFull
from ps.metrics import Metrics
from ps.transport.base import Message, Unreachable
from ps.transport.priorities import LAST_PRIORITY, Backlog
from ps.types import Array, PeerId


class ReplicationProgress(Protocol):
    """Replication progress: the number of log records submitted to a follower, and the number it has acknowledged."""

    submitted: int
    acknowledged: int


class Outbox:
    """Non-blocking sender that preserves per-peer order, subject to `Message.priority`.

    Messages to unreachable peers are dropped silently; deadlines and the controller report such failures. With
    replication (see `wait_for`), a message is held until the follower has acknowledged all earlier log records, so that
    no peer observes state that a failover could lose.
    """

    def __init__(self, send: Callable[[PeerId, Message], None], metrics: Metrics, job: bytes) -> None:
        self._send, self._job = send, job
        self._header_bytes = metrics.counter("header_bytes", direction="sent")
        self._posted: dict[PeerId, list[Any]] = {}
        self._backlogs: dict[PeerId, Backlog] = {}
        self._replication: ReplicationProgress | None = None
        # (acknowledged record count to wait for, action to run then, message to release if it is discarded)
        self._held: deque[tuple[int, Callable[[], None], Message]] = deque()

    def __bool__(self) -> bool:
        """Return whether messages are waiting, in which case `retry` should be called soon."""
        return bool(self._backlogs or self._held)

    def post(self, to: PeerId, body: Any) -> None:
        """Queue a message without payload until `flush`, or until the next `send` to the same peer."""
        self._posted.setdefault(to, []).append(body)

    def send(
        self,
        to: PeerId,
        body: Any,
        buffers: Sequence[Array],
        release: Callable[[], None],
        sent: Callable[[], None] | None = None,
        priority: int = 0,
    ) -> None:
        """Send a message with payload, preceded in the same header by all messages posted to that peer.

        `release`, `sent` and `priority` become the `on_release`, `on_sent` and `priority` of the `Message`.
        """
        header = wire.encode(self._job, *self._posted.pop(to, ()), body)
        self._submit(to, Message(header, buffers, release, sent, priority), True)

    def flush(self) -> None:
        """Send all posted messages, as one batch per peer."""
        if self._posted:
            posted, self._posted = self._posted, {}
            for to, bodies in posted.items():
                self._submit(to, Message(wire.encode(self._job, *bodies)), True)

    def send_encoded(self, to: PeerId, message: Message, *, keep: bool = True) -> None:
        """Send an already encoded message, or queue it for `retry` if the transport is full.

        With keep=False it is dropped instead, so that a peer that never reads cannot consume memory.
        """
        self.flush()
        self._submit(to, message, keep)

    def send_last(self, to: PeerId, body: Any) -> None:
        """Send a message without payload so that it arrives after all earlier messages, whatever their priority."""
        self.send_encoded(to, Message(wire.encode(self._job, body), priority=LAST_PRIORITY))

    def discard(self, to: PeerId) -> None:
        """Drop the messages that are waiting for a connection to this peer that has since been replaced."""
        for message in self._backlogs.pop(to, ()):
            message.release()

    def after_replication(self, action: Callable[[], None]) -> None:
        """Run `action` once the current log records are replicated, in order with held messages. `clear` cancels it."""
        self._run_when_replicated(action, Message(b""))

    def _submit(self, to: PeerId, message: Message, keep: bool) -> None:
        if self._replication is None and not self._held:
            self._send_or_queue(to, message, keep)
        else:
            self._run_when_replicated(partial(self._send_or_queue, to, message, keep), message)

    def _run_when_replicated(self, action: Callable[[], None], message: Message) -> None:
        if self._held or (
            self._replication is not None and self._replication.submitted > self._replication.acknowledged
        ):
            self._held.append((0 if self._replication is None else self._replication.submitted, action, message))
        else:
            action()

    def _send_or_queue(self, to: PeerId, message: Message, keep: bool) -> None:
        self._header_bytes.n += len(message.header)
        if to not in self._backlogs and self._try_send(to, message):
            return
        if keep:
            self._backlogs.setdefault(to, Backlog()).put(message)
        else:
            message.release()

    def retry(self) -> None:
        """Send waiting messages as far as replication progress and transport capacity allow."""
        while self._held and (self._replication is None or self._held[0][0] <= self._replication.acknowledged):
            self._held.popleft()[1]()
        if not self._backlogs:
            return
        for to, backlog in list(self._backlogs.items()):
            while backlog and self._try_send(to, backlog.first):
                backlog.pop()
            if not backlog:
                del self._backlogs[to]

    def wait_for(self, replication: ReplicationProgress | None) -> None:
        """Make held and future messages wait for this follower's acknowledgments. None disables the wait."""
        self._replication = replication
        submitted = 0 if replication is None else replication.submitted
        self._held = deque((submitted, action, message) for _, action, message in self._held)

    def clear(self) -> None:
        """Discard all unsent messages, as a crash of this process would."""
        self._posted.clear()
        held = [message for _, _, message in self._held]
        for message in held + [queued for backlog in self._backlogs.values() for queued in backlog]:
            message.release()
        self._held.clear()
        self._backlogs.clear()

    def _try_send(self, to: PeerId, message: Message) -> bool:
        """Try to send a message. Return False if it must be retried, and True if it was sent or dropped."""
        try:
            self._send(to, message)
        except OutboxFull:
            return False
        except Unreachable:
            message.release()
        return True
