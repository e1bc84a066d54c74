"""The shard state machine: pull replies, blocked pulls and learning rates."""

from __future__ import annotations

from ps.messages import Read
from ps.types import PeerId
from tests.scenarios.drive import ShardDriver, format_action, pull_replies

READER = PeerId("reader:0")


# ---- pulls ----------------------------------------------------------------------------------------------------------


def test_pull_reply_has_versions_min_clock_and_lr() -> None:
    driver = ShardDriver("async", workers=2, slices=2)
    driver.step(0)
    driver.step(1, slices=[1])
    assert driver.pull(0) == ["worker:0 <- values for pull 1: 0 v1, 1 v2; min clock 1; lr 0.1 x 0.5"]
    assert driver.pull(0, slices=[1]) == ["worker:0 <- values for pull 2: 1 v2; min clock 1; lr 0.1 x 0.5"]


def test_pull_sees_own_pushes() -> None:
    driver = ShardDriver("async", workers=2)
    assert driver.pull(0, number=1) == [], "the pull overtook the push"
    driver.push(0, number=1)
    assert pull_replies(driver.applied(), 0) == ["0 v1"]


def test_pull_waits_for_preceding_tick() -> None:
    driver = ShardDriver("async", workers=1)
    assert driver.pull(0, clock=1) == []
    assert pull_replies(driver.tick(0), 0) == ["0 v0"]


def test_pull_waits_only_for_open_clock_on_its_slices() -> None:
    driver = ShardDriver("async", workers=1, slices=2)
    driver.tick(0, number=[1, 0])
    assert pull_replies(driver.pull(0, slices=[1], number=0), 0) == ["1 v0"]
    assert driver.pull(0, slices=[0], number=0) == []
    assert pull_replies(driver.push(0, slices=[0], number=1, clock=0) + driver.settle(), 0) == ["0 v1"]


def test_commit_unblocks_pull_waiting_for_version() -> None:
    driver = ShardDriver("downpour:warm_start=2", workers=2, slices=2)
    assert driver.pull(1) == []
    driver.push(0)
    assert pull_replies(driver.applied(), 1) == []
    driver.push(0)
    assert pull_replies(driver.applied(), 1) == ["0 v2, 1 v2"]


def test_pull_waits_for_initial_values_and_reports_it() -> None:
    driver = ShardDriver("async", workers=2, slices=0)
    driver.place(2)
    driver.join(0)
    driver.init(0, slices=[0])
    assert driver.pull(0, id=1) == []
    assert driver.ask_pull(0, id=1)[0] == "worker:0 <- waiting for worker -1 at clock 0 on 1, silent 0 s"
    assert pull_replies(driver.init(0), 0) == ["0 v0, 1 v0"]


def test_pull_query_reports_blocking_worker() -> None:
    driver = ShardDriver("ssp:staleness=0", workers=3)
    driver.now = 4.0
    driver.step(1)
    driver.now = 10.0
    driver.step(0)
    driver.pull(0, id=1)
    driver.now = 13.0
    assert driver.ask_pull(0, id=1)[0] == "worker:0 <- waiting for worker 2 at clock 0 on 0, silent 13 s"
    assert driver.ask_pull(0, id=1)[1:] == ["worker:0 <- pull 1 has 1 parked"]
    assert pull_replies(driver.step(2), 0) == ["0 v3"]
    assert driver.ask_pull(0, id=1) == ["worker:0 <- pull 1 has 0 parked"], "a query never repeats the values"


def test_blocker_that_never_joined_has_no_silence_time() -> None:
    driver = ShardDriver("ssp:staleness=0", workers=2, slices=0)
    driver.place()
    driver.join(0)
    driver.init(0)
    driver.step(0)
    driver.pull(0, id=1)
    assert driver.ask_pull(0, id=1)[0] == "worker:0 <- waiting for worker 1 at clock 0 on 0, silent -1 s"


def test_pull_blocked_by_own_push_reports_itself() -> None:
    driver = ShardDriver("async", workers=2)
    driver.pull(0, id=1, number=1)
    assert driver.ask_pull(0, id=1)[0] == "worker:0 <- waiting for worker 0 at clock 0 on 0, silent 0 s"
    driver.pull(0, id=2, slices=[], clock=3)
    assert driver.ask_pull(0, id=2)[0] == "worker:0 <- waiting for worker 0 at clock 0 on -1, silent 0 s"


def test_abandoned_pull_is_dropped() -> None:
    driver = ShardDriver("ssp:staleness=0")
    driver.step(0)
    driver.pull(0, id=1)
    driver.pull(0, id=2, oldest=2)
    lines = driver.step(1)
    assert [line.split(":")[1] for line in lines if "values" in line] == ["0 <- values for pull 2"]
    assert driver.pull(0, id=1, oldest=1) == [], "a late duplicate is ignored"


def test_pull_wait_time_and_blocker_are_measured() -> None:
    driver = ShardDriver("ssp:staleness=0")
    driver.step(0)
    driver.pull(0)
    driver.now = 2.5
    assert "waited worker 0: 2.5 s for worker 1" in driver.step(1)


def test_reader_gets_current_values_without_gating() -> None:
    driver = ShardDriver("bsp", slices=0)
    driver.place(2)
    assert driver.shard.read(READER, Read(7, [0, 1]), 0.0) == [], "uninitialized slices get no reply"
    driver.init(0)
    lines = [format_action(action) for action in driver.shard.read(READER, Read(8, [1]), 0.0)]
    assert lines == ["reader:0 <- values for pull 8: 1 v0; min clock 0; lr 0.1 x 1"]


# ---- learning rate --------------------------------------------------------------------------------------------------


def test_set_lr_takes_effect_at_its_clock() -> None:
    driver = ShardDriver("bsp", workers=1)
    assert driver.set_lr(0.5, clock=1) == ["log lr 0.5 from clock 1", "controller <- confirmed 1"]
    assert "apply 0 -> v1: worker 0#1; lr 0.1" in driver.step(0)
    assert "apply 0 -> v2: worker 0#2; lr 0.5" in driver.step(0)
    assert driver.pull(0) == ["worker:0 <- values for pull 1: 0 v2; min clock 2; lr 0.5 x 1"]


def test_async_lr_divisor_counts_finished_but_not_lost_workers() -> None:
    driver = ShardDriver("async", workers=4)
    assert "apply 0 -> v1: worker 0#1; lr 0.025" in driver.step(0)
    driver.leave(3)
    driver.leave(2)
    driver.pull(0)
    assert "apply 0 -> v2: worker 0#2; lr 0.025" in driver.step(0)
    driver.lost(1)
    driver.pull(0)
    assert f"apply 0 -> v3: worker 0#3; lr {0.1 / 3:g}" in "; ".join(driver.step(0))


# ---- delay compensation ---------------------------------------------------------------------------------------------


def test_pulls_are_logged_for_delay_compensation() -> None:
    driver = ShardDriver("async", slices=2, rule="dcasgd:lam=0.1+sgd:lr=0.1")
    assert driver.pull(1, slices=[1])[-1] == "log sent worker 1: 1"
