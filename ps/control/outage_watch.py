"""A peer's view of a controller that does not answer: partitioned, or known to have exited."""

from __future__ import annotations

import asyncio
import math
import time

from ps.control.addresses import is_loopback, split_address
from ps.control.handshake import ControlWelcome
from ps.control.process_liveness import process_state, refuses_connections

LOCAL_CHECK_S, REMOTE_CHECK_S = 0.1, 1.0  # intervals between checks of the controller's process, or of its port


class OutageWatch:
    """The state of the current outage, if any.

    Attributes:
        partitioned_at: The last time at which the controller was unreachable but not known to have exited.
        has_exited: The latest check has found the controller gone.
    """

    def __init__(self, address: str) -> None:
        self._host, self._port = split_address("controller", address)
        self.partitioned_at = self._deadline = -math.inf
        self.has_exited = False

    @property
    def is_partitioned(self) -> bool:
        """Whether the stream is down, the controller may be running, and `outage_s` has not yet passed."""
        return not self.has_exited and time.monotonic() < self._deadline

    def begin(self, welcome: ControlWelcome) -> None:
        """Record that the stream has ended."""
        self.partitioned_at = time.monotonic()
        self._deadline = self.partitioned_at + welcome.config.outage_s

    def end(self) -> None:
        """Record that the controller has answered."""
        self._deadline, self.has_exited = -math.inf, False

    async def watch(self, welcome: ControlWelcome) -> None:
        """Keep checking the controller. Return after `outage_s`, unless it can restart."""
        deadline = time.monotonic() + welcome.config.outage_s
        while time.monotonic() < deadline or welcome.stays:
            state = process_state(welcome.pid_namespace, welcome.pid)
            is_direct = state == "unknown" and not is_loopback(self._host)  # a broken tunnel refuses connections too
            self.has_exited = state == "exited" or (is_direct and await refuses_connections(self._host, self._port))
            if not self.has_exited:
                self.partitioned_at = time.monotonic()
            await asyncio.sleep(LOCAL_CHECK_S if state == "running" else REMOTE_CHECK_S)
