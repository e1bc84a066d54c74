"""The shard state machine, which orders commits, answers pulls and fences lost workers.

It takes events (messages and completed commits) and returns actions that the runtime performs in order. It is
deterministic, does no I/O and holds no parameter arrays.
"""

from __future__ import annotations

from collections.abc import Callable, Collection
from typing import Any

from ps.consistency import Consistency
from ps.errors import PeerError
from ps.keyspace import Keyspace
from ps.messages import (
    CheckpointCut,
    CommandAck,
    Committed,
    CommittedByAll,
    Gap,
    HoldReleased,
    InitDone,
    Join,
    Leave,
    LeaveDone,
    LrChange,
    OptimizerChange,
    PlaceSlices,
    Pull,
    Push,
    PushStatus,
    PushStatusRequest,
    Read,
    Rejected,
    Tick,
    TickAck,
    WorkerHeld,
    WorkerIdle,
    WorkerLost,
)
from ps.messages.codec_ids import OVERRIDE_IDS
from ps.messages.data_plane import PullStatusRequest
from ps.optim.base import Optimizer
from ps.optim.schedules import Schedule
from ps.server.core.actions import Action, PruneVersions, ReleaseFrames, RetainFrames, ShardSend, StoreInitialValues
from ps.server.core.checkpoint_cut import CheckpointTracker
from ps.server.core.context import ResultsByWorker, ShardContext
from ps.server.core.ledger import RESULTS_RETAINED, Ledger
from ps.server.core.log_records import Commit, LrChanged, PendingPushes, PushRefused, SlicesInitialized
from ps.server.core.membership import Membership
from ps.server.core.owned_slices import OwnedSlices
from ps.server.core.pull_gate import PullGate
from ps.server.core.pulls import PullQueue
from ps.server.core.resume_state import ResumeState
from ps.server.core.sync_commit import SyncCommitter
from ps.server.core.worker_state import OpenTick
from ps.types import CONTROLLER, Clock, PeerId

GATHERED, APPLIED, LATE = int(PushStatus.GATHERED), int(PushStatus.APPLIED), int(PushStatus.LATE)
UNANSWERED_REPORTS_MAX = 3  # rounds whose versions accumulate before a worker stands in for the controller
WEIGHT_MIN, WEIGHT_MAX = 2.0**-150, (2 - 2.0**-24) * 2.0**127  # the bounds at which float32 rounds to 0 and to infinity


