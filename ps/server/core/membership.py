"""Worker membership of a shard: joins, departures, losses and fencing."""

from __future__ import annotations

from typing import Any

from ps.errors import PeerError
from ps.messages import Join, JoinReply, Leave, LeaveDone, Rejected, WorkerLost
from ps.messages.data_progress import LastCursors
from ps.server.core.actions import ReleaseUnfinished, ReplicatePending, ShardSend
from ps.server.core.context import ShardContext
from ps.server.core.log_records import PendingPushes, WorkerJoined, WorkerLeft
from ps.server.core.sync_commit import SyncCommitter
from ps.server.core.worker_state import ShardWorkerState
from ps.types import CONTROLLER, JOIN_AHEAD_MAX, Clock, WorkerId
from ps.wire_fields import COUNT_MAX


class Membership:
    """The component that admits, removes and fences the workers of one shard."""

    def __init__(self, context: ShardContext) -> None:
        self.context = context

    def admit(self, message: Any) -> bool:
        """Return whether to process a worker's message, and record the time it was received.

        Messages from stale or fenced incarnations are answered with a rejection.

        Raises:
            PeerError: The sender's rank is unknown.
        """
        worker, incarnation, members = message.worker, message.incarnation, self.context.members
        if not 0 <= worker < len(members):
            self._admit_new_rank(message)
        current, member = self.context.ledger.incarnation_W[worker], members[worker]
        if incarnation < current or (incarnation == current and member.fenced):
            reason = f"Worker {worker} was declared lost or restarted"
            reason += f" (expected incarnation >= {current + member.fenced}, got {incarnation})."
            self.context.send(worker, Rejected(incarnation, reason, fenced=True))
            return False
        if incarnation > current and not isinstance(message, Join):
            return False  # the message overtook its Join and will be resent
        member.last_seen = self.context.now
        return True

    def _admit_new_rank(self, message: Any) -> None:
        """Allocate state for an unknown rank. Raises PeerError unless the message is a Join with a valid rank."""
        worker, worker_count = message.worker, len(self.context.members)
        if worker < 0 or not isinstance(message, Join):
            raise PeerError(f"Worker {worker} must join first: only ranks below {worker_count} are known.")
        if worker >= worker_count + JOIN_AHEAD_MAX:
            raise PeerError(f"worker {worker}: expected a rank below {worker_count + JOIN_AHEAD_MAX}")
        self.ensure_rank(worker)

    def join(self, join: Join) -> None:
        """Admit a new or restarted worker and reply with its clocks and push sequence numbers."""
        worker, member = join.worker, self.context.members[join.worker]
        ledger, committer = self.context.ledger, self.context.committer
        if join.incarnation > ledger.incarnation_W[worker]:
            member.previous_progress = self._progress(worker)
            self._discard(worker)
            member.joined = not ledger.live_W[worker]
            member.fenced = False
            member.oldest_pull = 0
            if member.joined:
                clock_S = list(map(max, committer.joining_clock_S(), ledger.clock_WS[worker]))
                self.context.record(WorkerJoined(worker, join.incarnation, clock_S))
                committer.join(worker)
                live = [m.clock for w, m in enumerate(self.context.members) if ledger.live_W[w] and w != worker]
                # its first tick must close the clock of the slice furthest behind
                resume_S = committer.resume_clock_S(worker)
                if resume_S and not self.by_version:
                    member.clock = min(resume_S)
                else:
                    member.clock = max([min(live, default=member.clock), *clock_S])
            else:
                self.context.record(WorkerJoined(worker, join.incarnation, ledger.clock_WS[worker].copy()))
                if not self.by_version:
                    member.clock = min([member.clock, *committer.resume_clock_S(worker)])
        ids, seq_S, clock_S = ledger.ids_S.copy(), committer.admitted_WS[worker].copy(), self._clock_S(worker).copy()
        ahead = committer.ahead(worker)
        ahead_P = [ids[index] for index, _ in ahead], [clock for _, clock in ahead]
        position = Clock(member.clock), ids, seq_S, clock_S
        history = [number for entry in member.cursor_history for number in entry]
        self.context.send(worker, JoinReply(join.incarnation, member.joined, *position, *ahead_P, history))

    @property
    def by_version(self) -> bool:
        """Whether rounds are defined by parameter version instead of by worker clock."""
        return isinstance(self.context.committer, SyncCommitter) and not self.context.committer.by_clock

    def _clock_S(self, worker: int) -> list[int]:
        """Return the worker's finished clocks per slice, or its tick count if rounds are defined by version."""
        if self.by_version:
            return [self.context.members[worker].clock] * len(self.context.ledger.ids_S)
        return self.context.committer.clock_S(worker)

    def leave(self, leave: Leave) -> None:
        """Remove a worker that has finished its work, and acknowledge its departure."""
        worker = leave.worker
        if self.context.ledger.live_W[worker]:
            self._discard(worker)
            self.context.record(WorkerLeft(worker, leave.incarnation, done=True))
            self.context.committer.leave(worker)
        self.context.send(worker, LeaveDone(leave.incarnation))

    def on_lost(self, lost: WorkerLost) -> None:
        """Remove and fence a worker that the controller reports as lost, unless the run waits for its restart."""
        worker = lost.worker
        if lost.report_cursors:
            self._report_cursors(worker, lost.incarnation)
        if lost.wait:
            return
        self.ensure_rank(worker)  # its Join may arrive after this notice and must then be refused
        current, live = self.context.ledger.incarnation_W[worker], self.context.ledger.live_W[worker]
        if lost.incarnation < current:
            return
        if live:
            self._discard(worker)
        if live or lost.incarnation > current:
            self.context.record(WorkerLeft(worker, lost.incarnation, done=False))
        if live:
            self.context.committer.leave(worker)
        self.context.members[worker].fenced = True

    def _progress(self, worker: int) -> tuple[int, int]:
        """Return the number of clocks that a worker has finished on all slices, and that it has begun on any."""
        member, slices = self.context.members[worker], len(self.context.ledger.ids_S)
        finished = self._closed_clock(member)
        open_clocks = [tick.clock for tick in member.ticks if len(tick.pending) < slices]
        open_clocks += [clock for _, clock in self.context.committer.ahead(worker)]
        return finished, max([finished, *(clock + 1 for clock in open_clocks)])

    def _report_cursors(self, worker: int, incarnation: int) -> None:
        """Tell the controller how far a lost worker got in its data. Its successor's Join may have come first."""
        members, ledger = self.context.members, self.context.ledger
        member = members[worker] if worker < len(members) else ShardWorkerState()
        is_current = worker < len(members) and incarnation >= ledger.incarnation_W[worker]
        progress = self._progress(worker) if is_current else member.previous_progress
        if not len(ledger.ids_S):  # a shard without slices limits neither
            progress = COUNT_MAX, 0
        columns = [[entry[column] for entry in member.cursor_history] for column in range(3)]
        report = LastCursors(self.context.shard, WorkerId(worker), *progress, *columns)
        self.context.actions.append(ShardSend(CONTROLLER, report))

    def _discard(self, worker: int) -> None:
        """Drop the worker's unfinished work: queued pushes, open rounds, open ticks and parked pulls."""
        self.context.actions.append(ReleaseUnfinished(worker, self.context.committer.discard(worker)))
        member = self.context.members[worker]
        member.clock = self._closed_clock(member)  # the worker repeats the clocks that were still open
        member.ticks.clear()
        member.pulls.clear()
        self._replicate_pending(worker, member)

    def _replicate_pending(self, worker: int, member: ShardWorkerState) -> None:
        """Send the follower the worker's uncommitted pushes, which the worker can no longer resend."""
        committer = self.context.committer
        if not isinstance(committer, SyncCommitter) and not committer.uncommitted_pushes(worker):
            return
        if len(self.context.ledger.ids_S) and not self.by_version:  # include ticks that an earlier primary received
            member.clock = max([member.clock, *committer.clock_S(worker)])
        self.context.actions.append(ReplicatePending(self.pending_pushes(worker)))

    @staticmethod
    def _closed_clock(member: ShardWorkerState) -> int:
        """Return the worker's clock, not counting ticks that are still waiting for pushes."""
        return min([member.clock, *(tick.clock for tick in member.ticks)])

    def pending_pushes(self, worker: int) -> PendingPushes:
        """Return the worker's uncommitted pushes together with its progress."""
        committer, clock = self.context.committer, self._closed_clock(self.context.members[worker])
        done_S = committer.done_WS[worker].copy() if isinstance(committer, SyncCommitter) else []
        if len(self.context.ledger.ids_S) and not self.by_version:
            clock = min([clock, *committer.resume_clock_S(worker)])
        return PendingPushes(worker, committer.uncommitted_pushes(worker), done_S, clock)

    def ensure_rank(self, worker: int) -> None:
        """Extend the ledger, committer and worker states up to this rank."""
        self.context.ledger.ensure_rank(worker)
        self.context.committer.ensure_rank(worker)
        while len(self.context.members) <= worker:
            self.context.members.append(ShardWorkerState())
