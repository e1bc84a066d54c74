"""Who is waited for: found without looking through all workers each time."""

from __future__ import annotations

from collections.abc import Iterable
from random import Random

import pytest

from ps.controller.core.members import Member, Members

MANY = 500


def members(workers: int = MANY, keeps_places: bool = False) -> Members:
    """All have joined."""
    made = Members(workers, 10.0, 30.0, keeps_places)
    for rank in range(workers):
        made.move(rank, "running")
    return made


@pytest.mark.parametrize("order", [range(MANY), range(MANY - 1, -1, -1), Random(1).sample(range(MANY), MANY)])
def test_each_worker_is_looked_at_a_few_times_until_all_have_caught_up(order: Iterable[int]) -> None:
    all_of_them, looked, awaited = members(), 0, 0

    def is_behind(member: Member) -> bool:
        nonlocal looked
        looked += 1
        return member.barrier < 1

    for came, rank in enumerate(order, 1):
        all_of_them[rank].barrier = 1
        awaited = all_of_them.behind(awaited, is_behind)
        assert (awaited < 0) == (came == MANY)
    assert looked < 4 * MANY


def test_a_deadline_is_that_of_the_one_who_was_silent_longest_at_any_time() -> None:
    some, random = members(20), Random(1)
    for now in range(200):
        some[random.randrange(20)].heard = float(now)
        assert some.next_due() == min(member.heard for member in some.values()) + 10.0


@pytest.mark.parametrize("keeps_places", [True, False])
def test_who_is_live_is_what_the_states_say(keeps_places: bool) -> None:
    some, random = members(20, keeps_places), Random(1)
    waited_for = ("expected", "running", "lost") if keeps_places else ("expected", "running")
    for _ in range(300):
        rank = random.randrange(25)
        some.move(rank, random.choice(["running", "lost", "done"]))
        some.been_through(rank, random.randrange(4))
        live = [rank for rank, member in sorted(some.items()) if member.state in waited_for]
        through = sorted((some[rank].epoch for rank in live), reverse=True)
        assert some.live == live
        assert [some.epoch_of(count) for count in range(1, len(live) + 1)] == through
    some.give_up_places()
    assert some.live == [rank for rank, member in sorted(some.items()) if member.state == "running"]
