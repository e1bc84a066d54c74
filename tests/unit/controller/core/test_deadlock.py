"""A deadlock is reported only after every live worker has confirmed that it is still blocked."""

from __future__ import annotations

import pytest

from ps.controller.core.deadlock import P2P_REMEDY, REMEDY, SETTLE_S, DeadlockDetector
from ps.messages import Blocked, BlockedOnReceive, Done, Rejected
from tests.unit.controller.controls import from_worker, make_controller, sent_of_type


def test_deadlock_is_reported_once_all_workers_confirm() -> None:
    detector = DeadlockDetector()
    detector.record_wait(0, 1, "for 1", 0.0)
    detector.record_wait(1, 0, "for 0", 1.0)
    later = 1.0 + SETTLE_S
    detector.record_wait(0, 1, "for 1", later)
    assert detector.detect([0, 1]) == "", "worker 1 may have been unblocked since"
    detector.record_wait(1, 0, "for 0", later)
    assert "worker 0: for 1; worker 1: for 0. Every worker must" in detector.detect([0, 1])
    assert detector.detect([0, 1]) == "", "reported only once"


def test_change_in_blocked_workers_restarts_settle_time() -> None:
    detector = DeadlockDetector()
    for now in (0.0, SETTLE_S):
        detector.record_wait(0, 1, "for 1", now)
    detector.clear_wait(1, SETTLE_S)  # no effect, since it was not blocked
    detector.record_wait(1, 0, "for 0", SETTLE_S + 1)
    detector.record_wait(0, 1, "for 1", SETTLE_S + 2)
    assert detector.detect([0, 1]) == ""
    assert detector.detect([0]) == "", "too soon after the last change"


def test_deadlock_fails_all_live_workers_and_ignores_finished_ones() -> None:
    control = make_controller(workers=3)
    from_worker(control, 2, Done, "")
    rejections = []
    for now in (0.0, 1.0 + SETTLE_S):
        for rank in (0, 1):
            rejections += sent_of_type(
                from_worker(control, rank, Blocked, 1 - rank, f"for {1 - rank}", now=now + rank), Rejected
            )
    rejections += sent_of_type(from_worker(control, 0, Blocked, 1, "for 1", now=9.0), Rejected)
    assert [peer for peer, _ in rejections] == ["worker:0", "worker:1"]
    assert all(not body.fenced and "all workers are blocked" in body.reason for _, body in rejections)


@pytest.mark.parametrize(
    ("report", "text", "remedy"), [(BlockedOnReceive, "any text", P2P_REMEDY), (Blocked, "mailbox 'x'", REMEDY)]
)
def test_remedy_depends_on_report_type_not_text(report: type, text: str, remedy: str) -> None:
    control = make_controller(workers=2)
    for now in (0.0, SETTLE_S):
        from_worker(control, 0, report, 1, text, now=now)
        actions = from_worker(control, 1, Blocked, 0, "barrier 1", now=now)
    assert [body.reason.endswith(remedy) for _, body in sent_of_type(actions, Rejected)] == [True, True]


def test_waiting_for_departed_worker_is_not_a_deadlock() -> None:
    detector = DeadlockDetector()
    for now in (0.0, SETTLE_S):
        detector.record_wait(0, 1, "for 1", now)
    assert detector.detect([0]) == ""
