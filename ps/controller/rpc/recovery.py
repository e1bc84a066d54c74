"""Controller crash recovery: append each event to a write-ahead log and replay it on restart.

Events are opaque to this module. Replay reproduces the sequence numbers of outgoing messages, so a reconnecting peer
can identify the last message that it received. A snapshot of the state replaces the events when they outgrow it.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any, Protocol

from ps.controller.rpc.snapshot_values import SnapshotError
from ps.controller.rpc.wal import WriteAheadLog
from ps.errors import ConfigError

RESTART_EVENT = "again"  # name of the event that marks a controller restart
SENT_BITS = 20  # low bits of a sequence number, which count the messages of one event
TIMER_S_MAX = 3600.0


class SnapshotSource(Protocol):
    """The state that the logged events change."""

    def save(self) -> bytes: ...
    def restore(self, snapshot: bytes) -> None: ...


class Recovery:
    """Event logging, replay, and a clock and message numbering that continue across controller restarts.

    Args:
        log: The write-ahead log, or None if the job ends with its controller.
    """

    def __init__(self, log: WriteAheadLog | None) -> None:
        self.log = log
        self.snapshots: SnapshotSource | None = None  # set by the router, if there is a log
        self.clock_offset = 0.0  # job time minus this process's monotonic time
        self.replaying = False
        self.error = ""  # why logging was disabled or the last compaction failed
        self._event_time: float | None = None  # the clock is frozen at this time while an event is handled
        self._events = self._sent = self._depth = 0
        self._is_compacting = False

    def now(self) -> float:
        """Return the job's monotonic time in seconds, which continues across restarts."""
        return time.monotonic() + self.clock_offset if self._event_time is None else self._event_time

    def call_later(self, seconds: float, callback: Callable[..., None], *args: Any) -> asyncio.TimerHandle:
        """Schedule a callback. During replay the timer never fires, because its effects are already in the log."""
        timer = asyncio.get_running_loop().call_later(min(seconds, TIMER_S_MAX), callback, *args)
        if self.replaying:
            timer.cancel()
        return timer

    @contextmanager
    def event(self, name: str, *args: Any) -> Iterator[None]:
        """Log an event before the `with` block handles it.

        Nested events are not logged, since replay reproduces them.
        """
        if not self._depth and self.log is not None:
            self._events, self._sent = self._events + 1 + (self._sent >> SENT_BITS), 0
            if not self.replaying:
                self._event_time = self.now()
                self._write(name, *args)
        self._depth += 1
        try:
            yield
        finally:
            self._depth -= 1
            if not self._depth and not self.replaying:
                self._event_time = None

    def _write(self, name: str, *args: Any) -> None:
        """Append an event. If the write fails, as on a full disk, the job continues without crash recovery."""
        assert self.log is not None
        try:
            self.log.write(self.now(), name, *args)
        except OSError as error:
            self.error = (
                f"Cannot write {self.log.path}: {error.strerror or error}. "
                "The job continues but can no longer survive a controller restart."
            )
            self.log.remove()
            self.log = None
        else:
            if self.log.needs_compaction and not self._is_compacting:
                self._is_compacting = True
                self.call_later(0.0, self._compact)  # the state is consistent only between events

    def _compact(self) -> None:
        self._is_compacting = False
        if self.log is None or self.snapshots is None:
            return
        try:
            self.log.compact(self.now(), self.snapshots.save)
            self.error = ""
        except (OSError, SnapshotError) as error:
            self.error = f"Cannot compact {self.log.path}: {error}. The job can still be recovered, but the file grows."

    def may_have_sent(self, number: int) -> bool:
        """Return whether a message with this sequence number may have been sent. False indicates an outdated log."""
        return number >> SENT_BITS <= self._events + (self._sent >> SENT_BITS)

    def next_sequence_number(self) -> int:
        """Return the sequence number for the next outgoing message."""
        self._sent += 1
        return (self._events << SENT_BITS) + self._sent

    def restore_snapshot(self) -> None:
        """Restore the state that precedes the logged events, if the log has been compacted.

        Raises:
            ConfigError: The snapshot is corrupt or was written by a later release.
        """
        assert self.log is not None and self.snapshots is not None
        if self.log.snapshot is None:
            return
        (self._event_time, state), self.log.snapshot = self.log.snapshot, None
        try:
            self.snapshots.restore(state)
        except SnapshotError as error:
            self.log.close()
            raise ConfigError(
                f"state: Cannot restore the job in {str(self.log.path)!r} ({error}). Use the release that wrote the "
                "file, or delete it to start a new job."
            ) from None

    def replay(self, apply: Callable[..., None]) -> None:
        """Call `apply(name, *args)` for each logged event, then continue the clock from the last event's time."""
        assert self.log is not None
        self.replaying = True
        timestamp = self._event_time or 0.0
        for timestamp, name, *args in self.log.entries:
            self._event_time = timestamp
            if name == RESTART_EVENT:
                self._events, self._sent = self._events + 1, 0
            else:
                apply(name, *args)
        self.replaying, self._event_time, self.clock_offset = False, None, timestamp - time.monotonic()
        self.log.entries.clear()
        with self.event(RESTART_EVENT):  # new messages must not reuse the previous process's sequence numbers
            pass
