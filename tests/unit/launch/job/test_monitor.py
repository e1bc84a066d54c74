"""Tests for the job monitor."""

from __future__ import annotations

import time
from types import SimpleNamespace
from typing import Any

from ps.controller.rpc.metric_queue import LoggedMetrics
from ps.launch.job.metrics_polling import JobMonitor
from ps.launch.job.sink_fanout import SinkFanout
from ps.launch.job.terminal import PlainView
from ps.launch.stop_rules import StopAfter


def test_poll_does_not_mutate_previous_status() -> None:
    """The dashboard thread may still be reading the previous status."""
    names = iter(("loss", "accuracy"))

    def status() -> dict[str, Any]:
        worker = {"rank": 0, "state": "running", "clock": 1, "logged": {}}
        return {"workers": [worker], "servers": [], "stopped": None, "failed": False, "metrics": {}}

    control: Any = SimpleNamespace(
        status=status, take_logs=lambda: [LoggedMetrics(time.monotonic(), 0, 1, {next(names): 0.5})]
    )
    monitor = JobMonitor(control, [], PlainView(quiet=True), SinkFanout({}, print))
    monitor.poll()
    previous = monitor.status
    monitor.poll()
    assert previous["workers"][0]["logged"] == {"loss": 0.5}
    assert monitor.workers[0]["logged"] == {"loss": 0.5, "accuracy": 0.5}


def test_warns_when_only_some_workers_log_epochs() -> None:
    """With pipeline parallelism, often only the last stage logs, so the stop rule would never fire."""
    workers = [{"rank": rank, "state": "running", "clock": 40, "logged": {}} for rank in range(2)]
    status = {"workers": workers, "servers": [], "stopped": None, "failed": False, "metrics": {}}
    epochs, notes = iter((1, 2, 3)), list[str]()
    control: Any = SimpleNamespace(
        status=lambda: status, take_logs=lambda: [LoggedMetrics(time.monotonic(), 1, 40, {"epoch": next(epochs)})]
    )
    view: Any = SimpleNamespace(note=notes.append, update=lambda *args: None)
    monitor = JobMonitor(control, [StopAfter(10, "epochs")], view, SinkFanout({}, print))
    monitor.poll()
    assert notes == [], "worker 0 may just be slower"
    monitor.poll()
    monitor.poll()
    [note] = notes
    assert "Every worker must call client.log(epoch=finished), but worker 0 has not." in note
