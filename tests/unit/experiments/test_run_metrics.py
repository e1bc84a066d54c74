"""Tests for the metrics derived from one run's log and snapshots."""

from __future__ import annotations

import math
from pathlib import Path

import pytest

from ps.experiments.results_loader import read_results
from ps.experiments.run_metrics import RunMetrics, measure, pull_wait_times, step_breakdown
from ps.metrics import Metrics
from tests.unit.experiments.sweeps import PEERS, FakeRun, metric_rows, write_sweep

TOML = """
name = "e"
script = "train.py"
seeds = [1]
[run]
workers = 2
[grid]
consistency = ["async"]
[report]
metric = "accuracy"
best = "max"
target = 0.9
"""


def measure_single_run(folder: Path, run: FakeRun) -> RunMetrics:
    """Write a sweep with a single run and return that run's metrics."""
    write_sweep(folder, TOML, lambda cell: run)
    results = read_results(folder / "sweep")
    return measure(results.runs[0], results.experiment.report)


@pytest.mark.parametrize(
    ("metric", "last", "final"), [("accuracy", 1, math.nan), ("accuracy", 0, 0.9), ("val", 1, 0.9)]
)
def test_nonfinite_last_value_marks_run_as_diverged(tmp_path: Path, metric: str, last: int, final: float) -> None:
    metrics = Metrics()
    metrics.gauge("nonfinite_log", last, metric=metric)
    peers = {"worker:0": PEERS["worker:0"], "worker:1": metrics.snapshot().to_dict()}
    actual = measure_single_run(tmp_path, FakeRun(metric_rows([0.5, 0.9]), outcome={"peers": peers}))
    assert actual.final == pytest.approx(final, nan_ok=True)


def test_step_time_excludes_startup_and_shutdown(tmp_path: Path) -> None:
    """Worker 0 takes 1 s a step, worker 1 takes 0.25 s."""
    fast = Metrics()
    for _ in range(40):
        fast.observe("loop", 0.25)
    peers = {"worker:0": PEERS["worker:0"], "worker:1": fast.snapshot().to_dict()}
    actual = measure_single_run(
        tmp_path, FakeRun(metric_rows([0.5, 0.9]), outcome={"peers": peers, "began": 2.0, "seconds": 500.0})
    )
    assert (actual.steps_per_s, actual.step_s) == (5.0, 0.4)


def test_baseline_step_time_uses_first_and_last_row(tmp_path: Path) -> None:
    """Rank 1 logs nothing and is assumed to match rank 0, at 2 clocks per 3 seconds."""
    rows = metric_rows([0.5, 0.7, 0.9], every_s=3.0)
    actual = measure_single_run(tmp_path, FakeRun(rows, outcome={"peers": {}, "began": 2.0, "seconds": 500.0}))
    assert (actual.steps_per_s, actual.step_s) == pytest.approx((4 / 3, 1.5))


def test_step_time_splits_into_compute_wait_and_rest(tmp_path: Path) -> None:
    write_sweep(tmp_path, TOML, lambda cell: FakeRun(metric_rows([0.5] * 10), outcome={"peers": PEERS}))
    run = read_results(tmp_path / "sweep").runs[0]
    by_rank = step_breakdown(run)  # 10 steps of one second
    assert (by_rank[0].compute_s, by_rank[0].gate_s, by_rank[0].rest_s) == pytest.approx((0.2, 0.3, 0.5))
    assert (by_rank[1].compute_s, by_rank[1].gate_s, by_rank[1].rest_s) == pytest.approx((0.6, 0.0, 0.4))
    assert pull_wait_times(run) == {0: {1: pytest.approx(2.75)}, 1: {1: pytest.approx(0.125)}}
