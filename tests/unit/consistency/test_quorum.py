"""The `quorum` model commits the first n pushes of a round; late workers continue from the new version."""

from __future__ import annotations

from random import Random

import numpy as np
from hypothesis import given, settings
from hypothesis import strategies as st

from ps.consistency import Gather, consistency
from ps.server.core.log_records import Commit
from tests.scenarios.drive import ShardDriver


def test_cadence_commit_policy_and_gate() -> None:
    model = consistency("quorum:n=3")
    assert [model.commit(live) for live in (2, 3, 5)] == [Gather(min(live, 3), by="version") for live in (2, 3, 5)]
    assert not model.cadence.lazy and model.cadence.local_lr is None
    assert model.gate(np.array([1, 1]), np.array([0, 0]), np.array([0, 1]), False).tolist() == [False, True]


def test_first_n_pushes_commit_and_later_ones_are_rejected() -> None:
    shard = ShardDriver("quorum:n=2", workers=3)
    shard.step(2)
    assert "apply 0 -> v1: worker 0#1, worker 2#1; lr 0.1" in shard.step(0)
    assert "worker:1 <- verdicts 0#1 late v1" in shard.push(1)


def test_push_without_tick_does_not_count_toward_quorum() -> None:
    """Until a worker ticks, its contribution may be incomplete, so the commit rejects it."""
    shard = ShardDriver("quorum:n=2", workers=3)
    shard.push(1)
    shard.step(0)
    lines = shard.step(2)
    assert "apply 0 -> v1: worker 0#1, worker 2#1; lr 0.1, late worker 1#1" in lines
    assert "worker:1 <- verdicts 0#1 late v1" in lines
    assert "drop worker 1: 0#1" in lines


def test_late_worker_skips_to_newest_version() -> None:
    shard = ShardDriver("quorum:n=2", workers=3)
    for _ in range(4):
        for worker in (0, 2):
            shard.step(worker)
            shard.pull(worker)
    assert shard.push(1)[0] == "log refused worker 1: 0#1 v4"
    assert shard.tick(1) == ["worker:1 <- ticked 0 late"]
    assert shard.pull(1) == ["worker:1 <- values for pull 1: 0 v4; min clock 0; lr 0.1 x 1"]
    shard.step(1)
    assert "apply 0 -> v5: worker 0#5, worker 1#2; lr 0.1" in shard.step(0)


def test_push_during_commit_is_rejected_after_commit_finishes() -> None:
    shard = ShardDriver("quorum:n=1", workers=2)
    shard.push(0)
    shard.tick(0)
    assert shard.push(1) == ["keep worker 1: 0#1"], "no push result may be sent until the commit finishes"
    assert shard.tick(1) == ["worker:1 <- ticked 0 late"]
    lines = shard.applied()
    assert "log refused worker 1: 0#1 v1" in lines and "worker:1 <- verdicts 0#1 late v1" in lines
    assert "drop worker 1: 0#1" in lines


def test_pull_after_late_tick_bypasses_gate() -> None:
    """Otherwise, two workers could deadlock by waiting for each other's pushes on different slices."""
    shard = ShardDriver("quorum:n=2", workers=2)
    shard.step(0)
    assert shard.pull(0, id=1) == [], "worker 1 is missing in this round"
    lines = shard.pull(0, id=1, late=True)
    assert lines[-1] == "worker:0 <- values for pull 1: 0 v0; min clock 0; lr 0.1 x 1"


def test_quorum_shrinks_to_number_of_live_workers() -> None:
    shard = ShardDriver("quorum:n=2", workers=2)
    shard.step(0)
    assert "apply 0 -> v1: worker 0#1; lr 0.1" in shard.leave(1)


def test_two_clocks_in_one_open_round_add_up_and_count_as_one_worker() -> None:
    shard = ShardDriver("quorum:n=2", workers=3)
    shard.step(0)
    assert not [line for line in shard.step(0) if line.startswith("apply")]
    assert "apply 0 -> v1: worker 0#1, worker 0#2, worker 1#1; lr 0.1" in shard.step(1)


def test_slices_advance_independently() -> None:
    shard = ShardDriver("quorum:n=1", workers=2, slices=2)
    shard.push(0)
    shard.tick(0, number=[1, 2])
    shard.settle()
    assert shard.shard.ledger.version_S == [1, 0]


@settings(max_examples=20)
@given(n=st.integers(1, 4), seed=st.integers(0, 10**6))
def test_every_commit_has_n_distinct_workers_and_no_staleness(n: int, seed: int) -> None:
    random = Random(seed)
    shard = ShardDriver(f"quorum:n={n}", workers=4)
    phase = dict.fromkeys(range(4), "read")
    for _ in range(120):
        worker = random.randrange(4)
        if shard.applies and random.random() < 0.4:
            lines = shard.applied()
        elif phase[worker] == "read":
            lines, phase[worker] = shard.pull(worker), "reading"
        elif phase[worker] == "has values":
            lines, phase[worker] = shard.push(worker) + shard.tick(worker), "read"
        else:
            continue
        for reader in phase:
            if any(line.startswith(f"worker:{reader} <- values") for line in lines):
                phase[reader] = "has values"
    commits = [record for record in shard.records if isinstance(record, Commit)]
    assert len(commits) > 5
    for commit in commits:
        assert len({push.worker for push in commit.contributions}) == len(commit.contributions) == n
        assert commit.base == commit.version - 1
