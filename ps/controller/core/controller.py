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
from ps.controller.core.barriers import Barriers
from ps.controller.core.checkpoint import CheckpointCoordinator
from ps.controller.core.chief import ChiefSelector
from ps.controller.core.context import ControllerContext
from ps.controller.core.data_epochs import DataEpochs
from ps.controller.core.data_leases import LeaseManager
from ps.controller.core.data_progress import DataProgress
from ps.controller.core.data_requests import DataRequests
from ps.controller.core.deadlock import DeadlockDetector
from ps.controller.core.lbfgs.coordinator import LbfgsCoordinator
from ps.controller.core.members import Members, WorkerRecord
from ps.controller.core.peer_discovery import PipelineGroups
from ps.controller.core.registration import CodecChooser, ParameterRegistry
from ps.controller.core.replica_roles import ReplicaRoles
from ps.controller.core.shutdown import FINALIZE_POLL_S as FINALIZE_POLL_S
from ps.controller.core.shutdown import Shutdown, StopRequest
from ps.controller.core.state_relay import StateRelay
from ps.intervals import Spans
from ps.messages import (
    AssignFollower,
    Blocked,
    BlockedOnReceive,
    CheckpointFileWritten,
    CommandAck,
    Committed,
    CommittedByAll,
    CutMissed,
    CutTaken,
    Done,
    Enroll,
    EnrollReply,
    FollowerStatus,
    Holding,
    LogMetrics,
    LrChange,
    LrSet,
    PeerStatusRequest,
    PrimaryChanged,
    ProgressReport,
    Register,
    Rejected,
    SetLr,
    StateCaptured,
    Stop,
    WorkerLost,
)
from ps.messages.outage import Dropped
from ps.types import CONTROLLER, JOIN_AHEAD_MAX, Clock, PeerId, WorkerId, server_peer, worker_peer

SUSPEND_THRESHOLD_S = 1.0  # a timer that fires this late indicates that the controller was suspended


