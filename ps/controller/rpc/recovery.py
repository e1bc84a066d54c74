"""How a hub outlives its process: its events are written down, and a new one goes through them.

Nothing here knows what an event means. Numbers of messages come out the same when the events are gone through again, so
a peer that comes back can say what it has got.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any

from ps.controller.rpc.wal import EventLog

AGAIN = "again"  # another process has begun
SENT_BITS = 20  # of a number: messages of one event
TIMER_S_MAX = 3600.0


class Lasting:
    """log: None for a run that ends with its controller."""

    def __init__(self, log: EventLog | None) -> None:
        self.log = log
        self.shift = 0.0  # of its time against that of this process
        self.repeats = False  # events of before happen again
        self.failed = ""  # why it is not written down any more
        self._at: float | None = None  # the moment of the event that happens: its time stands still
        self._events = self._sent = self._depth = 0

    def now(self) -> float:
        """Seconds since some moment, also across processes."""
        return time.monotonic() + self.shift if self._at is None else self._at

    def call_later(self, seconds: float, callback: Callable[..., None], *args: Any) -> asyncio.TimerHandle:
        """Schedule a callback. During replay the timer never fires, because its effects are already in the log."""
        timer = asyncio.get_running_loop().call_later(min(seconds, TIMER_S_MAX), callback, *args)
        if self.repeats:
            timer.cancel()
        return timer

    @contextmanager
    def event(self, name: str, *what: Any) -> Iterator[None]:
        """Around all that follows from it. One that happens in another one follows from that."""
        if not self._depth and self.log is not None:
            self._events, self._sent = self._events + 1, 0
            if not self.repeats:
                self._at = self.now()
                self._write(name, *what)
        self._depth += 1
        try:
            yield
        finally:
            self._depth -= 1
            if not self._depth and not self.repeats:
                self._at = None

    def _write(self, name: str, *what: Any) -> None:
        """On a full disk the run goes on, and ends with this controller as others do."""
        assert self.log is not None
        try:
            self.log.write(self.now(), name, *what)
        except OSError as error:
            self.failed = f"{self.log.path}: {error.strerror or error}; from now on the run ends with its controller"
            self.log.remove()
            self.log = None

    def knows(self, number: int) -> bool:
        """Whether a message of this number can have left: not if the log is an older copy."""
        return number >> SENT_BITS <= self._events

    def number(self) -> int:
        """Of the next message to anybody."""
        self._sent += 1
        return self._events << SENT_BITS | self._sent

    def repeat(self, happen: Callable[..., None]) -> None:
        """Goes through all events of before; time goes on where they end."""
        assert self.log is not None
        self.repeats = True
        last = 0.0
        for last, name, *what in self.log.entries:
            self._at = last
            if name == AGAIN:
                self._events, self._sent = self._events + 1, 0
            else:
                happen(name, *what)
        self.repeats, self._at, self.shift = False, None, last - time.monotonic()
        self.log.entries.clear()
        with self.event(AGAIN):  # what leaves from now on has numbers of its own
            pass
