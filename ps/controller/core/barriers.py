"""The barriers of `client.barrier` and of the collectives, which open once every live worker has arrived."""

from __future__ import annotations

from collections.abc import Callable

from ps.controller.core.actions import ControlSend
from ps.controller.core.context import ControllerContext
from ps.messages import Barrier, BarrierOpen
from ps.messages.collectives import Collective, CollectiveDone
from ps.types import worker_peer


class Barriers:
    """The job's numbered barriers.

    Args:
        on_waiting: Called with a rank that begins to wait.
        on_open: Called before the workers are released, so that they get its messages first.
    """

    def __init__(
        self, context: ControllerContext, on_waiting: Callable[[int], None], on_open: Callable[[], None]
    ) -> None:
        self._context, self._members, self._on_waiting, self._on_open = context, context.members, on_waiting, on_open
        self.opened = 0  # number of the last barrier that has opened
        self._awaited = 0  # the rank last found missing at the next barrier
        self._payloads: dict[int, bytes] = {}  # of the ranks that wait at a collective
        context.worker_handlers |= {Barrier: self._on_barrier, Collective: self._on_collective}

    def on_join(self, rank: int) -> int:
        """Return the number of start-up barriers that a joining worker skips, because its rank has passed them."""
        member = self._members[rank]
        member.barrier = 0
        self._payloads.pop(rank, None)
        if member.incarnation == 1:
            member.first_barrier = self.opened
        return min(member.startup_barriers, self.opened - member.first_barrier)

    def is_waiting(self, rank: int) -> bool:
        """Return whether a worker is at a barrier that has not opened."""
        return self._members[rank].barrier > self.opened

    def open_if_reached(self) -> None:
        """Release the workers if all live ones have arrived."""
        members = self._members
        self._awaited = members.find_lagging(self._awaited, lambda member: member.barrier <= self.opened)
        if self._awaited < 0 and members.live:
            live = list(members.live)
            self.opened = min(members[rank].barrier for rank in live)
            self._on_open()
            release = self._release(live)
            self._context.set_idle(live, False, [ControlSend(worker_peer(rank), release) for rank in live])

    def _release(self, live: list[int]) -> BarrierOpen | CollectiveDone:
        payloads, self._payloads = self._payloads, {}
        if not payloads:
            return BarrierOpen(self.opened)
        ranks = tuple(rank for rank in live if self._members[rank].barrier == self.opened)  # the others are closing
        return CollectiveDone(self.opened, ranks, tuple(payloads.get(rank, b"") for rank in ranks))

    def _on_collective(self, message: Collective) -> None:
        if message.number > self.opened:
            self._payloads[int(message.worker)] = message.payload
        self._on_barrier(message)

    def _on_barrier(self, message: Barrier | Collective) -> None:
        context, rank, number = self._context, int(message.worker), message.number
        member = self._members[rank]
        is_repeat, member.barrier = number == member.barrier, number
        if not message.has_ticked and member.incarnation == 1:
            member.startup_barriers = number - member.first_barrier
        if number <= self.opened:  # a new or restarted worker reached a past barrier
            context.post(worker_peer(rank), BarrierOpen(number))
        elif is_repeat:
            missing = self._members.find_lagging(self._awaited, lambda other: other.barrier < number)
            context.post(worker_peer(rank), context.waiting_for(missing, number))
        else:
            context.set_idle([rank], True)
            self._on_waiting(rank)
        self.open_if_reached()
