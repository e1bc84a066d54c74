"""The `ssp` model bounds how far a reading worker can be ahead of the slowest worker."""

from __future__ import annotations

from random import Random

import numpy as np
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from ps.consistency import OnArrival, consistency
from ps.errors import ConfigError
from ps.server.core.log_records import Commit
from tests.scenarios.drive import ShardDriver


def is_answered(lines: list[str], worker: int = 0) -> bool:
    return any(line.startswith(f"worker:{worker} <- values") for line in lines)


def ticks(shard: ShardDriver, worker: int, clocks: int) -> list[str]:
    """Advance a worker by `clocks` clocks without pushing."""
    return [line for _ in range(clocks) for line in shard.tick(worker)]


def test_cadence_commit_policy_and_gate() -> None:
    model = consistency("ssp:staleness=2")
    assert model.cadence.lazy and model.cadence.push_every == model.cadence.pull_every == 1
    assert model.commit(4) == OnArrival(rate=0.25)
    clocks, min_clocks = np.array([0, 2, 3, 5]), np.array([0, 0, 0, 3])
    assert model.gate(clocks, min_clocks, np.zeros(4, np.int64), False).tolist() == [True, True, False, True]


@pytest.mark.parametrize("staleness", [0, 1, 3])
def test_fast_worker_blocks_until_slowest_catches_up(staleness: int) -> None:
    shard = ShardDriver(f"ssp:staleness={staleness}", workers=2, slices=3)
    ticks(shard, worker=0, clocks=staleness)
    assert is_answered(shard.pull(0, slices=[0, 2])), "a lead equal to the bound is allowed"
    ticks(shard, worker=0, clocks=1)
    assert shard.pull(0, slices=[0, 2]) == []
    assert is_answered(ticks(shard, worker=1, clocks=1))


def test_slowest_worker_never_blocks() -> None:
    shard = ShardDriver("ssp:staleness=0", workers=3)
    ticks(shard, worker=0, clocks=9)
    ticks(shard, worker=1, clocks=4)
    assert is_answered(shard.pull(2), worker=2)


def test_large_bound_never_blocks() -> None:
    shard = ShardDriver(f"ssp:staleness={2**62}")
    ticks(shard, worker=0, clocks=50)
    assert is_answered(shard.pull(0))


def test_zero_staleness_differs_from_bsp() -> None:
    """Pushes still commit individually, so a read can include pushes from the reader's current clock."""
    shard = ShardDriver("ssp:staleness=0")
    shard.step(0)
    shard.push(1)
    assert shard.settle() == ["log commit 0 v2", "worker:1 <- verdicts 0#1 applied v2"]
    assert shard.pull(1) == ["worker:1 <- values for pull 1: 0 v2; min clock 0; lr 0.1 x 0.5"]


def test_clock_finishes_only_after_its_pushes_are_applied() -> None:
    shard = ShardDriver("ssp:staleness=0")
    shard.step(0)
    shard.pull(0)
    shard.push(1)
    assert not is_answered(shard.tick(1)), "worker 1's push is still being applied"
    assert is_answered(shard.applied())


def test_clocks_are_tracked_per_slice() -> None:
    shard = ShardDriver("ssp:staleness=0", slices=2)
    shard.step(0)
    shard.tick(1, number=[0, 1])
    assert is_answered(shard.pull(0, slices=[0]))
    assert not is_answered(shard.pull(0, slices=[0, 1])), "worker 1 has not delivered slice 1"


def test_negative_staleness_is_rejected() -> None:
    with pytest.raises(ConfigError, match="consistency: ssp: staleness: expected greater than or equal to 0, got '-1'"):
        consistency("ssp:staleness=-1")


@settings(max_examples=20)
@given(staleness=st.integers(0, 3), seed=st.integers(0, 10**6))
def test_read_includes_all_guaranteed_updates(staleness: int, seed: int) -> None:
    """A read at clock c includes all updates up to clock c - s - 1, and the reader's own (Ho et al., section 3)."""
    random = Random(seed)
    shard = ShardDriver(f"ssp:staleness={staleness}", workers=3)
    clock_of: dict[tuple[int, int], int] = {}  # (worker, push number) -> clock of the update
    waiting: dict[int, int] = {}  # reader -> its clock
    reads = 0

    def check_reads(lines: list[str]) -> None:
        nonlocal reads
        for reader in [reader for reader in waiting if is_answered(lines, reader)]:
            clock = waiting.pop(reader)
            reads += 1
            assert clock - int(shard.shard.ledger.min_clock_S()[0]) <= staleness
            commits = [record for record in shard.records if isinstance(record, Commit)][
                : shard.workers[reader].base[0]
            ]
            included = {(push.worker, push.seq) for commit in commits for push in commit.contributions}
            required = {
                push
                for push, push_clock in clock_of.items()
                if push_clock < clock - staleness or (push[0] == reader and push_clock < clock)
            }
            assert required <= included

    for _ in range(100):
        runnable = [worker for worker in range(3) if worker not in waiting]
        assert runnable or shard.applies, "deadlock: all workers are blocked"
        if shard.applies and (not runnable or random.random() < 0.3):
            check_reads(shard.applied())
            continue
        worker = random.choice(runnable)
        worker_state = shard.workers[worker]
        for _ in range(random.randrange(3)):
            clock_of[worker, worker_state.number.get(0, 0) + 1] = worker_state.clock
            check_reads(shard.push(worker))
        check_reads(shard.tick(worker))
        waiting[worker] = worker_state.clock
        check_reads(shard.pull(worker))
    assert reads > 20
