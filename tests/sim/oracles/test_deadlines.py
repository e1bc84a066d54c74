"""Blocking calls keep waiting for live workers, and deadlocks are reported promptly with each worker's position."""

from __future__ import annotations

import logging
from collections.abc import Callable
from typing import Any

import numpy as np
import pytest

import ps
from ps.sim.link_faults import LinkFaults
from ps.types import Array
from tests.sim.helpers import SimulationResult, simulate

ONE: dict[str, Array] = {"w": np.ones(3, np.float32)}
Train = Callable[[ps.Client], Any]


def run(train: Train, **options: Any) -> SimulationResult:
    defaults: dict[str, Any] = {"seed": 1, "workers": 3, "faults": LinkFaults(), "timeout_s": 5.0, "resend_s": 1.0}
    return simulate(train, **(defaults | options))


def steps(client: ps.Client, count: int) -> None:
    for _ in range(count):
        client.pull()
        client.push(ONE)
        client.tick()


@pytest.mark.parametrize("consistency", ["bsp", "ssp:staleness=1", "quorum:n=3", "local:every=2,local_lr=0.1"])
@pytest.mark.parametrize("use_barrier", [False, True])
def test_long_wait_for_live_worker_warns_and_continues(
    consistency: str, use_barrier: bool, caplog: pytest.LogCaptureFixture
) -> None:
    def train(client: ps.Client) -> int:
        client.register(ONE)
        steps(client, 4)
        if client.rank == 0:
            client.spend(80.0)
        if use_barrier:
            client.barrier()
        steps(client, 4)
        return client.clock

    with caplog.at_level(logging.WARNING, "ps"):
        assert run(train, consistency=consistency).results == [8, 8, 8]
    warnings = [record.getMessage() for record in caplog.records]
    assert warnings, "expected a warning during the 80 s wait"
    assert all("still waiting" in text and "waiting for worker 0 (clock" in text for text in warnings), warnings


def test_short_default_timeout_still_waits_for_live_worker() -> None:
    def train(client: ps.Client) -> int:
        client.register(ONE)
        if client.rank == 0:
            client.spend(30.0)
        steps(client, 4)
        return client.clock

    assert run(train, consistency="bsp", timeout_s=1.0).results == [4, 4, 4]


def collect_failures(train: Train, **options: Any) -> list[tuple[float, str]]:
    """Run a failing job, and return the virtual time and text of each worker's error."""
    failures: dict[int, tuple[float, str]] = {}

    def record_failure(client: ps.Client) -> None:
        try:
            train(client)
        except ps.Error as error:
            failures[client.rank] = client.now, str(error)
            raise

    run(record_failure, fails=True, **({"timeout_s": 60.0} | options))
    return [failures[rank] for rank in sorted(failures)]


def test_unequal_step_counts_before_barrier_report_deadlock() -> None:
    def train(client: ps.Client) -> None:
        client.register(ONE)
        steps(client, 10 + 3 * client.rank)
        client.barrier()

    failures = collect_failures(train)
    assert len(failures) == 3 and max(at for at, _ in failures) < 20.0
    for _, text in failures:
        assert "Deadlock: all workers are blocked" in text and "batches" in text, text
        assert "worker 0: barrier 1: waiting for worker" in text and "worker 1: pull of 'w' at clock" in text, text


def test_unfinishable_warm_start_reports_deadlock() -> None:
    def train(client: ps.Client) -> None:
        client.register(ONE)
        steps(client, 10)
        client.barrier()

    failures = collect_failures(train, consistency="downpour:warm_start=100")
    assert len(failures) == 3 and max(at for at, _ in failures) < 20.0
    assert all(
        "worker 1: pull of 'w' at clock 0: server" in text and "waiting for worker 0" in text for _, text in failures
    )


def test_explicit_timeout_is_not_extended() -> None:
    def train(client: ps.Client) -> float:
        client.register(ONE)
        started_at = client.now
        if client.rank:
            with pytest.raises(ps.DeadlineError, match=r"after 7 s: barrier 1: waiting for worker 0 \(clock 0"):
                client.barrier(timeout=7.0)
        else:
            client.spend(30.0)
        waited = client.now - started_at
        client.barrier()
        return waited

    np.testing.assert_allclose(run(train, workers=2).results, [30.0, 7.0], atol=0.1)


def test_hard_deadline_names_blocker_and_option() -> None:
    def train(client: ps.Client) -> None:
        client.register(ONE)
        if client.rank == 0:
            client.spend(1000.0)
        else:
            client.barrier()

    failures = collect_failures(train, workers=2, timeout_s=5.0)
    assert [round(at) for at, _ in failures] == [300]
    assert "after 300 s: barrier 1: waiting for worker 0 (clock 0" in failures[0][1] and "--timeout-s" in failures[0][1]
