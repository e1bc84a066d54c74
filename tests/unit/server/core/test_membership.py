"""The shard state machine: workers that join, leave or are lost, and slices added during a run."""

from __future__ import annotations

import numpy as np
import pytest

from ps.errors import PeerError
from ps.messages import PlaceSlices, Spec, WorkerLost
from ps.types import WorkerId
from tests.scenarios.drive import ShardDriver, messages_to, pull_replies

# ---- members --------------------------------------------------------------------------------------------------------


def test_joining_worker_participates_from_open_clock() -> None:
    driver = ShardDriver("bsp")
    for worker in (0, 1, 0, 1):
        driver.step(worker)
    assert driver.join(2)[-1] == "worker:2 <- welcome as joiner, clock 2: 0#0 clock 2"
    driver.step(0)
    driver.step(1)
    assert driver.shard.ledger.version_S == [2], "the round must wait for the new worker"
    assert "apply 0 -> v3: worker 0#3, worker 1#3, worker 2#1; lr 0.1" in driver.step(2)


def test_join_does_not_lower_min_clock() -> None:
    driver = ShardDriver("ssp:staleness=0")
    for worker in (0, 1, 0, 1, 0):
        driver.step(worker)
    driver.join(2)
    assert driver.shard.ledger.min_clock_S() == [2]
    assert driver.workers[2].clock == 2


def test_departed_worker_no_longer_limits_min_clock() -> None:
    driver = ShardDriver("ssp:staleness=0")
    driver.step(0)
    driver.pull(0)
    lines = driver.leave(1)
    assert messages_to(lines, "worker:1") == ["leave done"] and pull_replies(lines, 0) == ["0 v1"]
    assert driver.leave(1) == ["worker:1 <- leave done"]


def test_finished_round_of_departed_worker_is_committed() -> None:
    driver = ShardDriver("bsp")
    driver.step(0)
    driver.leave(0)
    assert "apply 0 -> v1: worker 0#1, worker 1#1; lr 0.1" in driver.step(1)


def test_unfinished_round_of_lost_worker_is_discarded() -> None:
    driver = ShardDriver("bsp")
    driver.push(0)
    driver.step(1)
    assert driver.lost(0) == [
        "drop worker 0 above: 0#0",
        "log left worker 0, incarnation 1",
        "apply 0 -> v1: worker 1#1; lr 0.1",
    ]


def test_lost_worker_stays_member_when_run_waits_for_it() -> None:
    driver = ShardDriver("bsp")
    driver.step(1)
    assert driver.lost(0, wait=True) == []
    assert driver.push(0)[0] == "keep worker 0: 0#1"


def test_loss_notice_for_old_incarnation_is_ignored() -> None:
    driver = ShardDriver("bsp")
    driver.join(0, incarnation=2)
    assert driver.lost(0, incarnation=1) == []


def test_lost_worker_rejoins_with_continuing_sequence_numbers() -> None:
    driver = ShardDriver("bsp")
    driver.step(0)
    driver.step(1)
    driver.push(0)
    driver.lost(0)
    driver.step(1)
    assert driver.join(0, incarnation=2)[-1] == "worker:0 <- welcome as joiner, clock 2: 0#1 clock 2"


def test_restart_drops_queued_pushes_but_not_push_in_flight() -> None:
    driver = ShardDriver("async")
    for _ in range(3):
        driver.push(0)
    assert driver.join(0, incarnation=2)[0] == "drop worker 0 above: 0#1"
    assert driver.settle() == ["log commit 0 v1", "worker:0 <- verdicts 0#1 applied v1"]
    assert "keep worker 0: 0#2" in driver.push(0)


def test_restarted_worker_resumes_at_first_unfinished_clock() -> None:
    driver = ShardDriver("bsp", slices=2, keep=True)
    driver.push(0, slices=[0])
    driver.tick(0, number=[1, 1])
    driver.step(1)
    assert driver.shard.ledger.version_S == [1, 0], "slice 1 has lost its push"
    assert driver.join(0, incarnation=2)[-1] == "worker:0 <- welcome, clock 0: 0#1 clock 1, 1#0 clock 0"
    assert pull_replies(driver.pull(0), 0) == ["0 v0, 1 v0"], "exactly the versions of its clock"
    assert "apply 1 -> v1: worker 0#1, worker 1#1; lr 0.1" in driver.push(0, slices=[1]) + driver.tick(0)


def test_retained_versions_are_pruned_once_all_shards_commit() -> None:
    driver = ShardDriver("bsp", slices=2, keep=True)
    driver.push(0, slices=[0])
    driver.tick(0, number=[1, 1])
    assert "controller <- committed clock 1" not in driver.step(1)
    lines = driver.push(0, slices=[1], clock=0) + driver.settle()
    assert "controller <- committed clock 1" in lines
    assert pull_replies(driver.pull(0, clock=0), 0) == ["0 v0, 1 v0"]
    assert driver.committed_by_all(1) == ["forget below 0 v1, 1 v1"]
    assert driver.pull(0, clock=0) == [], "no live worker needs this version"


