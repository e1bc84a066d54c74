"""A deadlock is reported only after every live worker has confirmed that it is still blocked."""

from __future__ import annotations

import pytest

from ps.controller.core.deadlock import MAIL_REMEDY, REMEDY, SETTLE_S, Knots
from ps.messages import Blocked, BlockedOnReceive, Done, Rejected
from tests.unit.controller.controls import bodies, controller, say


def test_deadlock_is_reported_once_all_workers_confirm() -> None:
    detector = Knots()
    detector.wait(0, 1, "for 1", 0.0)
    detector.wait(1, 0, "for 0", 1.0)
    later = 1.0 + SETTLE_S
    detector.wait(0, 1, "for 1", later)
    assert detector.tied([0, 1]) == "", "worker 1 may have been unblocked since"
    detector.wait(1, 0, "for 0", later)
    assert "worker 0: for 1; worker 1: for 0. Every worker must" in detector.tied([0, 1])
    assert detector.tied([0, 1]) == "", "reported only once"


def test_change_in_blocked_workers_restarts_settle_time() -> None:
    detector = Knots()
    for now in (0.0, SETTLE_S):
        detector.wait(0, 1, "for 1", now)
    detector.go_on(1, SETTLE_S)  # no effect, since it was not blocked
    detector.wait(1, 0, "for 0", SETTLE_S + 1)
    detector.wait(0, 1, "for 1", SETTLE_S + 2)
    assert detector.tied([0, 1]) == ""
    assert detector.tied([0]) == "", "too soon after the last change"


def test_deadlock_fails_all_live_workers_and_ignores_finished_ones() -> None:
    control = controller(workers=3)
    say(control, 2, Done, "")
    rejections = []
    for now in (0.0, 1.0 + SETTLE_S):
        for rank in (0, 1):
            rejections += bodies(say(control, rank, Blocked, 1 - rank, f"for {1 - rank}", now=now + rank), Rejected)
    rejections += bodies(say(control, 0, Blocked, 1, "for 1", now=9.0), Rejected)
    assert [peer for peer, _ in rejections] == ["worker:0", "worker:1"]
    assert all(not body.fenced and "all workers are blocked" in body.reason for _, body in rejections)


@pytest.mark.parametrize(
    ("report", "text", "remedy"), [(BlockedOnReceive, "any text", MAIL_REMEDY), (Blocked, "mailbox 'x'", REMEDY)]
)
def test_remedy_depends_on_report_type_not_text(report: type, text: str, remedy: str) -> None:
    control = controller(workers=2)
    for now in (0.0, SETTLE_S):
        say(control, 0, report, 1, text, now=now)
        actions = say(control, 1, Blocked, 0, "barrier 1", now=now)
    assert [body.reason.endswith(remedy) for _, body in bodies(actions, Rejected)] == [True, True]


def test_waiting_for_departed_worker_is_not_a_deadlock() -> None:
    detector = Knots()
    for now in (0.0, SETTLE_S):
        detector.wait(0, 1, "for 1", now)
    assert detector.tied([0]) == ""
