"""Mutation tests: each bug planted in the cores must be detected by the invariant check designed for it."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Any

import numpy as np
import pytest

from ps.client.client import Client
from ps.consistency.bsp import BulkSynchronous
from ps.consistency.ssp import StaleSynchronous
from ps.messages import Push, PushStatusRequest
from ps.server.core.actions import AnswerPull
from ps.server.core.async_commit import AsyncCommitter
from ps.server.core.shard import Shard
from ps.server.core.sync_commit import SyncCommitter
from ps.server.pull_replies import PullReplySender
from ps.server.storage.pull_deltas import SliceReply
from ps.testing import fault_injection
from ps.testing.fault_injection import ScheduleReport, ScheduleRun, check_schedule, draw_schedule, run_schedule, shrink
from ps.testing.worker_model import WorkerModel
from ps.types import Bool, Int64
from ps.worker.encoding.encoder import EncodedFrame, Encoder

SEEDS = range(25)


# ---- the bugs -----------------------------------------------------------------------------------------------------


def ignore_result_query(self: Shard, ask: PushStatusRequest) -> None:
    """Lost ack: a final push result that is lost in transit is never resent."""


def forget_results(self: Shard, worker: int, index: int, seq: int) -> list[Any]:
    """Lost ack under asynchronous aggregation: a retransmitted push gets no result."""
    return []


def accept_duplicate(self: Shard, push: Push, push_once: Callable[[Shard, Push], None] = Shard._push) -> None:
    """Double apply: a duplicate of a push that already has a result is accepted again."""
    for index, seq in zip(self.slices.local_indices(push.slice_E), push.seq_E, strict=True):
        if seq <= self.ledger.last_seq_WS[push.worker][index]:
            self.committer.admitted_WS[push.worker][index] = seq - 1
    push_once(self, push)


def one_clock_more(self: StaleSynchronous, clock_E: Int64, min_clock_E: Int64, version_E: Int64, first: bool) -> Bool:
    return clock_E - min_clock_E <= self.staleness + 1


def one_version_less(self: BulkSynchronous, clock_E: Int64, min_clock_E: Int64, version_E: Int64, first: bool) -> Bool:
    return version_E >= clock_E - 1


def skip_refund(self: Encoder, slice_id: int, packed: EncodedFrame, lr: float) -> None:
    """Missing refund: a refused gradient is not returned to the residual."""


def assume_all_arrived(self: AsyncCommitter | SyncCommitter, worker: int) -> list[int]:
    """Early close: a tick closes its clock while that clock's pushes are still in flight."""
    return [2**62] * len(self.ledger.ids_S)


def send_unreferenced(
    self: PullReplySender,
    answer: AnswerPull,
    index_E: list[int],
    replies: list[SliceReply],
    send: Callable[[PullReplySender, AnswerPull, list[int], list[SliceReply]], None] = PullReplySender._send,
) -> None:
    """Torn read: a reply shares an array without referencing it, so the next commit overwrites it."""
    send(self, answer, index_E, [(codec, buffer, None, *numbers) for codec, buffer, _, *numbers in replies])


@dataclass(frozen=True)
class PlantedBug:
    """A bug, a consistency model that exposes it, and the checks that may detect it first."""

    target: type[Any]
    method: str
    bug: Callable[..., Any]
    model: str
    checks: tuple[str, ...]
    options: dict[str, Any] = field(default_factory=dict)


BUGS = {
    "lost ack, gathered": PlantedBug(Shard, "_resend_results", ignore_result_query, "bsp", ("liveness",)),
    "lost ack, on arrival": PlantedBug(Shard, "_stored_result", forget_results, "ssp:staleness=2", ("liveness",)),
    "double apply": PlantedBug(Shard, "_push", accept_duplicate, "async", ("exactly once",)),
    "double apply, gathered": PlantedBug(Shard, "_push", accept_duplicate, "bsp", ("exactly once",)),
    "gate one clock late": PlantedBug(StaleSynchronous, "gate", one_clock_more, "ssp:staleness=1", ("reads",)),
    "gate one version early": PlantedBug(BulkSynchronous, "gate", one_version_less, "bsp", ("reads",)),
    "forgotten refund": PlantedBug(
        Encoder, "refund", skip_refund, "quorum:n=2", ("frames",), {"push": "none:error_feedback=true"}
    ),
    "tick overtakes push": PlantedBug(
        AsyncCommitter, "prefix_S", assume_all_arrived, "ssp:staleness=2", ("clocks", "reads")
    ),
    "tick overtakes push, gathered": PlantedBug(SyncCommitter, "prefix_S", assume_all_arrived, "bsp", ("clocks",)),
    "tick overtakes push, by version": PlantedBug(
        SyncCommitter, "prefix_S", assume_all_arrived, "quorum:n=2", ("clocks",)
    ),
    "torn read": PlantedBug(PullReplySender, "_send", send_unreferenced, "async", ("values",)),
}


