"""All workers wait for each other: found once each has said so again, and not while one of them may go on."""

from __future__ import annotations

import pytest

from ps.controller.core.deadlock import MAIL_REMEDY, REMEDY, SETTLE_S, Knots
from ps.messages import Blocked, BlockedOnReceive, Done, Rejected
from tests.unit.controller.controls import bodies, controller, say


def test_a_knot_is_found_when_everybody_has_said_it_again() -> None:
    knots = Knots()
    knots.wait(0, 1, "for 1", 0.0)
    knots.wait(1, 0, "for 0", 1.0)
    later = 1.0 + SETTLE_S
    knots.wait(0, 1, "for 1", later)
    assert knots.tied([0, 1]) == "", "worker 1 may have heard something meanwhile"
    knots.wait(1, 0, "for 0", later)
    assert "worker 0: for 1; worker 1: for 0; each worker has to" in knots.tied([0, 1])
    assert knots.tied([0, 1]) == "", "said once"


def test_who_goes_on_loosens_it() -> None:
    knots = Knots()
    for now in (0.0, SETTLE_S):
        knots.wait(0, 1, "for 1", now)
    knots.go_on(1, SETTLE_S)  # it has not waited
    knots.wait(1, 0, "for 0", SETTLE_S + 1)
    knots.wait(0, 1, "for 1", SETTLE_S + 2)
    assert knots.tied([0, 1]) == ""
    assert knots.tied([0]) == "", "too soon after the last change"


def test_every_worker_of_a_knot_is_told_and_those_who_are_done_are_not_counted() -> None:
    control = controller(workers=3)
    say(control, 2, Done, "")
    told = []
    for now in (0.0, 1.0 + SETTLE_S):
        for rank in (0, 1):
            told += bodies(say(control, rank, Blocked, 1 - rank, f"for {1 - rank}", now=now + rank), Rejected)
    told += bodies(say(control, 0, Blocked, 1, "for 1", now=9.0), Rejected)
    assert [peer for peer, _ in told] == ["worker:0", "worker:1"]
    assert all(not body.fenced and "none is at work" in body.reason for _, body in told)


@pytest.mark.parametrize(
    ("report", "text", "remedy"), [(BlockedOnReceive, "any text", MAIL_REMEDY), (Blocked, "mailbox 'x'", REMEDY)]
)
def test_remedy_depends_on_report_type_not_text(report: type, text: str, remedy: str) -> None:
    control = controller(workers=2)
    for now in (0.0, SETTLE_S):
        say(control, 0, report, 1, text, now=now)
        actions = say(control, 1, Blocked, 0, "barrier 1", now=now)
    assert [body.reason.endswith(remedy) for _, body in bodies(actions, Rejected)] == [True, True]


def test_who_waits_for_a_worker_that_is_gone_will_hear_of_it() -> None:
    knots = Knots()
    for now in (0.0, SETTLE_S):
        knots.wait(0, 1, "for 1", now)
    assert knots.tied([0]) == ""
