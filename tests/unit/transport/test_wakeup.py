"""`Waker` with an eventfd, and on a system without one."""

import select

import pytest

from ps.transport.wakeup import Waker


@pytest.mark.parametrize("has_eventfd", [True, False])
def test_one_clear_ends_any_number_of_wakes(has_eventfd, monkeypatch):
    if not has_eventfd:
        monkeypatch.delattr("os.eventfd")
    waker, poll = Waker(), select.poll()
    poll.register(waker.fd, select.POLLIN)
    for wakes in (1, 20_000):
        waker.clear()
        assert not poll.poll(0)
        for _ in range(wakes):
            waker.wake()
        assert poll.poll(0)
    waker.clear()
    assert not poll.poll(0)
