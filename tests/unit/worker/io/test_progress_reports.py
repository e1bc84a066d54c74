"""Tests for the interval between a worker's metrics uploads, using a fake clock."""

from __future__ import annotations

from types import SimpleNamespace
from typing import cast

import pytest

from ps.worker.io.context import WorkerContext
from ps.worker.io.progress_reports import ProgressReporter


@pytest.mark.parametrize(
    ("interval_s", "expected"), [(2.0, [0.0, 2.0, 4.0]), (0.5, [0.5 * tick for tick in range(10)])]
)
def test_metrics_are_uploaded_at_configured_interval(interval_s: float, expected: list[float]) -> None:
    upload_times: list[float] = []
    now = 0.0
    worker = SimpleNamespace(
        driver=SimpleNamespace(now=lambda: now, publish_metrics=lambda metrics: upload_times.append(now)),
        post=lambda to, message: None,
        metrics=SimpleNamespace(gauge=lambda name, value: None),
        session=SimpleNamespace(clock=0, lr=0.1),
        rank=0,
        incarnation=1,
        config=SimpleNamespace(lease_s=float("inf")),
    )
    reports = ProgressReporter(cast(WorkerContext, worker))
    reports.metrics_interval_s = interval_s
    for tick in range(20):
        now = 0.25 * tick
        worker.session.clock += 1
        reports.report(now)
    assert upload_times == expected
