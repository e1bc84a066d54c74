"""The controller state machine: it decides membership, slice placement and the end of the job, without I/O.

The controller is not on the push and pull path, so training continues while it is down. It assumes reliable, ordered
control connections (in-process queues or gRPC).
"""

from __future__ import annotations

import math
from collections.abc import Callable
from sys import maxsize
from typing import Any, Literal

import numpy as np

from ps.consistency import Consistency
from ps.consistency.bsp import BulkSynchronous
from ps.controller.core.actions import ControlSend
from ps.controller.core.checkpoint import CheckpointCoordinator
from ps.controller.core.context import ControllerContext
from ps.controller.core.data_leases import LeaseManager
from ps.controller.core.data_progress import DataProgress
from ps.controller.core.deadlock import DeadlockDetector
from ps.controller.core.lbfgs.coordinator import LbfgsCoordinator
from ps.controller.core.members import Members, WorkerRecord
from ps.controller.core.peer_discovery import PipelineGroups
from ps.controller.core.registration import CodecChooser, ParameterRegistry
from ps.controller.core.replica_roles import ReplicaRoles
from ps.controller.core.state_relay import StateRelay
from ps.intervals import Spans
from ps.messages import (
    AssignFollower,
    Barrier,
    BarrierOpen,
    Blocked,
    BlockedOnReceive,
    CheckpointFileWritten,
    CommandAck,
    Committed,
    CommittedByAll,
    CutMissed,
    CutTaken,
    Done,
    DotProducts,
    Enroll,
    EnrollReply,
    EpochDone,
    EpochEnd,
    ExamplesSkipped,
    FollowerStatus,
    Holding,
    LeaseDeferred,
    LeaseRequest,
    LogMetrics,
    LrChange,
    LrSet,
    PeerStatusRequest,
    PrimaryChanged,
    ProgressReport,
    Register,
    RegistrationPoll,
    RegistrationReady,
    Rejected,
    SetLr,
    SlicesPlaced,
    StateCaptured,
    Stop,
    Waiting,
    WorkerLost,
    WorkRequest,
    WorkResult,
)
from ps.messages.data_progress import (
    STEP_CLOCKS_MAX,
    AssignmentPoll,
    DataRevoked,
    DataSkipped,
    DataTrained,
    EpochQuery,
    LastCursors,
    OpenDataset,
    StepPeriod,
)
from ps.messages.state_transfer import ChiefChanged, StateAvailable, StateRequest, StateUpload
from ps.types import JOIN_AHEAD_MAX, Clock, PeerId, WorkerId, server_peer, worker_peer

FINALIZE_POLL_S = 0.05  # polling interval while a finished job waits for its final checkpoint
SUSPEND_THRESHOLD_S = 1.0  # a timer that fires this late indicates that the controller was suspended


