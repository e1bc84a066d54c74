"""The incremental membership indexes agree with full scans and avoid their cost."""

from __future__ import annotations

from collections.abc import Iterable
from random import Random

import pytest

from ps.controller.core.members import Members, WorkerRecord

WORKERS = 500


def make_members(workers: int = WORKERS, reserves_ranks: bool = False) -> Members:
    """Create a membership table in which all workers are running."""
    members = Members(workers, 10.0, 30.0, reserves_ranks)
    for rank in range(workers):
        members.set_state(rank, "running")
    return members


@pytest.mark.parametrize(
    "order", [range(WORKERS), range(WORKERS - 1, -1, -1), Random(1).sample(range(WORKERS), WORKERS)]
)
def test_barrier_check_visits_each_worker_a_constant_number_of_times(order: Iterable[int]) -> None:
    members, visits, awaited = make_members(), 0, 0

    def is_behind(member: WorkerRecord) -> bool:
        nonlocal visits
        visits += 1
        return member.barrier < 1

    for arrived, rank in enumerate(order, 1):
        members[rank].barrier = 1
        awaited = members.find_lagging(awaited, is_behind)
        assert (awaited < 0) == (arrived == WORKERS)
    assert visits < 4 * WORKERS


def test_next_deadline_belongs_to_longest_silent_worker() -> None:
    members, random = make_members(20), Random(1)
    for now in range(200):
        members[random.randrange(20)].last_seen = float(now)
        assert members.next_deadline() == min(member.last_seen for member in members.values()) + 10.0


@pytest.mark.parametrize("reserves_ranks", [True, False])
def test_live_ranks_and_epochs_match_member_states(reserves_ranks: bool) -> None:
    members, random = make_members(20, reserves_ranks), Random(1)
    waited_for = ("expected", "running", "lost") if reserves_ranks else ("expected", "running")
    for _ in range(300):
        rank = random.randrange(25)
        members.set_state(rank, random.choice(["running", "lost", "done"]))
        members.finish_epoch(rank, random.randrange(4))
        live = [rank for rank, member in sorted(members.items()) if member.state in waited_for]
        epochs = sorted((members[rank].epoch for rank in live), reverse=True)
        assert members.live == live
        assert [members.epoch_finished_by(count) for count in range(1, len(live) + 1)] == epochs
    members.release_reserved()
    assert members.live == [rank for rank, member in sorted(members.items()) if member.state == "running"]
