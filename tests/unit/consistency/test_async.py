"""The `async` model, and Downpour's communication schedule and warm start."""

from __future__ import annotations

import numpy as np
import pytest

from ps.consistency import Cadence, OnArrival, consistency
from ps.errors import ConfigError
from tests.scenarios.drive import ShardDriver


def is_answered(lines: list[str], worker: int) -> bool:
    return any(line.startswith(f"worker:{worker} <- values") for line in lines)


def test_cadence_commit_policy_and_gate() -> None:
    model = consistency("async")
    assert model.cadence == Cadence() and model.commit(4) == OnArrival(rate=0.25)
    assert model.gate(np.array([99]), np.array([0]), np.array([0]), False).tolist() == [True]


def test_reads_never_block() -> None:
    shard = ShardDriver("async", workers=3)
    for _ in range(10):
        shard.step(0)
        assert is_answered(shard.pull(0), 0)


def test_pushes_commit_in_arrival_order_with_their_staleness() -> None:
    shard = ShardDriver("async", workers=3)
    lines = shard.push(2) + shard.push(0) + shard.push(1) + shard.settle()
    assert [line for line in lines if line.startswith("apply")] == [
        "apply 0 -> v1: worker 2#1; lr 0.0333333",
        "apply 0 -> v2: worker 0#1; lr 0.0333333, staleness 1",
        "apply 0 -> v3: worker 1#1; lr 0.0333333, staleness 2",
    ]


def test_downpour_is_async_with_a_cadence() -> None:
    model = consistency("downpour:push_every=3,pull_every=5,local_lr=0.01")
    assert model.cadence == Cadence(push_every=3, pull_every=5, local_lr=0.01)
    assert consistency("downpour").gate(np.array([9]), np.array([0]), np.array([0]), False).tolist() == [True]


def test_warm_start_blocks_all_but_first_worker() -> None:
    shard = ShardDriver("downpour:warm_start=2", workers=3)
    assert is_answered(shard.pull(0), 0)
    assert shard.pull(1) == [] and shard.pull(2) == []
    assert not is_answered(shard.step(0), 1)
    assert is_answered(shard.step(0), 1)
    assert is_answered(shard.pull(2), 2)


def test_next_rank_continues_warm_start_when_first_worker_leaves() -> None:
    shard = ShardDriver("downpour:warm_start=2", workers=3)
    shard.pull(1)
    shard.pull(2)
    lines = shard.leave(0)
    assert is_answered(lines, 1) and not is_answered(lines, 2)


@pytest.mark.parametrize("option", ["push_every=0", "pull_every=0", "local_lr=-1", "warm_start=-1"])
def test_out_of_range_options_are_rejected(option: str) -> None:
    with pytest.raises(ConfigError, match=r"consistency: downpour: .*expected greater than or equal to"):
        consistency(f"downpour:{option}")
