"""What the launcher sees of its controller, and others of it."""

from __future__ import annotations

import time
from types import SimpleNamespace
from typing import Any

from ps.controller.rpc.metric_queue import Logged
from ps.launch.job.monitor import Watch
from ps.launch.job.sink_fanout import Journal
from ps.launch.job.terminal import Plain
from ps.launch.stop_rules import StopAfter


def test_what_was_seen_does_not_change_at_the_next_look() -> None:
    """The page reads it meanwhile, in a thread of its own."""
    names = iter(("loss", "accuracy"))

    def status() -> dict[str, Any]:
        worker = {"rank": 0, "state": "running", "clock": 1, "logged": {}}
        return {"workers": [worker], "servers": [], "stopped": None, "failed": False, "metrics": {}}

    control: Any = SimpleNamespace(
        status=status, take_logs=lambda: [Logged(time.monotonic(), 0, 1, {next(names): 0.5})]
    )
    watch = Watch(control, [], Plain(quiet=True), Journal({}, print))
    watch.look()
    seen = watch.status
    watch.look()
    assert seen["workers"][0]["logged"] == {"loss": 0.5}
    assert watch.workers[0]["logged"] == {"loss": 0.5, "accuracy": 0.5}


def test_workers_that_log_no_epochs_are_named_where_others_do() -> None:
    """As the last part of a split model alone has a loss to log: the run would never end by that rule."""
    workers = [{"rank": rank, "state": "running", "clock": 40, "logged": {}} for rank in range(2)]
    status = {"workers": workers, "servers": [], "stopped": None, "failed": False, "metrics": {}}
    epochs, notes = iter((1, 2, 3)), list[str]()
    control: Any = SimpleNamespace(
        status=lambda: status, take_logs=lambda: [Logged(time.monotonic(), 1, 40, {"epoch": next(epochs)})]
    )
    view: Any = SimpleNamespace(note=notes.append, update=lambda *what: None)
    watch = Watch(control, [StopAfter(10, "epochs")], view, Journal({}, print))
    watch.look()
    assert notes == [], "worker 0 may be about to"
    watch.look()
    watch.look()
    [note] = notes
    assert "Every worker must call client.log(epoch=finished), but worker 0 has not." in note
