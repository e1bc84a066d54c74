"""When a worker sends again what is unanswered."""

from __future__ import annotations

from ps.worker.core.retransmit import Resends


def test_what_was_under_way_to_a_server_that_died_is_sent_again_at_once() -> None:
    resends, key = Resends(1.0), ("push", 0, 7)
    resends.sent(key, 1000.0)
    resends.sending.begin((7, 0))  # the transport has not let go of its frames
    assert resends.take_due(1001.0, lambda _: True) == []
    resends.anew(0, 1001.5)
    assert resends.take_due(1001.5, lambda _: True) == [key]
