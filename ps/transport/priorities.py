"""Send prioritization: on a congested link, the slices that are needed first overtake the others."""

from __future__ import annotations

import heapq
import math
from collections.abc import Iterator

from ps.transport.base import Message
from ps.wire import CHUNK_BYTES

SLICE_ID_LIMIT = 1 << 32  # upper bound on slice ids
LAST_PRIORITY = 1 << 128  # overtakes nothing; for queries whose answer must account for all earlier messages
WINDOW_S = 0.02  # seconds of data to keep queued in the socket, so that GIL contention does not idle the link


def send_priority(series: int, slice_id: int) -> int:
    """Return the send priority of a message; lower values are sent first.

    Args:
        series: Number of the push or pull, from 1. A later one never overtakes an earlier one, which keeps the messages
            of each slice in order.
        slice_id: The message's first slice. Ids follow registration order, in which a forward pass needs them.
    """
    return series * SLICE_ID_LIMIT + slice_id


class Backlog:
    """Priority queue of unsent messages: lowest priority value first, and FIFO among equal values."""

    def __init__(self) -> None:
        self._heap: list[tuple[int, int, int, Message]] = []  # priority, arrival number, bytes, message
        self._arrivals = 0
        self.nbytes = 0

    def __len__(self) -> int:
        return len(self._heap)

    def __iter__(self) -> Iterator[Message]:
        """Iterate over the queued messages in arbitrary order."""
        return (message for *_, message in self._heap)

    def put(self, message: Message) -> None:
        self._arrivals += 1
        nbytes = message.nbytes  # saved now, because the message may be released while it is queued
        self.nbytes += nbytes
        heapq.heappush(self._heap, (message.priority, self._arrivals, nbytes, message))

    @property
    def first(self) -> Message:
        """The next message to send."""
        return self._heap[0][3]

    def pop(self) -> Message:
        """Remove and return the next message to send."""
        _, _, nbytes, message = heapq.heappop(self._heap)
        self.nbytes -= nbytes
        return message


class SendWindow:
    """Adaptive limit on the bytes handed to a socket, after which they can no longer be reordered.

    The limit is the amount that the connection has recently sent per `WINDOW_S`, but always at least one message.
    """

    def __init__(self) -> None:
        self._recent_bytes = 0.0  # decays exponentially
        self._updated_at = 0.0

    def record_sent(self, nbytes: int, now: float) -> None:
        """Record that the connection finished sending `nbytes` at time `now`."""
        self._recent_bytes = self._recent_bytes * math.exp((self._updated_at - now) / WINDOW_S) + nbytes
        self._updated_at = now

    def allows(self, queued_bytes: int, nbytes: int) -> bool:
        """Return whether a message of `nbytes` fits in the window while `queued_bytes` are still unsent."""
        return not queued_bytes or queued_bytes + nbytes <= max(self._recent_bytes, CHUNK_BYTES)
