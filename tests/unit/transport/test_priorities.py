"""Message priorities, the backlog queue and the adaptive send window."""

from __future__ import annotations

import numpy as np
import pytest

from ps.transport.base import Message
from ps.transport.priorities import WINDOW_S, Backlog, SendWindow, send_priority
from ps.wire import CHUNK_BYTES

MB = 1 << 20


def test_priority_orders_by_series_then_slice() -> None:
    keys = [(series, slice_id) for series in (1, 2, 3) for slice_id in (0, 5, 10_000_000)]
    assert sorted(keys, key=lambda key: send_priority(*key)) == keys
    assert send_priority(1, 0) > 0, "unprioritized messages must go first"


@pytest.mark.parametrize("seed", range(5))
def test_backlog_orders_by_priority_then_arrival(seed: int) -> None:
    random, backlog = np.random.default_rng(seed), Backlog()
    queued: list[Message] = []
    for priority in random.integers(5, size=50).tolist():
        queued.append(Message(bytes(priority + 1), priority=priority))
        backlog.put(queued[-1])
    assert backlog.nbytes == sum(message.nbytes for message in queued)
    for message in queued[::7]:
        message.buffers = [np.zeros(9)]  # accounting must use the size at insertion
    popped = []
    while backlog:
        first = backlog.first
        popped.append(backlog.pop())
        assert popped[-1] is first
    assert [id(item) for item in popped] == [id(item) for item in sorted(queued, key=lambda item: item.priority)]
    assert backlog.nbytes == 0


@pytest.mark.parametrize("rate", [1e6, 125e6, 1.25e9, 10e9])
def test_send_window_tracks_bandwidth_and_always_allows_one_message(rate: float) -> None:
    allowance, now = SendWindow(), 0.0
    assert allowance.allows(0, 100 * MB)
    assert not allowance.allows(CHUNK_BYTES, CHUNK_BYTES), "the window must be minimal before any measurement"
    for _ in range(1000):
        now += MB / rate
        allowance.record_sent(MB, now)
    limit = next(queued for queued in range(0, 1000 * MB, MB) if not allowance.allows(queued, MB))
    assert max(CHUNK_BYTES, rate * WINDOW_S) - MB <= limit <= max(CHUNK_BYTES, rate * WINDOW_S) + 2 * MB
