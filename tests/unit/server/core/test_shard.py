"""The shard state machine: exactly-once pushes, fencing and closing clocks. See tests/unit/consistency for gating.

`ShardDriver` returns one line per action, in which `2#5` is the push with sequence number 5 on slice 2.
"""

from __future__ import annotations

from collections.abc import Callable

import numpy as np
import pytest

from ps.errors import PeerError
from ps.messages import Done, Push, Waiting
from ps.types import Clock, WorkerId
from tests.scenarios.drive import ShardDriver, format_action, messages_to

# ---- exactly once ---------------------------------------------------------------------------------------------------


def test_push_is_retained_applied_and_acknowledged() -> None:
    driver = ShardDriver("async", workers=1)
    assert driver.push(0) == ["keep worker 0: 0#1", "apply 0 -> v1: worker 0#1; lr 0.1"]
    assert driver.applied() == ["log commit 0 v1", "worker:0 <- verdicts 0#1 applied v1"]


def test_sequence_gap_is_reported() -> None:
    driver = ShardDriver("async", workers=1)
    driver.push(0, number=1)
    assert driver.push(0, number=3) == ["worker:0 <- gap, last taken 0#1"]
    assert "keep worker 0: 0#2" in driver.push(0, number=2)
    assert "keep worker 0: 0#3" in driver.push(0, number=3)


def test_slices_of_one_push_are_handled_independently() -> None:
    driver = ShardDriver("async", workers=1, slices=3)
    driver.push(0, slices=[0], number=1)
    driver.settle()
    lines = driver.push(0, number=[1, 1, 2])
    assert messages_to(lines, "worker:0") == ["verdicts 0#1 applied v1", "gap, last taken 2#0"]
    assert "keep worker 0: 1#1" in lines


def test_duplicate_push_gets_stored_result() -> None:
    driver = ShardDriver("async", workers=1)
    driver.push(0, number=1)
    assert driver.push(0, number=1) == [], "the result is sent only after the apply"
    driver.settle()
    driver.push(0, number=2)
    driver.settle()
    assert driver.push(0, number=1) == ["worker:0 <- verdicts 0#1 applied v1"]


def test_push_based_on_future_version_is_rejected() -> None:
    driver = ShardDriver("async", workers=1)
    (line,) = driver.push(0, number=1, base=1)
    assert "pushed a gradient for a version that does not exist yet" in line
    assert "keep worker 0: 0#1" in driver.push(0, number=1, base=0), "the sequence number is still unused"


def test_duplicate_of_gathered_push_reports_gathered_until_commit() -> None:
    driver = ShardDriver("bsp")
    driver.push(0, number=1)
    assert driver.push(0, number=1) == ["worker:0 <- verdicts 0#1 gathered"]
    driver.tick(0)
    driver.step(1)
    assert driver.push(0, number=1) == ["worker:0 <- verdicts 0#1 applied v1"]


def test_very_old_duplicate_is_ignored() -> None:
    driver = ShardDriver("async", workers=1)
    for _ in range(65):
        driver.step(0)
    assert driver.push(0, number=1) == []
    assert driver.push(0, number=2) == ["worker:0 <- verdicts 0#2 applied v2"]


def test_result_query_returns_result_or_gap() -> None:
    driver = ShardDriver("bsp")
    assert driver.ask(0, number=1) == ["worker:0 <- gap, last taken 0#0"]
    driver.push(0)
    assert driver.ask(0, number=1) == ["worker:0 <- verdicts 0#1 gathered"]
    driver.tick(0)
    driver.step(1)
    assert driver.ask(0, number=1) == ["worker:0 <- verdicts 0#1 applied v1"]


def test_each_slice_has_one_apply_in_flight() -> None:
    driver = ShardDriver("async", workers=2, slices=2)
    assert "apply 0 -> v1: worker 0#1; lr 0.05" in driver.push(0)
    assert driver.push(1, slices=[0]) == ["keep worker 1: 0#1"]
    assert "apply 0 -> v2: worker 1#1; lr 0.05, staleness 1" in driver.applied()


def test_push_to_uninitialized_slice_is_rejected() -> None:
    driver = ShardDriver("async", workers=1)
    driver.place()
    lines = driver.push(0, slices=[1])
    assert lines == ["worker:0 <- rejected: Worker 0 pushed to an uninitialized slice. Pull it first."]


