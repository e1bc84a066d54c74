"""Worker leases do not expire while the controller's host is suspended."""

from __future__ import annotations

from ps.messages import Lost, Progress
from tests.unit.controller.controls import bodies, controller, say


def test_very_late_timer_renews_all_leases() -> None:
    control = controller(lease_s=10.0)
    assert control.next_timer() == 10.0
    assert bodies(control.on_timer(500.0), Lost) == []
    assert control.next_timer() == 510.0
    say(control, 0, Progress, 1, now=505.0)
    [(_, lost)] = bodies(control.on_timer(510.1), Lost)  # worker 1 stays silent for a full lease afterward
    assert lost.worker == 1