class Controller:
    """The coordinator of a job's membership, parameter registration, barriers, data epochs and shutdown.

    Each event method takes the current time and returns the messages for the runtime to send.

    Args:
        workers: Initial number of workers.
        config: The run configuration as JSON, sent to each worker that enrolls.
        on_worker_loss: Whether to wait for a lost worker's replacement or continue without it.
        epoch_share: Fraction of the live workers that must finish a data epoch for it to end.
        lease_s: Seconds without progress after which a worker is lost.
        restart_s: Seconds to wait for a lost worker's replacement.
        reports_idle: Tell shards which workers are blocked, as quorum commits require.
        choose_codecs: Resolves `compression=auto` for newly registered parameters.
        check_optimizer: Raises ConfigError if the optimizer requested by a script is not allowed.
        workers_max: Maximum size of an elastic job, whose minimum is then `workers`. 0 means no limits.
        stages: Number of pipeline stages.
        all_to_all: Every worker connects to all others, to broadcast factored gradients.
        model: The consistency model, which determines how data is split anew when workers come or go.
    """

    def __init__(
        self,
        workers: int,
        shards: int,
        config: str,
        on_worker_loss: Literal["wait", "drop"] = "drop",
        epoch_share: float = 1.0,
        lease_s: float = float("inf"),
        restart_s: float = 60.0,
        reports_idle: bool = False,
        choose_codecs: CodecChooser | None = None,
        check_optimizer: Callable[[str], object] = str,
        workers_max: int = 0,
        stages: int = 1,
        all_to_all: bool = False,
        model: Consistency = BulkSynchronous(),
    ) -> None:
        self.size, self.config = workers, config
        self.on_worker_loss, self.epoch_share = on_worker_loss, epoch_share
        self.workers_max = workers_max or maxsize
        min_workers = workers if workers_max else 0
        self.members = Members(workers, lease_s, restart_s, on_worker_loss == "wait", min_workers)
        self.pipelines = PipelineGroups(self.members, stages, all_to_all)
        self.context = ControllerContext(self.members, shards, reports_idle)
        self.readers = self.context.readers
        self.registry = ParameterRegistry(self.context, stages, choose_codecs, check_optimizer)
        self.committed: dict[int, int] = {}  # shard -> clock
        self.committed_by_all = 0
        self.leases = LeaseManager()
        self.data = DataProgress(self.context, self.leases, model, stages, self._on_cursor_known, self._on_resplit)
        self.state_relay = StateRelay(self.context, stages)
        self.chief = 0  # the rank that saves results; it moves only when that worker is dropped
        self.lbfgs = LbfgsCoordinator(self.context)
        self.idle: set[int] = set()  # ranks that push nothing until they get a data lease
        self.deadlocks = DeadlockDetector()
        self.barrier_opened = 0
        self._awaited = 0  # the rank last found missing at the next barrier
        self.epoch_ended = -1
        self.skipped: dict[int, int] = {}  # data epoch -> number of skipped examples
        self.first_clock_at: float | None = None  # when the first worker completed a clock
        self.checkpoints: CheckpointCoordinator | None = None
        self.primary_addresses: dict[int, str] = {}  # shard -> address of its current primary, after a failover
        self.replicas = ReplicaRoles()

    # Events

    def handle(self, sender: PeerId, message: Any, now: float) -> list[ControlSend]:
        """Process one message from a worker, reader or server."""
        self.context.now = now
        rank = getattr(message, "worker", None) if hasattr(message, "incarnation") else None
        if rank is None:
            self._handle_peer_message(sender, message)
        elif rank in self.members and message.incarnation == self.members[rank].incarnation:
            self.members[rank].last_seen = now
            if self.members[rank].is_reserved:
                self.members.set_state(rank, "running")  # it was slow, not dead
                self.data.on_revived(rank)
                self._restart_checkpoint()
            if not (self.members[rank].state == "lost" and isinstance(message, Done)):  # ignore a dropped worker
                self._handle_worker_message(self.members[rank], message)
        else:
            reason = f"worker {rank}: This process (incarnation {message.incarnation}) was replaced by a restart."
            self.post(sender, Rejected(message.incarnation, reason, fenced=True))
        return self.context.take_outgoing()

    def on_timer(self, now: float) -> list[ControlSend]:
        """Start due checkpoints, expire worker leases, and fail the job if a lost worker was not replaced in time."""
        self.context.now, lease_s, restart_s = now, self.members.lease_s, self.members.restart_s
        if self.checkpoints is not None and self.stopped is None:
            self.checkpoints.on_timer(now)
            self._stop_if_done()
        # this host was suspended, and perhaps the workers too
        if now - self.members.next_deadline() > SUSPEND_THRESHOLD_S:
            self.members.reset_deadlines(now)
        for rank, member in self.members.items():
            if member.state == "running" and now - member.last_seen > lease_s:
                self._mark_lost(rank, f"no progress for {now - member.last_seen:.1f} s, last at clock {member.clock}")
            elif member.is_reserved and now - member.last_seen > restart_s:
                reason = f"worker {rank} was lost at clock {member.clock} and was not replaced within {restart_s:g} s"
                self.context.stop(reason, True, worker_peer(rank))
        return self.context.take_outgoing()

    def next_timer(self) -> float:
        """Return the time at which `on_timer` should next be called."""
        failed = self.stopped is not None and self.stopped.failed  # a graceful stop still needs worker leases
        if failed:
            return float("inf")
        if self.checkpoints is None or self.stopped is not None:
            return self.members.next_deadline()
        # Checkpoints are finalized in the background, so a finished job polls for completion.
        poll_at = self.context.now + FINALIZE_POLL_S if self._all_workers_done else float("inf")
        return min(self.members.next_deadline(), self.checkpoints.next_timer(), poll_at)

    def worker_lost(self, rank: int, reason: str, now: float) -> list[ControlSend]:
        """Handle a worker whose process, thread or connection ended unexpectedly."""
        self.context.now = now
        self._mark_lost(rank, reason)
        return self.context.take_outgoing()

    def add_follower(self, shard: int, now: float) -> tuple[int, list[ControlSend]]:
        """Add a follower to a shard. Return its replica id and the messages to send."""
        self.context.now = now
        replica_id = self.replicas.add_follower(shard)
        self.post(server_peer(shard), AssignFollower(shard, replica_id))
        return replica_id, self.context.take_outgoing()

    def follower_lost(self, shard: int, now: float) -> list[ControlSend]:
        """Make a shard's follower ineligible for promotion, then tell the primary to stop waiting for it."""
        self.context.now = now
        self.replicas.remove_follower(shard)
        self.post(server_peer(shard), AssignFollower(shard, 0))
        return self.context.take_outgoing()

    def promote_follower(self, shard: int, now: float, address: str = "") -> tuple[list[Any], list[ControlSend]]:
        """Promote a shard's follower to primary.

        Returns:
            The control messages that its ledger lacks, which it must process before any request, and the failover
            notifications for the other peers.
        """
        self.context.now = now
        replica_id = self.replicas.promote(shard)
        catch_up: list[Any] = [registration.placement for registration in self.registry.registrations]
        for rank, member in sorted(self.members.items()):
            is_lost, awaits_cursor = member.state == "lost", self.data.awaits_cursor(rank)
            if is_lost or awaits_cursor:  # a rank that is not lost has been restarted meanwhile
                wait = member.is_reserved or not is_lost
                catch_up.append(WorkerLost(WorkerId(rank), member.incarnation, wait, awaits_cursor))
        catch_up += self.context.commands_to_resend(shard)
        if self.committed_by_all:
            catch_up.append(CommittedByAll(self.committed_by_all))
        for peer in [*map(worker_peer, sorted(self.members)), *self.readers]:
            self.post(peer, PrimaryChanged(shard, replica_id, address))
        self.primary_addresses[shard] = address
        self._restart_checkpoint()
        return catch_up, self.context.take_outgoing()

    def server_lost(self, shard: int, reason: str, now: float) -> list[ControlSend]:
        """Fail the job, because a server was lost with the only copy of its slices."""
        self.context.now = now
        ids = self.registry.map.slices_on(shard)
        names = ", ".join(self.registry.keyspace.describe(int(i)) for i in ids[:3])
        more = f" and {len(ids) - 3} more" if len(ids) > 3 else ""
        consequence = f"with the only copy of {names}{more}" if names else "before it held any parameters"
        self.context.stop(
            f"server {shard} was lost ({reason}) {consequence}; restart the job", True, server_peer(shard)
        )
        return self.context.take_outgoing()

    def request_checkpoint(self, now: float) -> list[ControlSend]:
        """Request a final checkpoint, if checkpointing is enabled, because the job is about to end."""
        self.context.now = now
        self.lbfgs.stop_early()  # an L-BFGS call is a single clock that may take hours
        if self.checkpoints is not None:
            self.checkpoints.request_final(now)
        return self.context.take_outgoing()

    @property
    def stopped(self) -> Stop | None:
        """The reason that the job was stopped, or None while it runs."""
        return self.context.stopped

    @property
    def live(self) -> list[int]:
        """The ranks that other workers may have to wait for, in ascending order."""
        return self.members.live

    # Message handlers

    def _handle_peer_message(self, sender: PeerId, message: Any) -> None:
        match message:
            case Enroll():
                self._enroll(sender, message)
            case SlicesPlaced(shard, epoch):
                self.registry.on_placed(shard, epoch)
            case CheckpointFileWritten():
                if self.checkpoints is not None:  # None during write-ahead log replay
                    self.checkpoints.on_file_written(message, self.context.now)
                    self._stop_if_done()
            case CutMissed(_, cut):
                if self.checkpoints is not None:
                    self.checkpoints.on_cut_missed(cut, self.context.now)
            case CutTaken(shard, cut):
                if self.checkpoints is not None:
                    self.checkpoints.on_cut_taken(shard, cut)
            case Committed(shard, clock):
                self._on_committed(shard, clock)
            case LastCursors():
                self.data.on_last_cursors(message)
            case StateRequest():
                self.state_relay.checkpoint = self._newest_checkpoint
                self.state_relay.on_request(sender, message)
            case DotProducts():
                self.lbfgs.on_shard_result(message)
            case FollowerStatus(shard, replica_id, in_sync=True):
                self.replicas.mark_synced(shard, replica_id)
            case FollowerStatus(shard, replica_id):
                if self.replicas.followers.get(shard) == replica_id:
                    self.context.outgoing += self.follower_lost(shard, self.context.now)
            case CommandAck(shard, command_id):
                self.context.on_confirmed(shard, command_id)
                self.registry.on_command_confirmed()
            case Rejected():
                pass  # replying to a rejection could start an endless exchange
            case Stop(reason, failed):
                self.context.stop(reason, failed)
            case _:
                self.post(
                    sender, Rejected(0, f"controller: Unexpected message type {type(message).__name__}.", fenced=False)
                )

    def _handle_worker_message(self, member: WorkerRecord, message: Any) -> None:
        match message:
            case Register():
                known = len(self.registry.registrations)
                self.registry.register(message)
                if len(self.registry.registrations) > known:
                    self._restart_checkpoint()
            case RegistrationReady(rank, _, number):
                self.registry.on_initialized(number, int(rank))
            case RegistrationPoll(rank, _, number):
                self.registry.on_wait_query(number, int(rank))
            case ProgressReport(_, _, clock):
                member.clock = clock
                if clock and self.first_clock_at is None:
                    self.first_clock_at = self.context.now
                    if self.checkpoints is not None:
                        self.checkpoints.start_interval(self.context.now)
                if self.checkpoints is not None:
                    self.checkpoints.on_clock(self.context.now)
            case StateCaptured(rank, _, cut, clock) if self.checkpoints is not None:
                self.checkpoints.on_state_saved(int(rank), cut, int(clock), self.context.now)
            case Holding() if self.checkpoints is not None:
                self.checkpoints.on_holding(message, self.context.now)
            case LogMetrics():
                member.logged.update(zip(message.names, message.values, strict=False))
                member.logged_clock = message.clock
            case Barrier(rank, _, number, has_ticked):
                is_repeat, member.barrier = number == member.barrier, number
                if not has_ticked and member.incarnation == 1:
                    member.startup_barriers = number - member.first_barrier
                if number <= self.barrier_opened:  # a new or restarted worker reached a past barrier
                    self.post(worker_peer(rank), BarrierOpen(number))
                elif is_repeat:
                    self.post(worker_peer(rank), self._barrier_wait_notice(number))
                else:
                    self.context.set_idle([rank], True)
                    self._on_worker_waiting(int(rank))
                self._open_barriers()
            case EpochDone(rank, _, epoch):
                self.members.finish_epoch(int(rank), epoch)
                self._end_epochs()
            case SetLr(rank, _, number, lr, at_clock):
                self.context.command_shards(
                    lambda command_id: LrChange(command_id, lr, at_clock),
                    [ControlSend(worker_peer(rank), LrSet(number))],
                )
            case ExamplesSkipped(_, _, epoch, examples):
                self.skipped[epoch] = self.skipped.get(epoch, 0) + examples
            case LeaseRequest():
                self._on_lease_request(member, message)
            case OpenDataset():
                self.data.on_open(message)
            case DataRevoked() | DataTrained() | DataSkipped():
                self.data.on_message(message)
            case AssignmentPoll() | EpochQuery():
                self.data.on_query(message)
            case StepPeriod(_, _, _, clocks, clock) if 0 < clocks <= STEP_CLOCKS_MAX:
                self.data.on_message(message)
                if self.checkpoints is not None:
                    self.checkpoints.align(clocks, clock)
            case StateAvailable(rank):
                self.state_relay.on_available(int(rank))
            case StateUpload():
                self.state_relay.on_upload(message)
            case WorkRequest():
                self.lbfgs.on_work_request(message)
            case WorkResult():
                self.lbfgs.on_item_done(message)
            case Blocked(rank, _, blocked_on, reason) | BlockedOnReceive(rank, _, blocked_on, reason):
                if blocked_on < 0:
                    self.deadlocks.clear_wait(int(rank), self.context.now)
                else:
                    self.deadlocks.record_wait(
                        int(rank), int(blocked_on), reason, self.context.now, isinstance(message, BlockedOnReceive)
                    )
                    self._check_deadlock()
                    self._on_worker_waiting(int(rank), int(blocked_on))
            case PeerStatusRequest(rank, _, blocked_on):
                awaited = self.pipelines.awaited_rank(int(rank), int(blocked_on))
                self.post(worker_peer(rank), self.context.waiting_for(awaited, awaited))
            case Done(rank, _, _, leaves=True):
                if len(self.live) == 1 and self.members.states["done"]:  # all other workers have finished
                    self._on_worker_done(int(rank), member, "")
                else:
                    reason = self.pipelines.shutdown_reasons.get(int(rank), "it was asked to leave")
                    self._mark_lost(int(rank), reason, has_left=True)
            case Done(rank, _, error):
                self._on_worker_done(int(rank), member, error)

    def _enroll(self, sender: PeerId, enroll: Enroll) -> None:
        if enroll.reader:  # readers may also join after the job has stopped
            self.readers.append(sender)
            for registration in self.registry.registrations:
                self.post(sender, registration.placement)
            self.post(sender, EnrollReply(WorkerId(-1), 0, enroll.nonce, self.size, self.config))
            self._send_failovers(sender)
            if self.stopped is not None:
                self.post(sender, self.stopped)
        elif self.stopped is not None:
            self.post(sender, self.stopped)
        else:
            rank, members = int(enroll.rank), self.members
            if rank > members.highest + JOIN_AHEAD_MAX:
                reason = f"rank: expected less than {members.highest + JOIN_AHEAD_MAX + 1}, got {rank}; check PS_RANK"
                self.post(sender, Rejected(0, reason, fenced=False))
                return
            rank = rank if rank >= 0 else members.next_free_rank()
            if members.states["running"] >= self.workers_max and not (rank in members and members[rank].is_reserved):
                reason = f"workers: The job already has its maximum of {self.workers_max}. Widen the --workers range."
                self.post(sender, Rejected(0, reason, fenced=False))
                return
            if reason := self.pipelines.join_error(rank, enroll.address):
                self.post(sender, Rejected(0, reason, fenced=False))
                return
            self._fence_previous_process(rank, sender)
            member = members.set_state(rank, "running")
            member.incarnation += 1
            member.peer, member.last_seen, member.barrier = sender, self.context.now, 0
            if member.incarnation == 1:
                member.first_barrier = self.barrier_opened
            passed = min(member.startup_barriers, self.barrier_opened - member.first_barrier)
            size = max(self.size, len(members) - members.states["done"])
            identity = (WorkerId(rank), member.incarnation, enroll.nonce, size, self.config)
            self.post(worker_peer(rank), EnrollReply(*identity, self.barrier_opened, self.epoch_ended + 1, passed))
            self._send_failovers(worker_peer(rank))
            self.context.outgoing += self.pipelines.on_join(rank, enroll.address)
            self.registry.remove_worker(rank)
            self.state_relay.remove_worker(rank)
            if self.chief:
                self.post(worker_peer(rank), ChiefChanged(WorkerId(self.chief)))
            self._reclaim_work(rank)
            self._restart_checkpoint()

    def _restart_checkpoint(self) -> None:
        """Restart the checkpoint in progress, which would miss a new worker, primary or slice."""
        if self.checkpoints is not None:
            self.checkpoints.restart()

    def _on_worker_waiting(self, rank: int, blocked_on: int = -1) -> None:
        if self.checkpoints is not None:
            self.checkpoints.on_worker_waiting(rank, blocked_on)

    def _send_failovers(self, peer: PeerId) -> None:
        """Tell a newly enrolled peer about all failovers, since some may have happened after its handshake."""
        for shard, replica_id in sorted(self.replicas.primaries.items()):
            self.post(peer, PrimaryChanged(shard, replica_id, self.primary_addresses[shard]))

    def _fence_previous_process(self, rank: int, sender: PeerId) -> None:
        """Tell a running worker that another process has taken its rank, so that it exits without a timeout."""
        member = self.members.get(rank)
        if member is not None and member.state == "running" and member.peer not in (None, sender):
            reason = (
                f"worker {rank}: Another process has joined as rank {rank} and replaced this one. "
                "Give each worker a unique PS_RANK."
            )
            self.post(member.peer, Rejected(member.incarnation, reason, fenced=True))
        if member is not None and member.state == "running":
            self.data.on_process_lost(rank, is_replaced=True)
            if self.data.awaits_cursor(rank):
                self.context.announce_loss(rank, wait=True, report_cursors=True)

    def _on_committed(self, shard: int, clock: int) -> None:
        self.committed[shard] = max(clock, self.committed.get(shard, 0))
        shards = {int(s) for s in np.unique(self.registry.map.shard_S)}
        min_clock = min((self.committed.get(s, 0) for s in shards), default=0)
        if min_clock > self.committed_by_all:
            self.committed_by_all = min_clock
            for s in sorted(shards):
                self.post(server_peer(s), CommittedByAll(min_clock))

    def _open_barriers(self) -> None:
        self._awaited = self.members.find_lagging(self._awaited, lambda member: member.barrier <= self.barrier_opened)
        if self._awaited < 0 and self.live:
            live = list(self.live)
            self.barrier_opened = reached = min(self.members[rank].barrier for rank in live)
            self.data.on_barrier()
            if self.checkpoints is not None:  # first, so that workers have the request before they continue
                self.checkpoints.on_barrier()
            self.context.set_idle(live, False, [ControlSend(worker_peer(rank), BarrierOpen(reached)) for rank in live])

    def _barrier_wait_notice(self, barrier: int) -> Waiting:
        return self.context.waiting_for(
            self.members.find_lagging(self._awaited, lambda member: member.barrier < barrier), barrier
        )

    def _end_epochs(self) -> None:
        """End a data epoch once `epoch_share` of the live workers have finished it (Project Adam, OSDI 2014)."""
        needed = max(math.ceil(self.epoch_share * len(self.live)), 1)
        if (epoch := self.members.epoch_finished_by(needed)) > self.epoch_ended:
            self.epoch_ended = epoch
            for rank in self.live:
                self.post(worker_peer(rank), EpochEnd(self.epoch_ended))

    def _on_lease_request(self, member: WorkerRecord, message: LeaseRequest) -> None:
        rank, prefix = int(message.worker), f"dataset {message.data!r}: "
        if member.state != "running":  # a lease granted to a dropped worker would never be reclaimed
            reason = f"worker {rank}: {prefix}This worker was declared lost at clock {member.clock} and dropped."
            self.post(worker_peer(rank), Rejected(message.incarnation, reason, fenced=True))
        elif error := self.leases.validate(message, member.clock):
            self.post(worker_peer(rank), Rejected(message.incarnation, f"worker {rank}: {prefix}{error}", fenced=False))
        else:
            self.leases.on_request(message)
            self._grant_leases()
            if rank in self.leases.datasets[message.data].pending:
                self._defer_lease(rank, message)

    def _defer_lease(self, rank: int, message: LeaseRequest) -> None:
        """Tell a worker that others hold all remaining data, and mark it idle if it blocks until some is free."""
        if not message.waits:
            self.idle.discard(rank)
            self.leases.datasets[message.data].allow_clock(rank, message.clock + 1)
        elif rank not in self.idle:
            self.idle.add(rank)
            self._on_worker_waiting(rank)
            self.context.set_idle([rank], True)
        holder = WorkerId(self.leases.holder(message.data))
        notice = self.context.waiting_for(holder, message.id)
        self.post(
            worker_peer(rank),
            LeaseDeferred(message.data, message.id, message.clock, holder, notice.clock, notice.silent_s),
        )

    def _grant_leases(self) -> None:
        for rank, grant in self.leases.grant_pending():
            if rank in self.idle:
                self.idle.discard(rank)
                self.context.set_idle([rank], False, [ControlSend(worker_peer(rank), grant)])
            else:
                self.post(worker_peer(rank), grant)

    def _check_deadlock(self) -> None:
        """If the workers are deadlocked, fail each one's pending call with a description of the deadlock."""
        if deadlock := self.deadlocks.detect(self.live):
            for rank in self.live:
                self.post(worker_peer(rank), Rejected(self.members[rank].incarnation, deadlock, fenced=False))

    def _reclaim_work(self, rank: int) -> None:
        self.idle.discard(rank)
        self.deadlocks.clear_wait(rank, self.context.now)
        if self.data.awaits_cursor(rank):  # its leases are freed once the shards have said which ones it completed
            self.leases.withdraw(rank)
        else:
            self.leases.release(rank)
        self._grant_leases()
        self.lbfgs.release(rank)

    def _on_cursor_known(self, rank: int) -> None:
        self.leases.release(rank)
        self._grant_leases()
        if self.checkpoints is not None:
            self.checkpoints.on_worker_exit(rank)

    def _on_resplit(self) -> None:
        if self.checkpoints is not None:
            self.checkpoints.on_data_changed()

    @property
    def _newest_checkpoint(self) -> int:
        if self.checkpoints is None:
            return 0
        return self.checkpoints.resumed_from if self.checkpoints.last is None else self.checkpoints.last.number

    def _replace_chief(self) -> None:
        """Make the lowest live rank the chief if the current one has been dropped."""
        if self.members[self.chief].state == "lost" and not self.members[self.chief].is_reserved and self.live:
            self.chief = self.live[0]
            for rank in self.live:
                if self.members[rank].state == "running":
                    self.post(worker_peer(rank), ChiefChanged(WorkerId(self.chief)))

    # Worker exit and job completion

    def _on_worker_done(self, rank: int, member: WorkerRecord, error: str) -> None:
        self.members.set_state(rank, "done")
        self.data.on_worker_done(rank)
        self.context.outgoing += self.pipelines.on_exit(
            rank, f"it finished training at clock {member.clock}", is_lost=False
        )
        if error:
            self.context.announce_loss(rank, wait=False)
            self.context.stop(
                f"worker {rank} failed at clock {member.clock}:\n{error}", failed=True, culprit=worker_peer(rank)
            )
        self._on_worker_exit(rank)
        self._stop_if_done()

    def _stop_if_done(self) -> None:
        """Stop the job once all workers are done and any checkpoint in progress is complete."""
        if not self._all_workers_done or self.stopped is not None:
            return
        if self.checkpoints is None or not self.checkpoints.delays_shutdown(self.context.now):
            self.context.stop("all workers are done", failed=False)

    @property
    def _all_workers_done(self) -> bool:
        return not self.live and bool(self.members.states["done"])

    def _mark_lost(self, rank: int, reason: str, has_left: bool = False) -> None:
        member = self.members.get(rank)
        if member is None or member.state not in ("running", "expected"):
            return
        member.last_seen = self.context.now
        self.members.set_state(rank, "lost")
        self.data.on_process_lost(rank, member.is_reserved, has_left)
        self._replace_chief()
        self.context.announce_loss(rank, member.is_reserved, self.data.awaits_cursor(rank))
        if not member.is_reserved:
            self.context.outgoing += self.pipelines.on_exit(rank, reason, is_lost=True)
        if not self.live:
            self.context.stop(
                f"worker {rank} was lost ({reason}), and no workers remain", failed=True, culprit=worker_peer(rank)
            )
        self._on_worker_exit(rank)

    def _on_worker_exit(self, rank: int) -> None:
        self.registry.remove_worker(rank)
        self.state_relay.remove_worker(rank)
        if self.checkpoints is not None:
            self.checkpoints.on_worker_exit(rank)
        self._open_barriers()
        self._end_epochs()
        self._reclaim_work(rank)

    def post(self, to: PeerId, body: Any) -> None:
        """Add a message to the actions of the current event."""
        self.context.post(to, body)

    def clocks(self) -> dict[int, int]:
        """Return the last reported clock of each running worker, or nothing once the job has stopped."""
        running = ((rank, member) for rank, member in self.members.items() if member.state == "running")
        return {rank: member.clock for rank, member in running} if self.stopped is None else {}

    def departed_clock(self) -> int:
        """Return the highest clock that a finished or lost worker has reported, or 0."""
        return max((member.clock for member in self.members.values() if member.state in ("done", "lost")), default=0)

    def waiting_rank(self) -> int:
        """Return a running worker that waits at a barrier or for a data lease, or -1."""
        running = (rank for rank in self.live if self.members[rank].state == "running")
        return next((r for r in running if r in self.idle or self.members[r].barrier > self.barrier_opened), -1)

    def nonempty_shards(self) -> list[int]:
        """Return the shards that hold slices, or an empty list until all parameters are initialized."""
        if not all(registration.ready for registration in self.registry.registrations):
            return []
        return sorted(set(self.registry.map.shard_S.tolist()))

    def completed_ranges(self) -> dict[str, Spans]:
        """Return the ranges of each leased dataset that workers have reported as completed."""
        return self.leases.done | {data.name: data.done for data in self.leases.datasets.values()}

    def data_records(self) -> dict[str, Any]:
        """Return each dataset's identity and split, as a checkpoint stores them."""
        return self.data.to_json()

    def clock(self) -> Clock:
        """Return the lowest reported clock among the running workers."""
        return Clock(min((m.clock for m in self.members.values() if m.state == "running"), default=0))
