"""Workers that dial each other: who and where; and that those which share a replica of the model end together."""

from __future__ import annotations

from collections.abc import Iterable

from ps.controller.core.actions import Send
from ps.controller.core.members import Members
from ps.messages import Partner, PartnerOver
from ps.types import Clock, WorkerId, worker_peer

HERE = "ipc:"  # begins places that only the controller's own machine reaches


class Parts:
    """The replicas of a job: ranks r * parts up to (r + 1) * parts are one.

    all_meet: each worker is one, and sends something to all others.
    """

    def __init__(self, members: Members, parts: int, all_meet: bool) -> None:
        self.members, self.parts, self._all_meet = members, parts, all_meet
        self._places: dict[int, str] = {}  # by rank
        self._through: dict[int, PartnerOver] = {}  # by rank
        self.whys: dict[int, str] = {}  # rank -> the loss for which it was asked to leave

    def _replica(self, rank: int) -> range:
        """The ranks of this one's replica."""
        first = rank - rank % self.parts
        return range(first, first + self.parts)

    def beside(self, rank: int) -> list[int]:
        """The other parts of this one's replica that are there; all others, where all meet."""
        ranks: Iterable[int] = sorted(self.members) if self._all_meet else self._replica(rank)
        return [one for one in ranks if one != rank and self.members[one].state == "running"]

    def is_refused(self, rank: int, place: str) -> str:
        """Why this rank cannot begin now, and listen there, in words; empty: it can."""
        member = self.members.get(rank)
        is_known = self._all_meet or rank in self.members
        others = [self._places[other] for other in self.beside(rank)] if is_known else []
        if any(other.startswith(HERE) != place.startswith(HERE) for other in others):
            return (
                f"worker {rank}: expected all workers that dial each other to reach the controller at its own "
                f"machine's loopback address, or none of them, got {place} beside {others[0]}; give each an address "
                "that all machines reach"
            )
        if self.parts == 1 or (member is not None and (member.state in ("expected", "running") or member.is_kept)):
            return ""
        return (
            f"workers: expected one of the run's {len(self.members)} ranks that others wait for, got {rank}: a part "
            "joins no replica that has begun; give --max-restarts, so that lost ones are waited for"
        )

    def begin(self, rank: int, place: str) -> list[Send]:
        """This worker is there, and is dialled at that place: it hears of the others, and they of it."""
        self._places[rank] = place
        through = [over for other, over in self._through.items() if other in self._replica(rank)]
        sends = [Send(worker_peer(rank), over) for over in through]
        for other in self.beside(rank):
            sends += [self._known(other, to=rank), self._known(rank, to=other)]
        return sends

    def _known(self, rank: int, to: int) -> Send:
        return Send(worker_peer(to), Partner(WorkerId(rank), self.members[rank].incarnation, self._places[rank]))

    def end(self, rank: int, why: str, is_lost: bool) -> list[Send]:
        """This one sends nothing more; where it was a part, and lost for good, its replica leaves."""
        others, is_lost = self.beside(rank), is_lost and not self._all_meet
        over = PartnerOver(WorkerId(rank), Clock(self.members[rank].clock), why, is_lost)
        if is_lost:
            self.whys |= dict.fromkeys(others, f"worker {rank}, a part of its replica, was lost: {why}")
        elif self.parts > 1:
            self._through[rank] = over
        return [Send(worker_peer(other), over) for other in others]

    def awaited(self, rank: int, by: int) -> int:
        """For whose mail this one waits. by: what it says; -1: whoever is furthest behind."""
        others = [one for one in self._replica(rank) if one != rank]
        return by if by in others or not others else min(others, key=lambda one: self.members[one].clock)
