"""Whom the controller counts on: where each worker stands, whom others wait for, who is due to be missed.

Nothing in here looks through all workers for a message of one: W workers that each say something cost W, not W x W.
"""

from __future__ import annotations

from bisect import bisect_left, insort
from collections import Counter
from collections.abc import Callable, Iterable
from dataclasses import dataclass, field
from heapq import heappop, heappush, heapreplace
from typing import Literal

from ps.types import PeerId

State = Literal["expected", "running", "lost", "done"]


@dataclass(slots=True)
class Member:
    """What the controller knows of one worker rank."""

    incarnation: int = 0
    state: State = "expected"
    is_kept: bool = False  # it is lost, and its place waits for another one
    peer: PeerId | None = None  # at which its incarnation has joined
    heard: float = 0.0
    clock: int = 0
    epoch: int = -1  # last data epoch it has been through
    registered: bool = False  # the first batch; who comes on top of those that the run began with is not waited for
    barrier: int = 0  # last barrier reached
    first_barrier: int = 0  # opened before it came for the first time
    opening: int = 0  # barriers that its script comes to before its first clock
    logged: dict[str, float] = field(default_factory=dict)
    logged_clock: int = 0


class Members(dict[int, Member]):
    """By rank. live: ranks that others may have to wait for, ascending. keeps_places: who is lost is one of them; else
    only where fewer than `least` would be left.

    lease_s: seconds without progress after which a worker is missed; restart_s: those that a lost one has to come back.
    """

    def __init__(self, workers: int, lease_s: float, restart_s: float, keeps_places: bool, least: int = 0) -> None:
        super().__init__((rank, Member()) for rank in range(workers))
        self.lease_s, self.restart_s, self.keeps_places = lease_s, restart_s, keeps_places
        self.least = least
        self.live = list(range(workers))
        self.highest = workers - 1  # rank of all so far
        self.states: Counter[State] = Counter({"expected": workers})
        self._due: list[tuple[float, int]] = []  # a heap; an entry may be early, and is put right when it comes up
        self._epochs: Counter[int] = Counter(
            {-1: workers}
        )  # last data epoch -> how many live ones have been through it
        self._free = 0  # no rank below is expected

    def move(self, rank: int, state: State) -> Member:
        """The member of this rank, a new one where there is none, in this state from now on."""
        member = self.get(rank)
        if member is None:
            member = self[rank] = Member(registered=True)
            self.highest = max(self.highest, rank)
        else:
            self.states[member.state] -= 1
            self._uncount(rank, member)
        member.state = state
        member.is_kept = state == "lost" and (self.keeps_places or len(self.live) + self.states["done"] < self.least)
        self.states[state] += 1
        if self._is_live(member):
            insort(self.live, rank)
            self._epochs[member.epoch] += 1
        if (due := self._due_at(member)) < float("inf"):
            heappush(self._due, (due, rank))
        return member

    def give_up_places(self) -> None:
        """Nobody waits for those that are lost any more."""
        self.keeps_places, self.least = False, 0
        for rank in [rank for rank in self.live if self[rank].is_kept]:
            self._uncount(rank, self[rank])
            self[rank].is_kept = False

    def free(self) -> int:
        """The rank for one that asks for any: others wait for who is lost, then for who has not come."""
        if self.states["lost"] and (kept := next((rank for rank in self.live if self[rank].is_kept), -1)) >= 0:
            return kept
        if self.states["expected"]:
            self._free = next(rank for rank in _onwards(self.live, self._free) if self[rank].state == "expected")
            return self._free
        return self.highest + 1

    # ---- whom to wait for -------------------------------------------------------------------------------------------

    def behind(self, since: int, is_behind: Callable[[Member], bool]) -> int:
        """A live rank of which this is true, -1 without any; looked for from the rank `since` on, around the end.

        Who asks with the last answer passes over each rank once until all have caught up.
        """
        return next((rank for rank in _onwards(self.live, since) if is_behind(self[rank])), -1)

    def been_through(self, rank: int, epoch: int) -> None:
        """This one has finished its part of the data epoch."""
        member = self[rank]
        if self._is_live(member):
            self._epochs[member.epoch] -= 1
            self._epochs[epoch] += 1
        member.epoch = epoch

    def epoch_of(self, count: int) -> int:
        """The last data epoch that so many live ones have been through; -1: none."""
        self._epochs = +self._epochs
        for epoch in sorted(self._epochs, reverse=True):
            count -= self._epochs[epoch]
            if count <= 0:
                return epoch
        return -1

    # ---- deadlines --------------------------------------------------------------------------------------------------

    def next_due(self) -> float:
        """When the first one will be missed, unless it is heard before."""
        while self._due:
            at, rank = self._due[0]
            due = self._due_at(self[rank])
            if due == at:
                return at
            if due == float("inf"):
                heappop(self._due)
            else:
                heapreplace(self._due, (due, rank))
        return float("inf")

    def excuse(self, now: float) -> None:
        """Nobody could be heard until now: all deadlines begin anew."""
        for member in self.values():
            member.heard = now

    def _due_at(self, member: Member) -> float:
        if member.state == "running":
            return member.heard + self.lease_s
        return member.heard + self.restart_s if member.is_kept else float("inf")

    def _is_live(self, member: Member) -> bool:
        return member.state in ("expected", "running") or member.is_kept

    def _uncount(self, rank: int, member: Member) -> None:
        place = bisect_left(self.live, rank)
        if place < len(self.live) and self.live[place] == rank:
            del self.live[place]
            self._epochs[member.epoch] -= 1


def _onwards(ranks: list[int], since: int) -> Iterable[int]:
    """All of these ascending ranks, from `since` on, around the end."""
    first = bisect_left(ranks, since)
    return (ranks[(first + step) % len(ranks)] for step in range(len(ranks)))
