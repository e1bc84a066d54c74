"""The bounded queue of logged metrics."""

from __future__ import annotations

import pytest

from ps.controller.rpc import metric_queue
from ps.controller.rpc.metric_queue import LoggedMetrics, MetricQueue


def test_full_queue_drops_oldest_entries(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(metric_queue, "LOGS_MAX", 3)
    logs = MetricQueue()
    for clock in range(5):
        logs.put(LoggedMetrics(0.0, 0, clock, {}))
    assert [log.clock for log in logs.drain()] == [2, 3, 4]
    assert logs.dropped == 2 and logs.drain() == []
