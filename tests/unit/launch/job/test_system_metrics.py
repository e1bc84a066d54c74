"""Tests for the built-in `ps/...` metrics."""

from __future__ import annotations

from typing import Any

import pytest

from ps.launch.job.system_metrics import METRICS_INTERVAL_S, SystemMetrics, find_nonfinite
from ps.launch.stop_rules import RUN_RANK
from ps.metrics import Metrics


def status(clocks: list[int], metrics: dict[str, Any], state: str = "running") -> dict[str, Any]:
    workers = [{"rank": rank, "state": state, "clock": clock} for rank, clock in enumerate(clocks)]
    return {"workers": workers, "servers": [{"shard": 0}, {"shard": 1}], "metrics": metrics}


def worker(pushed: int, pulled: int, waits: list[float], lr: float) -> dict[str, Any]:
    metrics = Metrics()
    metrics.count("push_bytes", pushed, direction="sent")
    metrics.count("pull_bytes", pulled, direction="received")
    for seconds in waits:
        metrics.observe("wait", seconds)
    metrics.gauge("lr", lr)
    return metrics.snapshot().to_dict()


def server(*staleness: int) -> dict[str, Any]:
    metrics = Metrics()
    metrics.gauge("slices", 2)
    metrics.count("applies", len(staleness))
    for versions in staleness:
        metrics.observe("staleness", versions)
    return metrics.snapshot().to_dict()


def test_reports_worker_and_run_metrics() -> None:
    metrics = {
        "worker:0": worker(2_000_000, 500_000, [0.5, 0.25], 0.125),
        "worker:1": worker(1_000_000, 250_000, [], float("nan")),  # non-finite values are dropped
        "server:0": server(*[0] * 19),
        "server:1": server(4),
    }
    source = SystemMetrics()
    first = source.collect(status([0, 0], metrics), 1.0)
    assert source.collect(status([9, 9], metrics), 1.0 + 0.9 * METRICS_INTERVAL_S) == []
    reports = source.collect(status([10, 20], metrics), 1.0 + 2 * METRICS_INTERVAL_S)
    assert {(r.rank, r.clock, r.name): r.value for r in reports} == {
        (0, 10, "ps/pushed_mb"): 2.0,
        (0, 10, "ps/pulled_mb"): 0.5,
        (0, 10, "ps/waited_s"): 0.75,
        (0, 10, "ps/lr"): 0.125,
        (0, 10, "ps/clocks_per_s"): 1.0,
        (1, 20, "ps/pushed_mb"): 1.0,
        (1, 20, "ps/pulled_mb"): 0.25,
        (1, 20, "ps/waited_s"): 0.0,
        (1, 20, "ps/clocks_per_s"): 2.0,
        (RUN_RANK, 10, "ps/commits"): 20 / 4,
        (RUN_RANK, 10, "ps/staleness_mean"): 0.2,
        (RUN_RANK, 10, "ps/staleness_p95"): 0.0,
        (RUN_RANK, 10, "ps/staleness_max"): 4.0,
    }
    assert {r.name for r in reports} - {r.name for r in first} == {"ps/clocks_per_s"}  # a rate needs two samples


def test_final_report_includes_finished_workers() -> None:
    source, metrics = SystemMetrics(), {"worker:0": worker(8, 8, [], 0.1)}
    assert source.collect(status([5], metrics, "done"), 0.0) == []
    assert {r.name for r in source.collect(status([5], metrics, "done"), 0.1, force=True)} >= {"ps/pushed_mb", "ps/lr"}


def test_speed_is_omitted_after_restart_or_finish() -> None:
    source = SystemMetrics()

    def speeds(seconds: float, clock: int, state: str = "running", now: bool = False) -> list[float]:
        reports = source.collect(status([clock], {}, state), seconds, now)
        return [report.value for report in reports if report.name == "ps/clocks_per_s"]

    assert [speeds(0.0, 0), speeds(5.0, 50)] == [[], [10.0]]
    assert [speeds(10.0, 20), speeds(15.0, 30)] == [[], [2.0]], "restarted at an earlier clock"
    assert speeds(20.0, 30) == [0.0], "stalled"
    assert speeds(25.0, 40, "done") == []
    assert speeds(26.0, 40, "done", now=True) == [], "finished before the previous report"
    source = SystemMetrics()
    assert [speeds(0.0, 0), speeds(2.0, 8, "done", now=True)] == [[], [4.0]], "finished since the previous report"


@pytest.mark.parametrize(
    "bad",
    [
        [],
        {"counters": 3},
        {**worker(1, 1, [], 0.1), "counters": [["push_bytes", {"direction": "sent"}, 10**400]]},
        {**server(1), "histograms": [["staleness", {}, [10**400, 1.0, 0.0, 0.0, [[0, 10**400]]]]]},
    ],
)
@pytest.mark.parametrize("peer", ["worker:0", "server:0"])
def test_malformed_peer_metrics_are_ignored(peer: str, bad: Any) -> None:
    reports = SystemMetrics().collect(status([5], {peer: bad}), 0.0)
    assert not {r.name for r in reports} & {"ps/pushed_mb", "ps/staleness_mean"}


def test_nonfinite_metrics_are_listed_with_ranks() -> None:
    snapshots = []
    for last in (1, 0, 1):
        metrics = Metrics()
        metrics.gauge("nonfinite_log", last, metric="loss")
        metrics.gauge("nonfinite_log", 0, metric="accuracy")
        snapshots.append(metrics.snapshot().to_dict())
    reports = find_nonfinite(status([5, 5, 5], {f"worker:{rank}": snapshot for rank, snapshot in enumerate(snapshots)}))
    assert reports == {"loss": [0, 2]}
