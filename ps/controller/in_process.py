"""The single-threaded controller runtime used by thread clusters and the simulator."""

from __future__ import annotations

from collections.abc import Callable

from ps import wire
from ps.controller.core.actions import ControlSend
from ps.controller.core.controller import Controller
from ps.errors import FrameError, OutboxFull
from ps.messages import LogMetrics
from ps.transport.base import Message, Unreachable
from ps.types import PeerId


class ControllerRuntime:
    """An adapter that feeds transport messages to the controller core and sends its replies."""

    def __init__(self, core: Controller, job: bytes, send: Callable[[PeerId, Message], None]) -> None:
        self.core, self.job, self._send = core, job, send
        self.rejected = 0
        self.on_log: Callable[[LogMetrics, float], None] = lambda log, now: None  # observer of `client.log` calls

    def receive(self, sender: PeerId, message: Message, now: float) -> None:
        """Process a message from a peer. Malformed messages are counted and ignored."""
        try:
            for body in wire.decode(message.header, self.job):
                if isinstance(body, LogMetrics):
                    self.on_log(body, now)
                self.perform(self.core.handle(sender, body, now))
        except FrameError:
            self.rejected += 1
        message.release()

    def on_timer(self, now: float) -> None:
        """Let the core check its leases and deadlines."""
        self.perform(self.core.on_timer(now))

    def perform(self, sends: list[ControlSend]) -> None:
        """Send the core's messages. Failures are only counted, since lease expiry detects a dead peer."""
        for send in sends:
            try:
                self._send(send.to, Message(wire.encode(self.job, send.body)))
            except (Unreachable, OutboxFull):
                self.rejected += 1