# ---- fencing and validation ----

EVENTS: list[Callable[[ShardDriver], list[str]]] = [
    lambda driver: driver.push(0, incarnation=1),
    lambda driver: driver.tick(0, incarnation=1),
    lambda driver: driver.pull(0, incarnation=1),
    lambda driver: driver.leave(0, incarnation=1),
]


@pytest.mark.parametrize("event", EVENTS, ids=["push", "tick", "pull", "leave"])
def test_old_incarnation_is_fenced(event: Callable[[ShardDriver], list[str]]) -> None:
    driver = ShardDriver("bsp")
    driver.join(0, incarnation=2)
    before = driver.shard.ledger.state()
    reason = "Worker 0 was declared lost or restarted (expected incarnation >= 2, got 1)."
    assert event(driver) == [f"worker:0 <- rejected and fenced: {reason}"]
    assert driver.shard.ledger.state() == before


@pytest.mark.parametrize("event", EVENTS, ids=["push", "tick", "pull", "leave"])
def test_lost_worker_is_fenced(event: Callable[[ShardDriver], list[str]]) -> None:
    driver = ShardDriver("bsp")
    driver.lost(0)
    reason = "Worker 0 was declared lost or restarted (expected incarnation >= 2, got 1)."
    assert event(driver) == [f"worker:0 <- rejected and fenced: {reason}"]


def test_message_that_overtakes_join_is_ignored_until_resent() -> None:
    driver = ShardDriver("async", workers=1)
    assert driver.push(0, number=1, incarnation=2) == []
    driver.join(0, incarnation=2)
    assert "keep worker 0: 0#1" in driver.push(0, number=1)


def test_unknown_rank_must_join_first() -> None:
    driver = ShardDriver("async", workers=2)
    push = Push(WorkerId(5), 1, Clock(0), 1.0, [0], [1], [0])
    assert driver.handle(push) == ["worker:5 <- rejected: Worker 5 must join first: only ranks below 2 are known."]
    assert driver.join(5)[-1] == "worker:5 <- welcome as joiner, clock 0: 0#0 clock 0"


def test_worker_with_nonfinite_payload_is_fenced() -> None:
    driver = ShardDriver("async", workers=1)
    push = Push(WorkerId(0), 1, Clock(0), 1.0, [0], [1], [0])
    lines = [format_action(action) for action in driver.shard.on_bad_payload(push, "w0: expected finite numbers", 0.0)]
    reason = "Worker 0 was fenced for an invalid push: w0: expected finite numbers"
    assert lines == [f"worker:0 <- rejected and fenced: {reason}"]
    assert "rejected and fenced" in driver.push(0)[0]


@pytest.mark.parametrize(
    ("slices", "reason"),
    [
        ([3], "Unknown slice 3: ids must be below 3. Fetch the placement map."),
        ([0, 2], "Slice 2 is not on shard 0. Fetch placement map 2."),
    ],
)
def test_slice_not_owned_by_shard_is_rejected(slices: list[int], reason: str) -> None:
    driver = ShardDriver("async", workers=1)
    driver.place(slices=1, elsewhere=1)
    assert driver.push(0, slices=slices, number=1) == [f"worker:0 <- rejected: {reason}"]
    assert driver.tick(0, slices=slices) == [f"worker:0 <- rejected: {reason}"]
    assert driver.pull(0, slices=slices) == [f"worker:0 <- rejected: {reason}"]
    assert driver.init(0, slices=slices) == [f"worker:0 <- rejected: {reason}"]


@pytest.mark.parametrize("exponent", [-151, -150, -149, 126, 127, 128])
@pytest.mark.parametrize("mantissa", [1.0, 1 + 2.0**-50, 2 - 2.0**-24, 2 - 2.0**-25])
def test_weight_must_be_representable_in_float32(exponent: int, mantissa: float) -> None:
    weight = mantissa * 2.0**exponent
    with np.errstate(over="ignore"):
        fits = bool(0 < np.float32(weight) < np.inf)
    driver = ShardDriver("async", workers=1)
    driver.place()
    driver.init(0)
    lines = driver.push(0, slices=[0], weight=weight)
    assert ("keep worker 0: 0#1" in lines) == fits
    assert fits or f"worker 0: push weight: expected > 0 and finite in float32, got {weight}" in lines[0]


