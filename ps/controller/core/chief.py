"""Selection of the chief, the one worker that saves results."""

from __future__ import annotations

from ps.controller.core.context import ControllerContext
from ps.messages.state_transfer import ChiefChanged
from ps.types import WorkerId, worker_peer


class ChiefSelector:
    """The holder of the chief's rank. It is 0 at first, and moves only when that worker is dropped."""

    def __init__(self, context: ControllerContext) -> None:
        self._context = context
        self.rank = 0

    def on_join(self, rank: int) -> None:
        """Tell a joining worker if the chief has moved."""
        if self.rank:
            self._context.post(worker_peer(rank), ChiefChanged(WorkerId(self.rank)))

    def on_loss(self) -> None:
        """Make the lowest live rank the chief if the current one has been dropped."""
        members = self._context.members
        if members[self.rank].state == "lost" and not members[self.rank].is_reserved and members.live:
            self.rank = members.live[0]
            for rank in members.running():
                self._context.post(worker_peer(rank), ChiefChanged(WorkerId(self.rank)))
