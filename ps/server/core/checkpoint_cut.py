"""Choosing when to capture each slice for a checkpoint: once every worker has finished the target clock on it."""

from __future__ import annotations

from collections.abc import Collection
from itertools import compress

from ps.messages import CheckpointCut, CutMissed
from ps.server.core.actions import CaptureSlices, ShardSend
from ps.server.core.context import ShardContext
from ps.types import CONTROLLER


class CheckpointTracker:
    """The tracker of which slices have reached the most recently requested checkpoint."""

    def __init__(self, context: ShardContext) -> None:
        self._context = context
        self.cut: CheckpointCut | None = None  # the checkpoint in progress
        self._pending: set[int] = set()  # slices not captured yet
        self._dirty: set[int] = set()  # pending slices that changed since the last poll
        self._slice_count = 0  # when the checkpoint began

    def begin(self, cut: CheckpointCut) -> None:
        """Start tracking a checkpoint, abandoning any that is in progress."""
        self.cut, self._slice_count = cut, len(self._context.ledger.ids_S)
        self._pending = set(range(self._slice_count))
        self._dirty = self._pending.copy()

    def mark_dirty(self, slices: Collection[int] | None) -> None:
        """Note that a clock or version changed on these slices (None means all)."""
        if self.cut is not None:
            self._dirty.update(self._pending if slices is None else self._pending.intersection(slices))

    def poll(self) -> None:
        """Capture the slices that have reached the checkpoint, or tell the controller that it was missed.

        Must be called before the next commit starts: a slice that moves past the checkpoint can no longer be captured.
        """
        assert self.cut is not None
        ledger, index_E = self._context.ledger, sorted(self._dirty)
        self._dirty.clear()
        ready_E, overshot = self._context.committer.checkpoint_ready_E(index_E, self.cut.clock_W.tolist())
        if ledger.uninitialized or len(ledger.ids_S) != self._slice_count or overshot:
            self._context.actions.append(ShardSend(CONTROLLER, CutMissed(self._context.shard, self.cut.cut)))
            self.cut = None
            return
        ready = list(compress(index_E, ready_E))
        self._pending.difference_update(ready)
        if ready or not self._pending:
            self._context.actions.append(CaptureSlices(self.cut.cut, self.cut.number, ready, not self._pending))
        if not self._pending:
            self.cut = None