def test_restarted_worker_reads_current_version_without_retention() -> None:
    driver = ShardDriver("bsp", slices=2)
    driver.push(0, slices=[0])
    driver.tick(0, number=[1, 1])
    driver.step(1)
    driver.join(0, incarnation=2)
    assert pull_replies(driver.pull(0), 0) == ["0 v1, 1 v0"]


# ---- new slices in mid-run ------------------------------------------------------------------------------------------


@pytest.mark.parametrize("model", ["bsp", "ssp:staleness=0", "quorum:n=2", "local:every=1,local_lr=0.1", "async"])
def test_slices_can_be_added_during_run(model: str) -> None:
    driver = ShardDriver(model)
    for worker in (0, 1, 0, 1):
        driver.step(worker)
        driver.pull(worker)
    assert driver.place()[-1] == "controller <- placed, epoch 2"
    driver.pull(1)
    lines = driver.init(0, slices=[1]) + driver.settle() + driver.pull(0)
    assert len(pull_replies(lines, 0)) == len(pull_replies(lines, 1)) == 1
    for worker in (0, 1):
        assert "ticked 2" in messages_to(driver.step(worker), f"worker:{worker}")
    assert len(pull_replies(driver.pull(0), 0)) == 1


def test_new_slices_do_not_disturb_a_commit_in_flight() -> None:
    driver = ShardDriver("bsp")
    driver.step(0)
    driver.push(1)
    driver.tick(1)
    driver.place()
    assert driver.push(0, slices=[0]) == ["keep worker 0: 0#2", "worker:0 <- verdicts 0#2 gathered"]
    driver.settle()
    assert driver.shard.ledger.version_S == [1, 1] and driver.shard.ledger.steps_S == [1, 0]


def test_new_slices_do_not_block_open_tick() -> None:
    driver = ShardDriver("bsp")
    driver.tick(0, clock=0, number=1)
    driver.place()
    assert "ticked 0" in messages_to(driver.push(0, slices=[0], clock=0, number=1), "worker:0")


def test_pulls_of_new_slices_open_without_another_tick() -> None:
    """A message between placement and initialization must not make the shard skip a round that needs no pushes."""
    driver = ShardDriver("quorum:n=2")
    for worker in (0, 1):
        driver.step(worker)
    for worker in (0, 1):
        driver.pull(worker)
    driver.place()
    driver.push(1, slices=[0])
    driver.pull(1)
    assert len(pull_replies(driver.init(0, slices=[1]) + driver.settle(), 1)) == 1


def test_duplicate_placement_is_idempotent() -> None:
    driver = ShardDriver("bsp", slices=0)
    spec = Spec("w", (64, 64), "float32", 1.0, None, None, None, False, 1 << 20)
    placed = PlaceSlices(0, (spec,), 1, np.array([0]))
    assert driver.handle(placed) == ["log added 0 at v0", "controller <- placed, epoch 1"]
    assert driver.handle(placed) == ["controller <- placed, epoch 1"]


def test_inconsistent_placement_is_rejected() -> None:
    spec = Spec("w", (64, 64), "float32", 1.0, None, None, None, False, 1 << 20)
    with pytest.raises(PeerError, match="placement map: expected 1 new slices, got 2"):
        ShardDriver("bsp", slices=0).handle(PlaceSlices(0, (spec,), 1, np.array([0, 0])))
    with pytest.raises(PeerError, match="controller: parameter 'w': expected a new name"):
        ShardDriver("bsp", slices=0).handle(PlaceSlices(0, (spec, spec), 1, np.array([0, 0])))


def test_first_initial_values_win() -> None:
    driver = ShardDriver("async", workers=2, slices=0)
    driver.place(2)
    assert driver.init(0, slices=[0])[:2] == ["store 0", "log initialised 0"]
    assert driver.init(1)[:2] == ["store 1", "log initialised 1"]
    assert driver.init(1) == ["worker:1 <- init done 0,1"]


def test_progress_of_lost_worker_is_reported_after_its_successor_has_joined() -> None:
    driver = ShardDriver("async")
    for worker in (0, 0, *[1] * 9):
        driver.step(worker)
    driver.lost(0)
    driver.join(0, incarnation=2)  # at clock 9
    actions = driver.shard.handle(WorkerLost(WorkerId(0), 1, False, True), 0.0)
    assert [(action.body.finished, action.body.touched) for action in actions] == [(2, 2)]
