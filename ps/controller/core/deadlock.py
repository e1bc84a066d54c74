"""Deadlock detection: all live workers keep reporting that they are blocked on each other, and none makes progress."""

from __future__ import annotations

from collections.abc import Sequence

SETTLE_S = 3.0  # time allowed for in-flight messages to unblock a worker
WORKERS_LISTED_MAX = 4  # maximum number of workers listed in the error

REMEDY = (
    "Every worker must call tick() and barrier() the same number of times. Distribute batches with ps.data.leased or "
    "ps.data.shard, or remove the barrier."
)
P2P_REMEDY = (
    "Every receive() needs a matching send() from another pipeline stage, in the same clock and to the same mailbox. "
    "All stages must make the same Pipeline calls."
)


class DeadlockDetector:
    """A wait-for graph of the workers. The cost of a report does not depend on the number of workers."""

    def __init__(self) -> None:
        self._waits: dict[int, tuple[int, str, bool]] = {}  # rank -> (blocking rank, description, in `receive`)
        self._changed_at = 0.0  # when a worker last became blocked or unblocked
        self._confirmed: set[int] = set()  # ranks that were still blocked at least SETTLE_S after that

    def record_wait(self, rank: int, blocked_on: int, description: str, now: float, in_receive: bool = False) -> None:
        """Record that worker `rank` is waiting for worker `blocked_on`."""
        if rank not in self._waits:
            self._changed_at = now
            self._confirmed.clear()
        elif now - self._changed_at >= SETTLE_S:
            self._confirmed.add(rank)
        self._waits[rank] = blocked_on, description, in_receive

    def clear_wait(self, rank: int, now: float) -> None:
        """Record that a worker is not blocked."""
        if self._waits.pop(rank, None) is not None:
            self._changed_at = now
            self._confirmed.clear()

    def blocked_on(self, rank: int) -> int:
        """Return the rank that a worker is waiting for, or -1 if it has reported none."""
        return self._waits.get(rank, (-1, ""))[0]

    def detect(self, live: Sequence[int]) -> str:
        """Return an error message, once per deadlock, if all live workers are deadlocked, else an empty string."""
        if not live or len(self._confirmed) < len(live) or not self._confirmed.issuperset(live):
            return ""
        if not {self._waits[rank][0] for rank in live} <= set(live):
            return ""  # a server has not yet learned that the awaited worker has left
        waits = [f"worker {rank}: {self._waits[rank][1]}" for rank in live[:WORKERS_LISTED_MAX]]
        more = f"; and {len(live) - WORKERS_LISTED_MAX} more" if len(live) > WORKERS_LISTED_MAX else ""
        remedy = P2P_REMEDY if any(self._waits[rank][2] for rank in live) else REMEDY
        self._waits.clear()
        self._confirmed.clear()
        return f"Deadlock: all workers are blocked: {'; '.join(waits)}{more}. {remedy}"