def first_failure(planted: PlantedBug, faults_min: int = 0) -> ScheduleReport | None:
    """Return the report of the first failing schedule that has at least `faults_min` faults."""
    schedules = (draw_schedule(seed, planted.model, **planted.options) for seed in SEEDS)
    reports = (run_schedule(candidate, planted.model) for candidate in schedules if len(candidate.faults) >= faults_min)
    return next((report for report in reports if report.violations), None)


@pytest.mark.parametrize("name", BUGS)
def test_planted_bug_is_detected_by_expected_check(name: str, monkeypatch: pytest.MonkeyPatch) -> None:
    planted = BUGS[name]
    with monkeypatch.context() as patched:
        patched.setattr(planted.target, planted.method, planted.bug)
        report = first_failure(planted)
    assert report is not None, f"{name}: not found by {SEEDS}"
    assert report.check in planted.checks, f"{name}: seed {report.schedule.seed}: found by {report.violations[0]}"
    check_schedule(report.schedule, planted.model)  # without the bug it passes


def test_shrunk_schedule_fails_the_same_check(monkeypatch: pytest.MonkeyPatch) -> None:
    planted = BUGS["double apply"]
    monkeypatch.setattr(planted.target, planted.method, planted.bug)
    # in some schedules, this bug causes endless retransmission
    monkeypatch.setattr(fault_injection, "EVENTS_MAX", 5000)
    report = first_failure(planted, faults_min=5)
    assert report is not None
    long = report.schedule
    short = shrink(long, lambda candidate: run_schedule(candidate, planted.model).check == report.check)
    assert len(short.faults) < len(long.faults), f"seed {long.seed}: {short}"
    assert short.clocks <= long.clocks and set(short.faults) <= set(long.faults)
    assert run_schedule(short, planted.model).check == report.check
    with pytest.raises(AssertionError) as failure:
        check_schedule(long, planted.model)
    assert f"seed {long.seed}: exactly once" in str(failure.value)
    assert f"shortened: {short}" in str(failure.value), "shrinking must be deterministic"


def raise_error(*_: Any, **__: Any) -> None:
    raise ZeroDivisionError("at the start")


@pytest.mark.parametrize("target", [(ScheduleRun, "_train"), (WorkerModel, "__init__"), (Client, "register")])
def test_script_exception_fails_liveness_check(target: tuple[type[Any], str], monkeypatch: pytest.MonkeyPatch) -> None:
    """A failing script stops the job. Its own error must be reported, not the stop errors of the other scripts."""
    monkeypatch.setattr(*target, raise_error)
    for seed in range(5):
        with pytest.raises(AssertionError, match=f"bsp: seed {seed}: liveness: .*ZeroDivisionError: at the start"):
            check_schedule(draw_schedule(seed, "bsp"), "bsp")


def test_run_without_pushes_fails_liveness_check(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(ScheduleRun, "_train", lambda run, client: client.register({"w": np.zeros(1, np.float32)}))
    with pytest.raises(AssertionError, match="liveness: no script has pushed anything"):
        check_schedule(draw_schedule(0, "bsp"), "bsp")


def test_schedules_are_deterministic() -> None:
    for model in ("bsp", "ssp:staleness=2", "quorum:n=2"):
        for seed in range(5):
            schedule = draw_schedule(seed, model)
            assert schedule == draw_schedule(seed, model)
            assert run_schedule(schedule, model) == run_schedule(schedule, model), f"{model}: seed {seed}"
