"""Tests for retransmission timers."""

from __future__ import annotations

from ps.worker.core.retransmit import RetransmitTimers


def test_failover_resends_in_transit_message_immediately() -> None:
    resends, key = RetransmitTimers(1.0), ("push", 0, 7)
    resends.record_send(key, 1000.0)
    resends.in_transport.begin((7, 0))  # the transport still holds the frames
    assert resends.take_due(1001.0, lambda _: True) == []
    resends.reset_shard(0, 1001.5)
    assert resends.take_due(1001.5, lambda _: True) == [key]