class Shard:
    """The protocol state machine of one server.

    S: slices of this shard by local index. E: slices of one event. W: workers by rank.
    """

    def __init__(
        self,
        shard: int,
        workers: int,
        model: Consistency,
        optimizer: Optimizer,
        schedule: Schedule,
        keep_versions: bool = False,
        ledger: Ledger | None = None,
        stages: int = 1,
    ) -> None:
        """Create a shard.

        After a failover, pass the promoted follower's `ledger` and call `take_over`. `stages` is the number of pipeline
        stages.
        """
        self.shard = shard
        self.context = ShardContext(
            shard, Ledger(workers) if ledger is None else ledger, model, optimizer, schedule, stages
        )
        self.ledger: Ledger = self.context.ledger
        self.committer = self.context.committer
        # None for asynchronous models
        self.rounds = self.committer if isinstance(self.committer, SyncCommitter) else None
        self.members = self.context.members
        self.gate = PullGate(self.ledger, self.committer, model, self.members, keep_versions)
        self.slices = OwnedSlices(self.context)
        self.membership = Membership(self.context)
        self.pulls = PullQueue(self.context, self.slices, self.gate)
        self.checkpoint = CheckpointTracker(self.context)
        self._deferred_joins: list[Join] = []  # answered once all checkpointed slices are placed
        self._unanswered_reports = 0  # `Committed` messages since the last `CommittedByAll`
        self._worker_handlers: dict[type[Any], Callable[[Any], None]] = {
            Push: self._push,
            Pull: self._pull,
            Tick: self._tick,
            PushStatusRequest: self._resend_results,
            PullStatusRequest: self.pulls.report_status,
            Join: self._join,
            Leave: self._leave,
        }
        self._controller_handlers: dict[type[Any], Callable[[Any], None]] = {
            WorkerLost: self._on_worker_lost,
            PlaceSlices: self._place,
            CheckpointCut: self.checkpoint.begin,
            WorkerHeld: self.checkpoint.on_worker_held,
            HoldReleased: self.checkpoint.on_released,
            CommittedByAll: self._committed_by_all,
            LrChange: self._set_lr,
            OptimizerChange: self._set_optimizer,
            WorkerIdle: self._on_worker_idle,
        }

    @property
    def optimizer(self) -> Optimizer:
        """The optimizer in use: the configured one, unless the training script supplied its own."""
        return self.context.optimizer

    @property
    def keyspace(self) -> Keyspace:
        """All parameters of the job that have been announced to this shard."""
        return self.slices.keyspace

    def resume(self, state: ResumeState) -> None:
        """Restore worker clocks and learning rates from a checkpoint. Must be called before the first event.

        Slices are restored later, as the controller places them.
        """
        self.slices.resume_state = state
        for member, clock in zip(self.members, state.clock_W, strict=False):
            member.clock = clock
        for change in state.lr_changes:
            self.context.record(change)

    def take_over(self, pending: Collection[PendingPushes]) -> None:
        """Rebuild worker states from the ledger after a failover, and requeue the pushes that will not be resent.

        Must be called before the first event. A worker may be ahead of the ledger; its next tick corrects that.
        """
        ledger, committer = self.ledger, self.committer
        # includes workers lost before joining
        self.membership.ensure_rank(max((pushes.worker for pushes in pending), default=0))
        clocks = {pushes.worker: pushes.clock for pushes in pending}
        for worker, member in enumerate(self.members):
            if not self.membership.by_version:
                member.clock = min(committer.clock_S(worker), default=0)
            member.clock = max(member.clock, clocks.get(worker, 0))
            has_joined = bool(ledger.incarnation_W[worker])
            member.fenced = has_joined and not ledger.live_W[worker] and not ledger.done_W[worker]
            member.joined = ledger.joined_W[worker]
        for pushes in pending:
            committer.restore_pending(pushes)

    # ---- events -----------------------------------------------------------------------------------------------------

    def handle(self, message: Any, now: float, more: bool = False) -> list[Action]:
        """Process a message from a worker or the controller and return the resulting actions.

        An invalid worker message is answered with `Rejected`. Set `more` for messages that arrived together: pull
        replies and new commits are then deferred until `end_batch`.
        """
        context = self.context
        context.now = now
        if (handler := self._worker_handlers.get(type(message))) is not None:
            context.current_worker = message.worker
            try:
                if self.membership.admit(message):
                    handler(message)
            except PeerError as error:
                context.send(message.worker, Rejected(message.incarnation, str(error), fenced=False))
        elif (handler := self._controller_handlers.get(type(message))) is not None:
            handler(message)
        else:
            raise PeerError(f"shard {self.shard}: expected a message for servers, got {type(message).__name__}")
        return self._finish_event(more)

    def end_batch(self, now: float) -> list[Action]:
        """Answer the pulls and start the commits that were deferred while handling a batch of messages."""
        self.context.now = now
        return self._finish_event()

    def on_applied(self, commits: list[Commit], now: float) -> list[Action]:
        """Log commits that the runtime has applied, send their push results and return the follow-up actions."""
        context, committer = self.context, self.committer
        results: ResultsByWorker = {}
        context.now = now
        before = self._committed_clock if self.gate.keep_versions else 0
        for commit in commits:
            index, version = commit.slice, commit.version
            context.record(commit)
            for push in commit.contributions:
                result = index, push.seq, APPLIED, version
                if entries := results.get(push.worker):
                    entries.append(result)
                else:
                    results[push.worker] = [result]
            late = [(worker, index, seq) for worker, seq in commit.late]
            for refused in committer.on_applied(commit):
                context.record(refused)
                late.append((refused.worker, index, refused.seq))
            for worker, _, seq in late:
                results.setdefault(worker, []).append((index, seq, LATE, version))
            if late:
                context.actions.append(ReleaseFrames(late))
        context.send_push_results(results)
        if self.gate.keep_versions and self._committed_clock > before:
            self._report_committed()
        if self.rounds is None:
            for worker, entries in sorted(results.items()):
                self._on_push_results(worker, [entry[0] for entry in entries])
        if self.rounds is not None or not context.model.BY_CLOCKS:
            self._mark_dirty([commit.slice for commit in commits])
        return self._finish_event()

    def on_bad_payload(self, push: Push, reason: str, now: float, more: bool = False) -> list[Action]:
        """Reject a push whose payload is malformed or non-finite, and fence its worker."""
        self.context.now = now
        if self.membership.admit(push):
            self.members[push.worker].fenced = True
            self.context.send(
                push.worker,
                Rejected(push.incarnation, f"Worker {push.worker} was fenced for an invalid push: {reason}", True),
            )
        return self._finish_event(more)

    @property
    def _committed_clock(self) -> int:
        """The clock below which this shard no longer needs retained versions."""
        assert self.rounds is not None
        return self.rounds.committed

    def _report_committed(self) -> None:
        """Report a committed round, so that versions can be freed once all shards have committed it.

        If the controller does not answer, the first live worker collects the reports instead.
        """
        report = Committed(self.shard, self._committed_clock)
        self.context.actions.append(ShardSend(CONTROLLER, report))
        self._unanswered_reports += 1
        if self._unanswered_reports > UNANSWERED_REPORTS_MAX and any(self.ledger.live_W):
            self.context.send(self.ledger.first_live, report)

    # ---- initialization, reads and membership ----

    def on_init(self, worker: int, slice_E: list[int], now: float, more: bool = False) -> list[Action]:
        """Accept initial values for slices. Slices that are already initialized keep their values."""
        self.context.now = now
        try:
            index_E = self.slices.local_indices(slice_E)
        except PeerError as error:
            self.context.send(worker, Rejected(0, str(error), fenced=False))
            return self._finish_event(more)
        positions = [position for position, index in enumerate(index_E) if not self.ledger.ready_S[index]]
        if positions:
            new = [index_E[position] for position in positions]
            self.context.actions.append(StoreInitialValues(positions, new))
            self.context.record(SlicesInitialized(new))
        self.context.send(worker, InitDone(slice_E))
        self._mark_dirty(index_E)
        return self._finish_event(more)

    def read(self, to: PeerId, read: Read, now: float, more: bool = False) -> list[Action]:
        """Answer a read-only client without gating. It gets no reply, and retries, while any slice is uninitialized."""
        self.context.now = now
        self.pulls.read(to, read)
        return self._finish_event(more)

    def _join(self, join: Join) -> None:
        if self.slices.is_restoring:
            self._deferred_joins.append(join)
            return
        self.membership.join(join)
        self._mark_dirty()

    def _pull(self, pull: Pull) -> None:
        self.checkpoint.on_pull(pull.worker, pull.clock)
        self.pulls.park(pull)

    def _leave(self, leave: Leave) -> None:
        self.membership.leave(leave)
        self._mark_dirty()

    # ---- controller messages ----

    def _on_worker_lost(self, lost: WorkerLost) -> None:
        self.context.current_worker = lost.worker
        self.membership.on_lost(lost)
        self._mark_dirty()

    def _place(self, place: PlaceSlices) -> None:
        self.slices.place(place)
        if self._deferred_joins and not self.slices.is_restoring:
            joins, self._deferred_joins = self._deferred_joins, []
            for join in joins:
                self._join(join)

    def _committed_by_all(self, message: CommittedByAll) -> None:
        self._unanswered_reports = 0
        if self.rounds is not None:
            oldest = self.gate.oldest_retained_clock = max(self.gate.oldest_retained_clock, message.clock)
            self.context.actions.append(PruneVersions(self.rounds.version_E(self.slices.all_S, oldest)))

    def _set_lr(self, change: LrChange) -> None:
        self.context.record(LrChanged(change.lr, change.at_clock))
        self.context.actions.append(ShardSend(CONTROLLER, CommandAck(self.shard, change.order)))

    def _set_optimizer(self, change: OptimizerChange) -> None:
        previous_lr = self.optimizer.lr
        self.slices.adopt_optimizer(change.optimizer)
        if (ratio := self.optimizer.lr / previous_lr) != 1:  # otherwise an earlier `set_lr` would hide the change
            for saved in self.ledger.rates.copy():
                self.context.record(LrChanged(saved.lr * ratio, saved.at_clock))
        self.context.actions.append(ShardSend(CONTROLLER, CommandAck(self.shard, change.order)))

    def _on_worker_idle(self, notice: WorkerIdle) -> None:
        self.membership.ensure_rank(notice.worker)
        self.committer.set_blocked(notice.worker, notice.is_idle)
        self.context.actions.append(ShardSend(CONTROLLER, CommandAck(self.shard, notice.order)))
        self._mark_dirty()

    # ---- pushes and ticks -------------------------------------------------------------------------------------------

    def _push(self, push: Push) -> None:
        worker, ledger, committer, context = push.worker, self.ledger, self.committer, self.context
        if not ledger.live_W[worker]:
            self._repeat_leave_ack(push)
            return
        index_E = self.slices.local_indices(push.slice_E)
        if push.codec_K or not WEIGHT_MIN < push.weight < WEIGHT_MAX:
            self._check_weight(push)
        if ledger.uninitialized and False in [ledger.ready_S[index] for index in index_E]:
            raise PeerError(f"Worker {worker} pushed to an uninitialized slice. Pull it first.")
        if self.rounds is None and any(map(int.__gt__, push.base_E, [ledger.version_S[index] for index in index_E])):
            raise PeerError(f"Worker {worker} pushed a gradient for a version that does not exist yet. Pull first.")
        admitted_S, weight, clock = committer.admitted_WS[worker], push.weight, push.clock
        retain = RetainFrames(worker, [], [], [])
        gaps: list[tuple[int, int]] = []
        results: list[tuple[int, int, int, int]] = []
        for position, (index, seq, base) in enumerate(zip(index_E, push.seq_E, push.base_E, strict=True)):
            last = admitted_S[index]
            if seq == last + 1:
                code = committer.admit(worker, index, seq, base, weight, clock)
                if code == LATE:
                    context.record(PushRefused(worker, index, seq, ledger.version_S[index]))
                else:
                    retain.position_E.append(position)
                    retain.slice_E.append(index)
                    retain.seq_E.append(seq)
                if code is not None:
                    results.append((index, seq, int(code), ledger.version_S[index]))
            elif seq > last:
                gaps.append((index, last))
            else:
                results += self._stored_result(worker, index, seq)
        if retain.position_E:
            context.actions.append(retain)
        if results:
            context.send_push_results({worker: results})
        if gaps:
            self._send_gaps(worker, gaps)
        if self.rounds is not None:  # asynchronous pushes get their results when they are committed
            self._on_push_results(worker, index_E)

    def _check_weight(self, push: Push) -> None:
        """Raise PeerError unless overrides have weight 0 and gradients have a positive, finite float32 weight."""
        kinds = {codec in OVERRIDE_IDS for codec in push.codec_K} or {False}
        if kinds != {push.weight == 0} or (push.weight and not WEIGHT_MIN < push.weight < WEIGHT_MAX):
            raise PeerError(f"worker {push.worker}: push weight: expected > 0 and finite in float32, got {push.weight}")

    def _repeat_leave_ack(self, message: Push | Tick) -> None:
        """Acknowledge a worker's departure again when another of its messages arrives.

        The message is either a late duplicate, whose unfinished work stays dropped, or a retry because the first
        acknowledgment was lost with the previous primary.
        """
        if self.ledger.done_W[message.worker]:
            self.context.send(message.worker, LeaveDone(message.incarnation))

    def _resend_results(self, request: PushStatusRequest) -> None:
        worker, gaps, results = request.worker, list[tuple[int, int]](), list[tuple[int, int, int, int]]()
        for index, seq in zip(self.slices.local_indices(request.slice_E), request.seq_E, strict=True):
            last = self.committer.admitted_WS[worker][index]
            if seq > last:
                gaps.append((index, last))
            else:
                results += self._stored_result(worker, index, seq)
        if results:
            self.context.send_push_results({worker: results})
        if gaps:
            self._send_gaps(worker, gaps)

    def _send_gaps(self, worker: int, gaps: list[tuple[int, int]]) -> None:
        ids, last_E = [self.ledger.ids_S[index] for index, _ in gaps], [last for _, last in gaps]
        self.context.send(worker, Gap(self.ledger.incarnation_W[worker], ids, last_E))

    def _stored_result(self, worker: int, index: int, seq: int) -> list[tuple[int, int, int, int]]:
        """Return the result of a duplicate push, or an empty list while the push is waiting to be applied."""
        last = self.ledger.last_seq_WS[worker][index]
        if seq <= last - RESULTS_RETAINED:
            return []  # a very late duplicate; the worker received its result long ago
        if seq <= last:
            code, version = self.ledger.push_result(worker, index, seq)
            return [(index, seq, int(code), version)]
        return [] if self.rounds is None else [(index, seq, GATHERED, self.ledger.version_S[index])]

    def _tick(self, tick: Tick) -> None:
        """Handle a tick. It is acknowledged once its clock is closed on every slice, or now if it is a duplicate."""
        worker, member = tick.worker, self.members[tick.worker]
        if tick.cursors:
            member.record_cursors(tick)
        if not self.ledger.live_W[worker] and self.ledger.done_W[worker]:
            self._repeat_leave_ack(tick)
        elif tick.clock >= member.clock:
            index_E, seq_E, base_E = self.slices.local_indices(tick.slice_E), tick.seq_E, tick.base_E
            if index_E != self.slices.all_S:
                index_E, seq_E, base_E = self._expand_tick(index_E, seq_E, base_E)
            pending, base_of = dict(zip(index_E, seq_E, strict=True)), dict(zip(index_E, base_E, strict=True))
            member.ticks.append(OpenTick(tick.clock, pending, base_of))
            member.clock = tick.clock + 1
            self._close_ticks(worker, index_E)
            self.pulls.mark_dirty(worker)
        elif not member.ticks:  # otherwise the acknowledgment of the open tick covers this one
            self.context.send(worker, TickAck(tick.incarnation, tick.clock, tick.clock == member.late_clock))

    def _expand_tick(
        self, index_E: list[int], seq_E: list[int], base_E: list[int]
    ) -> tuple[list[int], list[int], list[int]]:
        """Extend a tick's per-slice fields to all slices, treating the omitted ones as not pushed."""
        seq_S = [0] * len(self.slices.all_S)
        base_S = seq_S.copy() if self.rounds is None else self.rounds.open_S.copy()
        for index, seq, base in zip(index_E, seq_E, base_E, strict=True):
            seq_S[index], base_S[index] = seq, base
        return self.slices.all_S, seq_S, base_S

    def _on_push_results(self, worker: int, slices: list[int]) -> None:
        """Recheck a worker's open ticks and parked pulls after its pushes on these slices received results."""
        self._close_ticks(worker, slices)
        self.pulls.mark_dirty(worker, slices)

    def _close_ticks(self, worker: int, slices: list[int]) -> None:
        """Close the worker's open clocks on each of these slices where all the clock's pushes have a result."""
        member, context, ledger = self.members[worker], self.context, self.ledger
        if not member.ticks:
            return
        prefix_S = self.committer.prefix_S(worker)
        for tick in member.ticks:
            pending = tick.pending
            if closed := {index for index in slices if index in pending and prefix_S[index] >= pending[index]}:
                index_E = sorted(closed)
                for index in index_E:
                    del pending[index]
                base_E = [tick.base_versions[index] for index in index_E]
                record, late = self.committer.close_clock(worker, index_E, tick.clock + 1, base_E)
                tick.late |= late
                if record is not None:
                    context.record(record)
                self.checkpoint.mark_dirty(index_E)
                if self.rounds is None and (ledger.min_clock_changed or not context.model.BY_CLOCKS):
                    ledger.min_clock_changed = False  # in synchronous models, only a commit unblocks other workers
                    self.pulls.mark_all_dirty(index_E)
        for tick in [tick for tick in member.ticks if not tick.pending]:
            member.ticks.remove(tick)
            if tick.late:
                member.late_clock = max(member.late_clock, tick.clock)
            context.send(worker, TickAck(ledger.incarnation_W[worker], Clock(tick.clock), tick.late))

    def _mark_dirty(self, slices: list[int] | None = None) -> None:
        """Schedule a recheck of all parked pulls and the pending checkpoint on these slices (None means all)."""
        self.pulls.mark_all_dirty(slices)
        self.checkpoint.mark_dirty(slices)

    def _finish_event(self, more: bool = False) -> list[Action]:
        """Answer the unblocked pulls, start the ready commits and return the event's actions.

        The order matters: a commit may complete immediately and overwrite a version that a reply needs.
        """
        if self.checkpoint.cut is not None or self.checkpoint.held:
            self.checkpoint.poll()
        if not more:
            if self.pulls.parked:
                self.pulls.answer_ready()
            self.context.start_commits()
        return self.context.take_actions()
