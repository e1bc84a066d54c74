"""Deciding when a client replaces its connection to a server, and when a long message has advanced. No I/O.

TCP does not recover promptly from an outage: its backoff doubles up to two minutes, and after an address change the old
connection never works again. Silence alone proves nothing, though, since the server may be busy or the link slow, and
a needless reconnection repeats every payload in flight. A silent connection is therefore tested in steps:

1. The client sends a ping on it.
2. The client opens a second connection, the probe. The server answers the probe's ping on both connections.
3. If the probe is answered while the first connection stays silent, the client replaces that connection.
"""

from __future__ import annotations

import math
from enum import Enum, auto

from ps.transport.tcp_counters import TcpCounters

WATCH_INTERVAL_S = 0.2
SILENCE_S = 0.9  # before each step; at least two round trips
PROBE_S = 1.9  # an unanswered probe is replaced, because it too suffers from TCP's backoff
PROBE_ROUND_TRIPS = 8  # but not before this many round trips; an encrypted handshake and a ping take five
BUSY_PROBE_S = 30.0  # or this long, if the server's host has responded and only its process is busy
TIMEOUTS_MAX = 1  # with more consecutive retransmission timeouts, a connection is stuck even if it still receives
LONG_MESSAGE_S = 1.0  # progress is reported only for transfers that last longer
PROGRESS_BYTES_MIN = 512  # per interval; pings and queries are smaller


class Step(Enum):
    """What the transport must do with a watched connection."""

    WAIT = auto()
    HEALTHY = auto()  # close the probe, if there is one
    PING = auto()
    PROBE = auto()  # open a new probe
    RECONNECT = auto()


class LinkWatch:
    """The health of one connection. Call `observe` and then `next_step` about every `WATCH_INTERVAL_S`."""

    def __init__(self, now: float) -> None:
        self.has_message = False  # set by the transport: a whole message has arrived since the last observation
        self._counters = TcpCounters(0, 0)
        self._message_at = self._drained_at = now  # when a message last arrived, and when nothing was left to send
        self._is_healthy = False
        self._step, self._step_at = Step.HEALTHY, now
        self._probe_answered_at = math.inf

    def observe(self, counters: TcpCounters | None, is_up: bool, now: float) -> bool:
        """Record the connection's state, and return whether a long message has advanced.

        A connection that is up but has no counters cannot be judged, and counts as healthy.
        """
        has_message, self.has_message = self.has_message, False
        if counters is None:
            self._is_healthy = is_up
            return False
        before, self._counters = self._counters, counters
        self._message_at = now if has_message else self._message_at
        self._drained_at = self._drained_at if counters.is_sending and before.is_sending else now
        received = counters.received_bytes - before.received_bytes
        is_uploading = self._drained_at < now and counters.acked_bytes - before.acked_bytes >= PROGRESS_BYTES_MIN
        self._is_healthy = (received != 0 or is_uploading) and counters.timeouts <= TIMEOUTS_MAX
        is_long_download = received >= PROGRESS_BYTES_MIN and now - self._message_at >= LONG_MESSAGE_S
        return is_long_download or (is_uploading and now - self._drained_at >= LONG_MESSAGE_S)

    def on_probe_answered(self, now: float) -> None:
        self._probe_answered_at = min(self._probe_answered_at, now)

    def next_step(self, probe_has_reached_host: bool, now: float) -> Step:
        """Return what to do now. `probe_has_reached_host` tells whether the probe has received any bytes."""
        step = Step.HEALTHY if self._is_healthy else self._escalate(probe_has_reached_host, now)
        if step is not Step.WAIT:
            self._step, self._step_at, self._probe_answered_at = step, now, math.inf
        return step

    def _escalate(self, probe_has_reached_host: bool, now: float) -> Step:
        rtt_s, waited_s = self._counters.rtt_s, now - self._step_at
        silence_s = max(SILENCE_S, 2 * rtt_s)
        if self._step is not Step.PROBE:
            return Step.WAIT if waited_s < silence_s else Step.PROBE if self._step is Step.PING else Step.PING
        if self._probe_answered_at < math.inf:
            return Step.WAIT if now - self._probe_answered_at < silence_s else Step.RECONNECT
        probe_s = BUSY_PROBE_S if probe_has_reached_host else max(PROBE_S, PROBE_ROUND_TRIPS * rtt_s)
        return Step.WAIT if waited_s < probe_s else Step.PROBE