@pytest.mark.parametrize("weight", [0.0, -1.0, float("inf"), float("nan")])
def test_nonpositive_or_nonfinite_weight_is_rejected(weight: float) -> None:
    driver = ShardDriver("async", workers=1)
    driver.place()
    driver.init(0)
    assert "push weight: expected > 0 and finite in float32" in driver.push(0, slices=[0], weight=weight)[0]


def test_non_server_messages_are_rejected() -> None:
    driver = ShardDriver("async", workers=1)
    for message in (Done(WorkerId(0), 1, ""), Waiting(1, 0, WorkerId(0), 0, 0.0)):
        with pytest.raises(PeerError, match=f"expected a message for servers, got {type(message).__name__}"):
            driver.handle(message)


# ---- closing clocks ----

MODELS = ["bsp", "async"]  # both GATHERED and APPLIED results allow a clock to close


@pytest.mark.parametrize("model", MODELS)
def test_tick_after_push_closes_clock(model: str) -> None:
    driver = ShardDriver(model, workers=1)
    driver.push(0)
    driver.settle()
    assert messages_to(driver.tick(0), "worker:0") == ["ticked 0"]


@pytest.mark.parametrize("model", MODELS)
def test_tick_that_overtakes_push_waits_for_it(model: str) -> None:
    driver = ShardDriver(model, workers=1)
    assert driver.tick(0, number=1) == []
    assert "ticked 0" in messages_to(driver.push(0, clock=0, number=1) + driver.settle(), "worker:0")


def test_clock_waits_for_all_its_pushes() -> None:
    driver = ShardDriver("bsp", workers=1)
    driver.push(0, number=1)
    driver.push(0, number=2)
    assert driver.tick(0, number=3) == []
    assert "apply 0 -> v1: worker 0#1, worker 0#2, worker 0#3; lr 0.1" in driver.push(0, clock=0, number=3)


@pytest.mark.parametrize("model", MODELS)
def test_tick_without_push_takes_no_optimizer_step(model: str) -> None:
    driver = ShardDriver(model, workers=1)
    assert "ticked 0" in messages_to(driver.tick(0, slices=[]), "worker:0")
    assert driver.shard.ledger.steps_S == [0]


def test_queued_push_keeps_clock_open() -> None:
    driver = ShardDriver("async", workers=2)
    driver.push(1)
    driver.push(0)
    assert driver.tick(0) == [], "worker 0's push is queued behind worker 1's"
    driver.applied()
    assert "ticked 0" in messages_to(driver.applied(), "worker:0")


def test_tick_is_acknowledged_when_all_slices_are_closed() -> None:
    driver = ShardDriver("bsp", workers=2, slices=2)
    assert driver.tick(0, number=[0, 1]) == []
    assert messages_to(driver.push(0, slices=[1], clock=0, number=1), "worker:0") == [
        "verdicts 1#1 gathered",
        "ticked 0",
    ]


def test_duplicate_tick_is_acknowledged_once_closed() -> None:
    driver = ShardDriver("bsp")
    driver.tick(0, clock=0, number=1)
    assert driver.tick(0, clock=0, number=1) == []
    driver.push(0, clock=0, number=1)
    assert driver.tick(0, clock=0, number=1) == ["worker:0 <- ticked 0"]


def test_tick_that_overtakes_previous_tick_closes_both() -> None:
    driver = ShardDriver("async", workers=1)
    driver.tick(0, clock=1, number=0)
    assert driver.tick(0, clock=0, number=0) == ["worker:0 <- ticked 0"]
    assert driver.shard.ledger.clock_WS == [[2]]


def test_two_clocks_can_be_open() -> None:
    driver = ShardDriver("bsp", workers=1)
    driver.tick(0, clock=0, number=1)
    driver.tick(0, clock=1, number=2)
    driver.push(0, clock=0, number=1)
    assert "ticked 1" in messages_to(driver.push(0, clock=1, number=2), "worker:0")
    driver.settle()
    assert driver.shard.ledger.version_S == [2]
