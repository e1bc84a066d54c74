"""Synchronization overlapped with local steps: pull when a round ends, and merge the result a few clocks later."""

from __future__ import annotations

from ps.types import Array
from ps.worker.io.event_loop import EventLoop
from ps.worker.ops.pull import PullFuture


class OverlappedSync:
    """A background pull, at most one at a time, that is merged at a fixed clock regardless of when it arrives."""

    def __init__(self, worker: EventLoop) -> None:
        self._worker = worker
        self._pull: PullFuture | None = None
        self._due = 0  # clock at which the values are merged
        self._arrived: dict[int, Array] = {}  # by slice

    def begin(self, timeout_s: float) -> None:
        """Start pulling the slices whose round has just ended."""
        session = self._worker.session
        if ids := session.slices_with_ended_round:
            self._arrived = {}
            entry = self._worker.start_pull(ids, {}, self._arrived)
            self._pull = PullFuture(self._worker, entry, {}, timeout_s)
            self._due = session.clock + session.cadence.overlap

    def merge_if_due(self, timeout_s: float) -> None:
        """Wait for the pull and merge it into the cache if it is due in this clock. Raise DeadlineError on timeout."""
        if self._pull is not None and self._worker.session.clock + 1 >= self._due:
            self._pull.result(timeout_s)
            self._pull = None
            for slice_id, values_N in self._arrived.items():
                self._worker.arrays.store(slice_id, values_N)
            self._arrived = {}

    def cancel(self) -> None:
        """Cancel the pending pull, if any."""
        if self._pull is not None:
            self._pull.end()
            self._pull = None
