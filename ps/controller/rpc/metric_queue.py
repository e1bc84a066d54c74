"""A buffer for the metrics that workers log, drained by the launcher."""

from __future__ import annotations

from collections import deque
from collections.abc import Mapping
from typing import NamedTuple

LOGS_MAX = 1 << 16  # entries: a few minutes of logs from a thousand workers


class LoggedMetrics(NamedTuple):
    """The values of one `client.log` call."""

    at: float  # when it was logged, by time.monotonic() of the controller's process
    rank: int
    clock: int
    values: Mapping[str, float]


class MetricQueue:
    """A bounded queue of logged metrics that drops, and counts, its oldest entries when full."""

    def __init__(self) -> None:
        self.dropped = 0
        self._queue: deque[LoggedMetrics] = deque()

    def put(self, entry: LoggedMetrics) -> None:
        """Append an entry without blocking."""
        if len(self._queue) >= LOGS_MAX:
            self._queue.popleft()
            self.dropped += 1
        self._queue.append(entry)

    def drain(self) -> list[LoggedMetrics]:
        """Remove and return all entries in arrival order."""
        entries = list(self._queue)
        self._queue.clear()
        return entries
