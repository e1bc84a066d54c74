"""The workers' requests for data: leases, and the messages about each dataset's progress."""

from __future__ import annotations

from collections.abc import Callable

from ps.controller.core.actions import ControlSend
from ps.controller.core.context import ControllerContext
from ps.controller.core.data_leases import LeaseManager
from ps.controller.core.data_progress import DataProgress
from ps.messages import LeaseDeferred, LeaseRequest, Rejected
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
from ps.types import WorkerId, worker_peer


class DataRequests:
    """The handler of all data messages, which it answers from `leases` and `progress`.

    Args:
        on_waiting: Called with a rank that begins to wait for a lease.
        on_step_period: Called with the clocks per batch, and a clock at which a batch began.
    """

    def __init__(
        self,
        context: ControllerContext,
        leases: LeaseManager,
        progress: DataProgress,
        on_waiting: Callable[[int], None],
        on_step_period: Callable[[int, int], None],
    ) -> None:
        self._context, self._leases, self._progress = context, leases, progress
        self._on_waiting, self._on_step_period = on_waiting, on_step_period
        self.idle: set[int] = set()  # ranks that push nothing until they get a lease
        context.worker_handlers |= {
            LeaseRequest: self._on_lease_request,
            OpenDataset: progress.on_open,
            StepPeriod: self._on_period,
            DataRevoked: progress.on_message,
            DataTrained: progress.on_message,
            DataSkipped: progress.on_message,
            AssignmentPoll: progress.on_query,
            EpochQuery: progress.on_query,
        }
        context.peer_handlers[LastCursors] = lambda _, message: progress.on_last_cursors(message)

    def reclaim(self, rank: int) -> None:
        """Give the leases of a worker that has left or restarted to the others."""
        self.idle.discard(rank)
        if self._progress.awaits_cursor(rank):  # they are freed once the shards have said which ones it completed
            self._leases.withdraw(rank)
        else:
            self._leases.release(rank)
        self.grant_leases()

    def grant_leases(self) -> None:
        """Answer the lease requests that can be answered now."""
        for rank, grant in self._leases.grant_pending():
            if rank in self.idle:
                self.idle.discard(rank)
                self._context.set_idle([rank], False, [ControlSend(worker_peer(rank), grant)])
            else:
                self._context.post(worker_peer(rank), grant)

    def _on_period(self, message: StepPeriod) -> None:
        if 0 < message.clocks <= STEP_CLOCKS_MAX:
            self._progress.on_message(message)
            self._on_step_period(message.clocks, message.clock)

    def _on_lease_request(self, message: LeaseRequest) -> None:
        rank = int(message.worker)
        member, prefix = self._context.members[rank], f"worker {rank}: dataset {message.data!r}: "
        if member.state != "running":  # a lease granted to a dropped worker would never be reclaimed
            reason = f"{prefix}This worker was declared lost at clock {member.clock} and dropped."
            self._context.post(worker_peer(rank), Rejected(message.incarnation, reason, fenced=True))
        elif error := self._leases.validate(message, member.clock):
            self._context.post(worker_peer(rank), Rejected(message.incarnation, prefix + error, fenced=False))
        else:
            self._leases.on_request(message)
            self.grant_leases()
            if rank in self._leases.datasets[message.data].pending:
                self._defer_lease(rank, message)

    def _defer_lease(self, rank: int, message: LeaseRequest) -> None:
        """Tell a worker that others hold all remaining data, and mark it idle if it blocks until some is free."""
        if not message.waits:
            self.idle.discard(rank)
            self._leases.datasets[message.data].allow_clock(rank, message.clock + 1)
        elif rank not in self.idle:
            self.idle.add(rank)
            self._on_waiting(rank)
            self._context.set_idle([rank], True)
        holder = WorkerId(self._leases.holder(message.data))
        notice = self._context.waiting_for(holder, message.id)
        self._context.post(
            worker_peer(rank),
            LeaseDeferred(message.data, message.id, message.clock, holder, notice.clock, notice.silent_s),
        )
