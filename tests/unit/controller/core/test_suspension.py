"""Worker leases do not expire while the controller's host is suspended."""

from __future__ import annotations

from ps.messages import ProgressReport, WorkerLost
from tests.unit.controller.controls import from_worker, make_controller, sent_of_type


def test_very_late_timer_renews_all_leases() -> None:
    control = make_controller(lease_s=10.0)
    assert control.next_timer() == 10.0
    assert sent_of_type(control.on_timer(500.0), WorkerLost) == []
    assert control.next_timer() == 510.0
    from_worker(control, 0, ProgressReport, 1, now=505.0)
    [(_, lost)] = sent_of_type(control.on_timer(510.1), WorkerLost)  # worker 1 stays silent for a full lease afterward
    assert lost.worker == 1
