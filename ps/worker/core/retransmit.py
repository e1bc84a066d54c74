"""Timers for unacknowledged messages, with exponential backoff, postponed while a transfer is making progress."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from typing import Any, TypeAlias

from ps.buffer_pool import InFlightCounter

BACKOFF_MAX = 5  # the delay grows from resend_s * 2^0 to resend_s * 2^5
INIT = -1  # stands in for the push id in the key of an Init message

Key: TypeAlias = tuple[Any, ...]  # (kind, shard, ...); for payloads, the last element is a push id or INIT


@dataclass(slots=True)
class RetransmitTimer:
    """The retransmission schedule of one unacknowledged message."""

    at: float
    tries: int = 0
    sent: float = 0.0  # when the message was last passed to the transport
    held_s: float = 0.0  # how long the transport had held it at the last check


class RetransmitTimers:
    """The retransmission timers of all unacknowledged messages, keyed by message."""

    def __init__(self, resend_s: float) -> None:
        self.resend_s = resend_s
        self.in_transport = InFlightCounter()  # point-to-point arrays that the transport holds, as (id, rank)
        self._timers: dict[Key, RetransmitTimer] = {}
        self.earliest = float("inf")  # no timer expires before this time

    def record_send(self, key: Key, now: float) -> None:
        """Record that a message was sent, and schedule its retransmission with backoff."""
        timer = self._timers.get(key)
        if timer is None:
            timer = self._timers[key] = RetransmitTimer(now)
        timer.at = at = now + self.resend_s * (1 << min(timer.tries, BACKOFF_MAX))
        timer.tries += 1
        timer.sent, timer.held_s = now, 0.0
        if at < self.earliest:
            self.earliest = at

    def postpone(self, key: Key, now: float) -> None:
        """Postpone a retransmission because part of the message was just sent or acknowledged."""
        timer = self._timers.get(key)
        if timer is not None:
            timer.at = max(timer.at, now + self.resend_s)

    def expire(self, key: Key, now: float) -> None:
        """Make a timer due immediately."""
        self._timers.setdefault(key, RetransmitTimer(now)).at = self.earliest = now

    def restart(self, key: Key, now: float) -> None:
        """Make the timer of a message that is known to be lost due immediately, with backoff reset."""
        self._timers[key], self.earliest = RetransmitTimer(now), now

    def reset_backoff(self, key: Key) -> None:
        """Reset the backoff of a message that was held back because another must be sent first."""
        self._timers[key].tries = 0

    def reset_shard(self, shard: int, now: float) -> None:
        """Make all unacknowledged messages to a shard due immediately, with backoff reset, on a new connection."""
        for key in self._timers:
            if key[1] == shard:
                self._timers[key] = RetransmitTimer(now)
        self.earliest = now

    def shards(self) -> set[int]:
        """Return the shards that owe a reply."""
        return {key[1] for key in self._timers}

    def cancel(self, key: Key) -> None:
        """Cancel the retransmission of a message."""
        self._timers.pop(key, None)

    def cancel_all(self) -> None:
        """Cancel all retransmissions."""
        self._timers.clear()

    def take_due(self, now: float, is_open: Callable[[Key], bool]) -> list[Key]:
        """Return the keys that are due for retransmission, and drop the timers for which `is_open` is false."""
        if now < self.earliest:
            return []
        for key in [key for key in self._timers if not is_open(key)]:
            del self._timers[key]
        due = [
            key
            for key, timer in self._timers.items()
            if timer.at <= now and not self._postpone_if_in_transit(key, timer, now)
        ]
        self.earliest = min((timer.at for timer in self._timers.values() if timer.at > now), default=float("inf"))
        return due  # the caller sends these, which reschedules them

    def _postpone_if_in_transit(self, key: Key, timer: RetransmitTimer, now: float) -> bool:
        """Postpone a timer and return True if its message may still be in transit.

        After the transport releases a message, its last bytes are still in kernel buffers. On a slow link, draining
        them takes seconds, but less time than the transport held the message.
        """
        if not timer.tries:  # the transfer in progress was to a server that has failed
            return False
        if (key[-1], key[1]) in self.in_transport:
            timer.held_s, timer.at = now - timer.sent, now + self.resend_s
        elif timer.held_s:
            timer.held_s, timer.at = 0.0, now + max(self.resend_s, timer.held_s)
        return timer.at > now