class Controller:
    """The coordinator of a job's membership, which tells its components when workers and servers come and go.

    Each event method takes the current time and returns the messages for the runtime to send. The components register
    their own message handlers with the context.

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
        timeout_s: Seconds that the final checkpoint waits for workers to exit after a graceful stop.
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
        timeout_s: float = 60.0,
    ) -> None:
        self.size, self.config = workers, config
        self.on_worker_loss = on_worker_loss
        self.workers_max = workers_max or maxsize
        min_workers = workers if workers_max else 0
        self.members = Members(workers, lease_s, restart_s, on_worker_loss == "wait", min_workers)
        self.pipelines = PipelineGroups(self.members, stages, all_to_all)
        self.context = ControllerContext(self.members, shards, reports_idle)
        self.readers = self.context.readers
        self.registry = ParameterRegistry(self.context, stages, choose_codecs, check_optimizer)
        self.registry.first_held_rank = 0 if workers_max else workers
        self.committed: dict[int, int] = {}  # shard -> clock
        self.committed_by_all = 0
        self.leases = LeaseManager()
        self.data = DataProgress(self.context, self.leases, model, stages, self._on_cursor_known, self._on_resplit)
        self.data_requests = DataRequests(
            self.context, self.leases, self.data, self._on_worker_waiting, self._on_step_period
        )
        self.epochs = DataEpochs(self.context, epoch_share)
        self.barriers = Barriers(self.context, self._on_worker_waiting, self._on_barrier_open)
        self.state_relay = StateRelay(self.context, stages, self._newest_checkpoint)
        self.chief = ChiefSelector(self.context)
        self.lbfgs = LbfgsCoordinator(self.context)
        self.deadlocks = DeadlockDetector()
        self.first_clock_at: float | None = None  # when the first worker completed a clock
        self.shutdown = Shutdown(self.context, self.data, timeout_s)
        self.primary_addresses: dict[int, str] = {}  # shard -> address of its current primary, after a failover
        self.replicas = ReplicaRoles()
        self.failed_alone: list[str] = []  # the errors of workers whose failure did not end the job
        self._add_handlers()

    # Events

    def handle(self, sender: PeerId, message: Any, now: float) -> list[ControlSend]:
        """Process one message from a worker, reader or server."""
        self.context.now = now
        rank = getattr(message, "worker", None) if hasattr(message, "incarnation") else None
        if rank is None:
            self.context.peer_handlers.get(type(message), self._on_unexpected)(sender, message)
        elif rank in self.members and message.incarnation == self.members[rank].incarnation:
            self.members[rank].last_seen = now
            if self.members[rank].is_reserved:
                self.members.set_state(rank, "running")  # it was slow, not dead
                self.data.on_revived(rank)
                self._restart_checkpoint()
            if (handler := self.context.worker_handlers.get(type(message))) is not None:
                handler(message)
        else:
            reason = f"worker {rank}: This process (incarnation {message.incarnation}) was replaced by a restart."
            self.post(sender, Rejected(message.incarnation, reason, fenced=True))
        return self._finish_event()

    def on_timer(self, now: float) -> list[ControlSend]:
        """Start due checkpoints, expire worker leases, and fail the job if a lost worker was not replaced in time."""
        self.context.now, lease_s, restart_s = now, self.members.lease_s, self.members.restart_s
        if self.checkpoints is not None:
            self.checkpoints.on_timer(now)
        if self.stopped is not None and self.stopped.failed:
            return self._finish_event()
        # this host was suspended, and perhaps the workers too
        if now - self.members.next_deadline() > SUSPEND_THRESHOLD_S:
            self.members.reset_deadlines(now)
        for rank, member in self.members.items():
            if member.state == "running" and now - member.last_seen > lease_s:
                self._mark_lost(rank, f"no progress for {now - member.last_seen:.1f} s, last at clock {member.clock}")
            elif member.is_reserved and now - member.last_seen > restart_s:
                reason = f"worker {rank} was lost at clock {member.clock} and was not replaced within {restart_s:g} s"
                self.shutdown.fail(reason, worker_peer(rank))
        return self._finish_event()

    def next_timer(self) -> float:
        """Return the time at which `on_timer` should next be called."""
        failed = self.stopped is not None and self.stopped.failed  # a graceful stop still needs worker leases
        due = min(math.inf if failed else self.members.next_deadline(), self.shutdown.next_timer())
        return due if self.checkpoints is None or self.shutdown.is_ending else min(due, self.checkpoints.next_timer())

    def worker_lost(self, rank: int, reason: str, now: float) -> list[ControlSend]:
        """Handle a worker whose process, thread or connection ended unexpectedly."""
        self.context.now = now
        if rank in self.members:
            self.members[rank].is_absent = False
        self._mark_lost(rank, reason)
        return self._finish_event()

    def worker_absent(self, rank: int, reason: str, now: float) -> list[ControlSend]:
        """Drop an unreachable worker if the job can continue without it. Its rank stays free until `worker_lost`."""
        self.context.now = now
        if rank in self.members and self.members[rank].state == "running" and self.members.can_drop_one:
            self.post(worker_peer(rank), Dropped(self.members[rank].incarnation))
            self._mark_lost(rank, reason)
            self.members[rank].is_absent = True
        return self._finish_event()

    def add_follower(self, shard: int, now: float) -> tuple[int, list[ControlSend]]:
        """Add a follower to a shard. Return its replica id and the messages to send."""
        self.context.now = now
        replica_id = self.replicas.add_follower(shard)
        self.post(server_peer(shard), AssignFollower(shard, replica_id))
        return replica_id, self._finish_event()

    def follower_lost(self, shard: int, now: float) -> list[ControlSend]:
        """Make a shard's follower ineligible for promotion, then tell the primary to stop waiting for it."""
        self.context.now = now
        self._remove_follower(shard)
        return self._finish_event()

    def _remove_follower(self, shard: int) -> None:
        self.replicas.remove_follower(shard)
        self.post(server_peer(shard), AssignFollower(shard, 0))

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
        return catch_up, self._finish_event()

    def server_lost(self, shard: int, reason: str, now: float) -> list[ControlSend]:
        """Fail the job, because a server was lost with the only copy of its slices."""
        self.context.now = now
        self.shutdown.on_server_lost()
        self.context.stop(self._describe_server_loss(shard, reason), True, server_peer(shard))
        return self._finish_event()

    def server_leaving(self, shard: int, reason: str, now: float) -> list[ControlSend]:
        """Fail the job after a final checkpoint, because a server that cannot be replaced is about to exit."""
        self.context.now = now
        self._stop_at_cut(StopRequest(self._describe_server_loss(shard, reason), True, server_peer(shard)))
        return self._finish_event()

    def _describe_server_loss(self, shard: int, reason: str) -> str:
        ids = self.registry.map.slices_on(shard)
        names = ", ".join(self.registry.keyspace.describe(int(i)) for i in ids[:3])
        more = f" and {len(ids) - 3} more" if len(ids) > 3 else ""
        consequence = f"with the only copy of {names}{more}" if names else "before it held any parameters"
        return f"server {shard} was lost ({reason}) {consequence}; restart the job"

    def peer_returned(self, now: float) -> list[ControlSend]:
        """Repeat the checkpoint in progress, whose requests did not reach a peer while it was disconnected."""
        self.context.now = now
        self.shutdown.exit_checkpoint.on_peer_returned()
        self._restart_checkpoint()
        return self._finish_event()

    def request_checkpoint(self, now: float) -> list[ControlSend]:
        """Request a last checkpoint, if checkpointing is enabled, without stopping the job."""
        self.context.now = now
        self.lbfgs.stop_early()  # an L-BFGS call is a single clock that may take hours
        if self.checkpoints is not None:
            self.checkpoints.request_final(now)
        return self._finish_event()

    def _finish_event(self) -> list[ControlSend]:
        self.shutdown.advance()
        return self.context.take_outgoing()

    @property
    def checkpoints(self) -> CheckpointCoordinator | None:
        """The checkpoint coordinator, if the job takes checkpoints."""
        return self.shutdown.checkpoints

    @property
    def stopped(self) -> Stop | None:
        """The reason that the job was stopped, or None while it runs."""
        return self.context.stopped

    @property
    def live(self) -> list[int]:
        """The ranks that other workers may have to wait for, in ascending order."""
        return self.members.live

    # Message handlers

    def _add_handlers(self) -> None:
        self.context.peer_handlers |= {
            Enroll: self._enroll,
            Stop: self._on_stop,
            Committed: self._on_committed,
            FollowerStatus: self._on_follower_status,
            CommandAck: self._on_command_ack,
            Rejected: lambda *_: None,  # replying to a rejection could start an endless exchange
            **dict.fromkeys((CheckpointFileWritten, CutMissed, CutTaken), lambda _, body: self._on_checkpoint(body)),
        }
        self.context.worker_handlers |= {
            Register: self._on_register,
            ProgressReport: self._on_progress,
            LogMetrics: self._on_metrics,
            SetLr: self._on_set_lr,
            PeerStatusRequest: self._on_peer_status_request,
            Done: self._on_done,
            Blocked: self._on_blocked,
            BlockedOnReceive: self._on_blocked,
            StateCaptured: self._on_checkpoint,
            Holding: self._on_checkpoint,
        }

    def _on_unexpected(self, sender: PeerId, message: Any) -> None:
        self.post(sender, Rejected(0, f"controller: Unexpected message type {type(message).__name__}.", fenced=False))

    def _on_checkpoint(self, message: Any) -> None:
        if self.checkpoints is not None:
            self.checkpoints.handle(message, self.context.now)

    def _on_stop(self, sender: PeerId, stop: Stop) -> None:
        if stop.failed:
            self.shutdown.fail(stop.reason)
        else:
            self._stop_at_cut(StopRequest(stop.reason, False), is_urgent=sender == CONTROLLER)  # unlike `client.stop`

    def _stop_at_cut(self, request: StopRequest, is_urgent: bool = True) -> None:
        if self.checkpoints is not None:
            self.lbfgs.stop_early()  # an L-BFGS call is a single clock that may take hours
        if self.first_clock_at is None and self.checkpoints is not None and not self.lbfgs.has_run:
            self.context.stop(*request)  # there is nothing to save yet
        self.shutdown.stop_at_cut(request, is_urgent)

    def _on_follower_status(self, _: PeerId, status: FollowerStatus) -> None:
        if status.in_sync:
            self.replicas.mark_synced(status.shard, status.replica_id)
        elif self.replicas.followers.get(status.shard) == status.replica_id:
            self._remove_follower(status.shard)

    def _on_command_ack(self, _: PeerId, ack: CommandAck) -> None:
        self.context.on_confirmed(ack.shard, ack.order)
        self.registry.on_command_confirmed()

    def _on_register(self, message: Register) -> None:
        known = len(self.registry.registrations)
        self.registry.register(message)
        if len(self.registry.registrations) > known:
            self._restart_checkpoint()

    def _on_progress(self, report: ProgressReport) -> None:
        if report.clock > self.members[report.worker].clock:
            self.shutdown.on_clock()
        self.members[report.worker].clock = report.clock
        if report.clock and self.first_clock_at is None:
            self.first_clock_at = self.context.now
            if self.checkpoints is not None:
                self.checkpoints.start_interval(self.context.now)
        if self.checkpoints is not None:
            self.checkpoints.on_clock(self.context.now)

    def _on_metrics(self, message: LogMetrics) -> None:
        member = self.members[message.worker]
        member.logged.update(zip(message.names, message.values, strict=False))
        member.logged_clock = message.clock

    def _on_set_lr(self, message: SetLr) -> None:
        reply = ControlSend(worker_peer(message.worker), LrSet(message.id))
        self.context.command_shards(lambda command_id: LrChange(command_id, message.lr, message.at_clock), [reply])

    def _on_blocked(self, message: Blocked | BlockedOnReceive) -> None:
        rank, blocked_on, now = int(message.worker), int(message.blocked_on), self.context.now
        if blocked_on < 0:
            self.deadlocks.clear_wait(rank, now)
        else:
            self.deadlocks.record_wait(rank, blocked_on, message.reason, now, isinstance(message, BlockedOnReceive))
            self._check_deadlock()
            self._on_worker_waiting(rank, blocked_on)

    def _on_peer_status_request(self, request: PeerStatusRequest) -> None:
        awaited = self.pipelines.awaited_rank(int(request.worker), int(request.blocked_on))
        self.post(worker_peer(request.worker), self.context.waiting_for(awaited, awaited))

    def _on_done(self, done: Done) -> None:
        rank = int(done.worker)
        member = self.members[rank]
        if member.state == "lost":  # it has been dropped
            return
        if not done.leaves or (done.error and self.members.running() == [rank]):
            self._on_worker_done(rank, member, done.error)
        elif done.error:
            cause = done.error.strip().rpartition("\n")[2]
            self.failed_alone.append(f"worker {rank} failed while joining or leaving: {cause}")
            self._mark_lost(rank, "it failed while joining or leaving")
        elif len(self.live) == 1 and self.members.states["done"] and not self._must_be_continued(member):
            self._on_worker_done(rank, member, "")
        else:
            self._mark_lost(rank, self.pipelines.shutdown_reasons.get(rank, "it was asked to leave"), has_left=True)

    def _must_be_continued(self, member: WorkerRecord) -> bool:
        """Return whether the last worker leaves work that a replacement or a resumed job will do."""
        is_behind = member.clock < max(other.clock for other in self.members.values() if other.state == "done")
        is_stopping = self.shutdown.is_ending or self.shutdown.request is not None
        return is_behind and not is_stopping and (self.members.reserves_ranks or self.checkpoints is not None)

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
            takes_over = rank in members and (rank in members.live or members[rank].is_absent)
            if members.states["running"] >= self.workers_max and not takes_over:
                reason = f"workers: The job already has its maximum of {self.workers_max}. Widen the --workers range."
                self.post(sender, Rejected(0, reason, fenced=False))
                return
            if reason := self.pipelines.join_error(rank, enroll.address):
                self.post(sender, Rejected(0, reason, fenced=False))
                return
            self._fence_previous_process(rank, sender)
            member = members.set_state(rank, "running")
            member.incarnation += 1
            member.peer, member.last_seen = sender, self.context.now
            passed = self.barriers.on_join(rank)
            size = max(self.size, len(members) - members.states["done"])
            identity = (WorkerId(rank), member.incarnation, enroll.nonce, size, self.config)
            self.post(worker_peer(rank), EnrollReply(*identity, self.barriers.opened, self.epochs.ended + 1, passed))
            self._send_failovers(worker_peer(rank))
            self.context.outgoing += self.pipelines.on_join(rank, enroll.address)
            self.registry.remove_worker(rank)
            self.state_relay.remove_worker(rank)
            self.chief.on_join(rank)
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

    def _on_committed(self, _: PeerId, report: Committed) -> None:
        self.committed[report.shard] = max(report.clock, self.committed.get(report.shard, 0))
        shards = {int(s) for s in np.unique(self.registry.map.shard_S)}
        min_clock = min((self.committed.get(s, 0) for s in shards), default=0)
        if min_clock > self.committed_by_all:
            self.committed_by_all = min_clock
            for s in sorted(shards):
                self.post(server_peer(s), CommittedByAll(min_clock))

    def _on_barrier_open(self) -> None:
        self.data.on_barrier()
        if self.checkpoints is not None:
            self.checkpoints.on_barrier()

    def _on_step_period(self, clocks: int, clock: int) -> None:
        if self.checkpoints is not None:
            self.checkpoints.align(clocks, clock)

    def _check_deadlock(self) -> None:
        """If the workers are deadlocked, fail each one's pending call with a description of the deadlock."""
        if deadlock := self.deadlocks.detect(self.live):
            for rank in self.live:
                self.post(worker_peer(rank), Rejected(self.members[rank].incarnation, deadlock, fenced=False))

    def _reclaim_work(self, rank: int) -> None:
        self.deadlocks.clear_wait(rank, self.context.now)
        self.data_requests.reclaim(rank)
        self.lbfgs.release(rank)

    def _on_cursor_known(self, rank: int) -> None:
        self.leases.release(rank)
        self.data_requests.grant_leases()
        if self.checkpoints is not None:
            self.checkpoints.on_worker_exit(rank)

    def _on_resplit(self) -> None:
        if self.checkpoints is not None:
            self.checkpoints.on_data_changed()

    def _newest_checkpoint(self) -> int:
        if self.checkpoints is None:
            return 0
        return self.checkpoints.resumed_from if self.checkpoints.last is None else self.checkpoints.last.number

    # Worker exit and job completion

    def _on_worker_done(self, rank: int, member: WorkerRecord, error: str) -> None:
        self.members.set_state(rank, "done")
        if error and self.checkpoints is not None:  # the final checkpoint needs to know how far it got
            self.data.on_process_lost(rank, is_replaced=True)
        else:
            self.data.on_worker_done(rank)
        self.context.outgoing += self.pipelines.on_exit(
            rank, f"it finished training at clock {member.clock}", is_lost=False
        )
        if error:
            self.context.announce_loss(rank, self.shutdown.keeps_open_rounds, self.data.awaits_cursor(rank))
            reason = f"worker {rank} failed at clock {member.clock}:\n{error}"
            self.shutdown.fail(reason, worker_peer(rank), is_script_error=self.stopped is None)
        self._on_worker_exit(rank)

    def _mark_lost(self, rank: int, reason: str, has_left: bool = False) -> None:
        member = self.members.get(rank)
        if member is None or member.state not in ("running", "expected"):
            return
        member.last_seen = self.context.now
        self.members.set_state(rank, "lost")
        self.data.on_process_lost(rank, member.is_reserved, has_left)
        self.chief.on_loss()
        self.context.announce_loss(rank, member.is_reserved, self.data.awaits_cursor(rank))
        if not member.is_reserved:
            self.context.outgoing += self.pipelines.on_exit(rank, reason, is_lost=True)
        if not self.live:
            self.shutdown.fail(f"worker {rank} was lost ({reason}), and no workers remain", worker_peer(rank))
        self._on_worker_exit(rank)

    def _on_worker_exit(self, rank: int) -> None:
        self.registry.remove_worker(rank)
        self.state_relay.remove_worker(rank)
        self.shutdown.on_worker_exit()
        if self.checkpoints is not None:
            self.checkpoints.on_worker_exit(rank)
        self.barriers.open_if_reached()
        self.epochs.end_if_finished()
        self._reclaim_work(rank)

    def post(self, to: PeerId, body: Any) -> None:
        """Add a message to the actions of the current event."""
        self.context.post(to, body)

    def clocks(self) -> dict[int, int]:
        """Return the last reported clock of each running worker."""
        return {rank: self.members[rank].clock for rank in self.members.running()}

    def departed_clock(self) -> int:
        """Return the highest clock that a finished or lost worker has reported, or 0."""
        return max((member.clock for member in self.members.values() if member.state in ("done", "lost")), default=0)

    def waiting_rank(self) -> int:
        """Return a running worker that waits at a barrier or for a data lease, or -1."""
        idle = self.data_requests.idle
        return next((rank for rank in self.members.running() if rank in idle or self.barriers.is_waiting(rank)), -1)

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
