"""What workers say of one batch of parameters, who is the odd one out, and where two of them part, in words."""

from __future__ import annotations

from dataclasses import fields
from typing import NamedTuple

import numpy as np

from ps.messages import IN_ORDER, Spec
from ps.types import Int64

SAID = {"first": "init"}  # fields whose name scripts do not know


class Claim(NamedTuple):
    """Parameters and the optimizer for them, as one worker asks for them."""

    specs: tuple[Spec, ...]
    optimizer: str


class Claims:
    """Of one batch: each claim and the ranks that have made it. The first is in force, and can lose by majority."""

    def __init__(self, first: Claim) -> None:
        self.all = [first]
        self.ranks: list[set[int]] = [set()]
        self._order: dict[int, Int64] = {}

    def take(self, rank: int, claim: Claim) -> bool:
        """Notes what this worker says; whether it is what is in force, in whatever order."""
        for ranks in self.ranks[1:]:
            ranks.discard(rank)
        place = next((place for place, known in enumerate(self.all) if _is_same(known, claim)), len(self.all))
        if place == len(self.all):
            self.all.append(claim)
            self.ranks.append(set())
        self.ranks[place].add(rank)
        if not place and claim.specs != self.all[0].specs:
            places = {spec.name: place for place, spec in enumerate(claim.specs)}
            self._order[rank] = np.array([places[spec.name] for spec in self.all[0].specs])
        return not place

    def wrong(self, claim: Claim, like: str) -> str:
        """Where this claim parts from what is in force, in words; empty: it does not."""
        if _is_same(self.all[0], claim):
            return ""
        anew = "begin anew: --resume never"
        if any(spec.buckets for spec in claim.specs):
            anew += "; tables can take their rows along, see psctl checkpoints --export and ps.Table(start=)"
        return f"register: {difference(self.all[0], claim, like)}, or {anew}"

    def order_of(self, rank: int) -> Int64:
        """Where in the worker's own batch each parameter stands; empty where it has the order that is in force."""
        return self._order.pop(rank, IN_ORDER)

    @property
    def differ(self) -> bool:
        """Some worker says something else than what is in force."""
        return any(self.ranks[1:])

    @property
    def heard(self) -> set[int]:
        """Ranks that have made a claim."""
        return set().union(*self.ranks)

    def winner(self, all_have_come: bool) -> int:
        """The claim that most have made; -1 while others may still decide. Of equally many the one in force."""
        counts = [len(ranks) for ranks in self.ranks]
        most = max(counts)
        return counts.index(most) if all_have_come or (most > 1 and counts.count(most) == 1) else -1

    def drop_others(self) -> None:
        """Who was refused may ask again, for what is in force."""
        for ranks in self.ranks[1:]:
            ranks.clear()

    def against(self, rank: int, winner: int) -> str:
        """What this worker, whose claim has lost, is to hear."""
        mine = next(place for place, ranks in enumerate(self.ranks) if rank in ranks and place != winner)
        others = sorted(self.ranks[winner] - {rank})
        like = f"like worker {others[0]}" if len(others) == 1 else "like the other workers" if others else "as before"
        return f"worker {rank}: register: {difference(self.all[winner], self.all[mine], like)}"


def _is_same(known: Claim, got: Claim) -> bool:
    if known.optimizer != got.optimizer or len(known.specs) != len(got.specs):
        return False
    return known.specs == got.specs or {s.name: s for s in known.specs} == {s.name: s for s in got.specs}


def difference(known: Claim, got: Claim, like: str) -> str:
    """Where two claims part, in words. like: who has made the known one."""
    if known.optimizer != got.optimizer:
        return f"optimizer: expected {known.optimizer or 'none'} {like}, got {got.optimizer or 'none'}"
    theirs = {spec.name: spec for spec in got.specs}
    for mine in known.specs:
        spec = theirs.get(mine.name, mine)
        if (mine.shape, mine.dtype) != (spec.shape, spec.dtype):
            both = (f"shape {one.shape} {one.dtype}" for one in (mine, spec))
            return _told(f"parameter {mine.name!r}", like, *both)
        if mine != spec:
            unlike = [f.name for f in fields(Spec) if getattr(mine, f.name) != getattr(spec, f.name)]
            both = (", ".join(f"{SAID.get(n, n)}={getattr(one, n)!r}" for n in unlike) for one in (mine, spec))
            return _told(f"parameter {mine.name!r}: options", like, *both)
    names = {spec.name for spec in known.specs}
    missing = [repr(spec.name) for spec in known.specs if spec.name not in theirs]
    more = [repr(spec.name) for spec in got.specs if spec.name not in names]
    if missing and more:
        return _told("batch", like, _some(missing), _some(more))
    what = f"without {_some(missing)}" if missing else f"with {_some(more)} on top"
    return _told("batch", like, f"{len(known.specs)} parameters", f"{len(got.specs)}, {what}")


def _some(names: list[str]) -> str:
    return ", ".join(names[:3]) + (f" and {len(names) - 3} more" if len(names) > 3 else "")


def _told(what: str, like: str, expected: str, got: str) -> str:
    return f"{what}: expected {expected} {like}, got {got}; register the same parameters everywhere"
