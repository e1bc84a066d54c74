"""Choosing when to capture each slice for a checkpoint: when it holds exactly the updates up to the workers' clocks."""

from __future__ import annotations

from collections.abc import Collection
from itertools import compress

from ps.messages import CheckpointCut, CutMissed, CutTaken, HoldReleased, WorkerHeld
from ps.messages.final_checkpoint import FinalCutTaken
from ps.server.core.actions import CaptureSlices, ShardSend
from ps.server.core.context import ShardContext
from ps.server.core.sync_commit import SyncCommitter
from ps.types import CONTROLLER


class CheckpointTracker:
    """The tracker of which slices have reached the most recently requested checkpoint."""

    def __init__(self, context: ShardContext) -> None:
        self._context, committer = context, context.committer
        self._is_lockstep = isinstance(committer, SyncCommitter) and committer.by_clock
        self._quorum = committer if isinstance(committer, SyncCommitter) and not committer.by_clock else None
        self.cut: CheckpointCut | None = None  # the checkpoint in progress
        self.held: dict[int, int] = {}  # under quorum: worker -> clock at which it waits for the checkpoint
        self._pending: set[int] = set()  # slices not captured yet
        self._dirty: set[int] = set()  # pending slices that changed since the last poll
        self._slice_count = 0  # when the checkpoint began

    def begin(self, cut: CheckpointCut) -> None:
        """Start tracking a checkpoint, abandoning any that is in progress."""
        self.cut, self._slice_count = cut, len(self._context.ledger.ids_S)
        self._pending = set(range(self._slice_count))
        self._dirty = self._pending.copy()

    def on_worker_held(self, notice: WorkerHeld) -> None:
        """Stop waiting for a worker in quorum rounds once its last tick before the hold has arrived."""
        self.held[notice.worker] = notice.clock

    def on_released(self, notice: HoldReleased) -> None:
        """Forget an attempt that is over, so that quorum rounds wait for all workers again."""
        self._end()

    def on_pull(self, worker: int, clock: int) -> None:
        """Wait for a held worker again once it pulls. The release is lost if the controller's connection is down."""
        if worker in self.held and clock >= self.held[worker]:
            del self.held[worker]

    def mark_dirty(self, slices: Collection[int] | None) -> None:
        """Note that a clock or version changed on these slices (None means all)."""
        if self.cut is not None:
            self._dirty.update(self._pending if slices is None else self._pending.intersection(slices))

    def poll(self) -> None:
        """Capture the slices that have reached the checkpoint, or tell the controller that it was missed.

        Must be called before the next commit starts: a slice that moves past the checkpoint can no longer be captured.
        """
        if self._quorum is not None:
            # A worker that passes its clock has given up the hold, even if the release never arrives.
            self.held = {worker: clock for worker, clock in self.held.items() if self._clock(worker) <= clock}
            self._quorum.held = {worker for worker, clock in self.held.items() if self._is_at(worker, clock)}
        if self.cut is None:
            return
        if not len(self.cut.clock_W):
            self._capture_if_idle(self.cut)
            return
        context, cut, index_E = self._context, self.cut, sorted(self._dirty)
        self._dirty.clear()
        ready_E, overshot = self._ready_E(index_E, cut.clock_W.tolist())
        if context.ledger.uninitialized or len(context.ledger.ids_S) != self._slice_count or overshot:
            context.actions.append(ShardSend(CONTROLLER, CutMissed(context.shard, cut.cut)))
            self._end()
            return
        ready = list(compress(index_E, ready_E))
        self._pending.difference_update(ready)
        if ready or not self._pending:
            ticks_W = () if self._quorum is None else tuple(member.clock for member in context.members)
            context.actions.append(CaptureSlices(cut.cut, cut.number, ready, not self._pending, ticks_W))
        if not self._pending:
            if not self._is_lockstep:
                context.actions.append(ShardSend(CONTROLLER, CutTaken(context.shard, cut.cut)))
            self._end()

    def _capture_if_idle(self, cut: CheckpointCut) -> None:
        """Capture all slices as they are, once no commit is running or due. The workers have gone."""
        context, committer, slices = self._context, self._context.committer, list(range(self._slice_count))
        clock_W, committed = [member.clock for member in context.members], 0
        if any(map(committer.uncommitted_pushes, range(len(clock_W)))) and not isinstance(committer, SyncCommitter):
            return
        if isinstance(committer, SyncCommitter):
            if committer.in_flight or self._has_complete_round(committer):
                return
            committed = committer.committed if self._is_lockstep else 0
        ready_S, overshot = committer.checkpoint_ready_E(slices, [committed] if self._is_lockstep else clock_W)
        report = FinalCutTaken(context.shard, cut.cut, committed, clock_W, all(ready_S) and not overshot)
        ticks_W = () if self._quorum is None else tuple(clock_W)
        context.actions += [ShardSend(CONTROLLER, report), CaptureSlices(cut.cut, cut.number, slices, True, ticks_W)]
        self._end()

    def _has_complete_round(self, committer: SyncCommitter) -> bool:
        ledger, quorum = self._context.ledger, committer.gather.quorum
        rows = [
            done_S
            for done_S, is_live in zip(committer.done_WS, ledger.live_W, strict=True)
            if is_live or not ledger.live
        ]
        return any(
            sum(done_S[index] > open_ for done_S in rows) >= quorum for index, open_ in enumerate(committer.open_S)
        )

    def _ready_E(self, index_E: list[int], clock_W: list[int]) -> tuple[list[bool], bool]:
        """Return which slices are exactly at the cut, and whether it can no longer be reached."""
        if self._quorum is not None:  # rounds are independent of clocks, so the workers' ticks define the cut
            clocks = {worker: clock for worker, clock in enumerate(clock_W) if clock}
            if late := [worker for worker, clock in clocks.items() if not self._is_at(worker, clock)]:
                self._dirty.update(index_E)
                live_W = self._context.ledger.live_W
                return [], any(self._clock(w) > clocks[w] or w >= len(live_W) or not live_W[w] for w in late)
            self._quorum.held = set(range(len(self._context.members)))  # commit what the open rounds have gathered
        return self._context.committer.checkpoint_ready_E(index_E, clock_W)

    def _clock(self, worker: int) -> int:
        members = self._context.members
        return members[worker].clock if worker < len(members) else 0

    def _is_at(self, worker: int, clock: int) -> bool:
        """Return whether the worker has finished exactly `clock` clocks, and all their pushes have arrived."""
        return self._clock(worker) == clock and not self._context.members[worker].ticks

    def _end(self) -> None:
        self.cut, self.held = None, {}
        if self._quorum is not None:
            self._quorum.held = set()
