"""Tests for the worker side of data leases: requests, lost or duplicate replies, and completion tracking."""

from __future__ import annotations

from types import SimpleNamespace
from typing import Any

import pytest

from ps.consistency import consistency
from ps.messages import LeaseDeferred, LeaseGranted, LeaseRequest
from ps.types import WorkerId
from ps.worker.io.progress_reports import REPORT_S
from ps.worker.ops.data_leases import DatasetLeases


class FakeWorker:
    """A fake worker whose `wait` retries the request and then delivers the next scripted reply."""

    def __init__(self, model: str = "async") -> None:
        self.rank, self.incarnation, self.now = 2, 1, 0.0
        self.sent: list[LeaseRequest] = []
        self.closed = -1  # last clock that the servers have acknowledged
        self.session: Any = SimpleNamespace(model=consistency(model), clock=0, has_closed=lambda c: c <= self.closed)
        self.session.by_version, self.session.cadence = model.startswith("quorum"), consistency(model).cadence
        self.driver = SimpleNamespace(now=lambda: self.now)
        self.stalls = SimpleNamespace(describe_pushes=lambda: "pushes")
        self.stopped = None
        self.replies: list[Any] = []
        self.idle = 0
        self.leases = DatasetLeases(self, self.idle_clock, "data", 10, 2, 4)  # type: ignore[arg-type]

    def idle_clock(self, timeout_s: float) -> None:
        self.idle += 1
        self.session.clock += 1

    def post(self, to: str, body: LeaseRequest) -> None:
        assert to == "controller"
        self.sent.append(body)

    def wait(self, done: Any, timeout_s: float, describe: Any, retry: Any = None) -> None:
        while not done():
            assert self.replies, describe()
            if retry is not None:
                retry()
            reply = self.replies.pop(0)
            if isinstance(reply, int):
                self.closed = reply
            else:
                self.leases.on_reply(reply)

    def take_sent(self) -> list[tuple[int, int, list[tuple[int, int]]]]:
        """Return and clear the sent messages as (request id, size, completed ranges)."""
        sent, self.sent = self.sent, []
        return [(request.id, request.size, list(zip(request.start_P, request.stop_P, strict=True))) for request in sent]


def granted(number: int, start: int, stop: int, floor: int = 0, until: int = 0) -> LeaseGranted:
    return LeaseGranted("data", number, start, stop, floor, 1.0, 1.0, until)


def deferred(number: int, clock: int = 5, request_clock: int = 0) -> LeaseDeferred:
    return LeaseDeferred("data", number, request_clock, WorkerId(1), clock, 0.5)


def test_request_is_retried_and_duplicate_replies_are_ignored() -> None:
    worker = FakeWorker()
    worker.replies = [granted(0, 90, 94), granted(1, 0, 4), granted(1, 0, 4), granted(2, 4, 8)]
    assert worker.leases.take(1.0) == (0, 4)
    assert worker.leases.take(1.0) == (4, 8)
    assert worker.take_sent() == [(1, 4, [])] * 3 + [(2, 4, [])] * 3


def test_prefetch_reuses_pending_request() -> None:
    worker = FakeWorker()
    worker.leases.ask()
    worker.leases.ask()
    worker.leases.on_reply(granted(1, 0, 4))
    worker.leases.ask()
    assert worker.leases.take(1.0) == (0, 4) and worker.take_sent() == [(1, 4, [])]


@pytest.mark.parametrize(
    ("model", "needs"),
    [("async", 5), ("downpour:push_every=4", 7), ("local:every=3", 5), ("local:every=4,fragments=4", 8)],
)
def test_range_completes_when_its_push_clock_is_acknowledged(model: str, needs: int) -> None:
    worker = FakeWorker(model)
    worker.leases.computed((0, 4), 5)
    worker.closed = needs - 1
    worker.leases.report()
    assert worker.take_sent() == [] and worker.leases.done == []
    worker.closed = needs
    worker.leases.report()
    assert worker.take_sent() == [(0, 0, [(0, 4)])] and worker.leases.done == [(0, 4)]


def test_completed_ranges_are_repeated_until_acknowledged() -> None:
    worker = FakeWorker()
    worker.closed = 9
    worker.now = 1.0
    worker.leases.computed((0, 2), 0)
    worker.leases.ask()
    worker.leases.computed((2, 4), 1)  # after the request was sent
    worker.leases.on_reply(granted(1, 4, 8))
    assert worker.leases.take(1.0) == (4, 8)
    worker.leases.ask()
    assert worker.take_sent() == [(0, 0, [(0, 2)]), (1, 4, [(0, 2)]), (2, 4, [(2, 4)])]


def test_progress_reports_are_rate_limited() -> None:
    worker = FakeWorker()
    worker.closed, worker.now = 9, 1.0
    for start in (0, 1, 2):
        worker.leases.computed((start, start + 1), 0)
    assert worker.take_sent() == [(0, 0, [(0, 1)])]
    worker.now += REPORT_S
    worker.leases.computed((3, 4), 0)
    assert worker.take_sent() == [(0, 0, [(0, 4)])]


def test_ranges_below_floor_are_discarded() -> None:
    worker = FakeWorker()
    worker.leases.restore(3, [(5, 7), (9, 10)])
    assert worker.take_sent() == [(0, 0, [(0, 3), (5, 7), (9, 10)])]
    worker.replies = [granted(1, 10, 14, floor=6), granted(2, 14, 16, floor=7)]
    for clock in (1, 2):
        worker.session.clock = clock
        assert worker.leases.take(1.0) is not None
    assert (worker.leases.floor, worker.leases.done) == (7, [(6, 7), (9, 10)])


def test_state_reflects_start_of_current_clock() -> None:
    worker = FakeWorker("bsp")
    worker.replies = [granted(1, 4, 8, floor=4), granted(2, 12, 16, floor=10)]
    worker.session.clock = 1
    worker.leases.take(1.0)
    worker.leases.computed((4, 8), 1)  # not yet acknowledged by the servers
    worker.session.clock = 2
    worker.leases.take(1.0)
    assert worker.leases.state() == {"floor": 4, "done": [[4, 8]]}
    worker.session.clock = 3
    assert worker.leases.state() == {"floor": 10, "done": [[4, 8]]}


def test_take_returns_none_when_deferred_or_exhausted() -> None:
    worker = FakeWorker()
    worker.replies = [deferred(1)]
    assert worker.leases.take(1.0) is None and not worker.leases.is_over
    worker.replies = [granted(1, 20, 20, floor=20)]
    worker.leases.wait(1.0)
    assert worker.leases.take(1.0) is None and worker.leases.is_over


def test_idle_worker_ticks_once_per_deferral() -> None:
    worker = FakeWorker("bsp")
    worker.replies = [deferred(1)]
    assert worker.leases.take(1.0) is None and worker.leases.take(1.0) is None
    worker.leases.wait(1.0)
    assert worker.idle == 1
    worker.replies = [deferred(1), deferred(1, request_clock=1)]  # the first is a stale duplicate
    assert worker.leases.take(1.0) is None and not worker.replies


def test_deferral_from_earlier_clock_is_ignored() -> None:
    worker = FakeWorker("bsp")
    worker.replies = [deferred(1)]
    assert worker.leases.take(1.0) is None
    worker.session.clock = 1  # the worker still had a batch to process
    worker.replies = [deferred(1), deferred(1, request_clock=1)]
    assert worker.leases.take(1.0) is None
    assert not worker.replies and [request.clock for request in worker.sent] == [0, 0, 1, 1, 1]


def test_finish_ticks_to_common_final_clock() -> None:
    worker = FakeWorker("bsp")
    worker.replies = [granted(1, 20, 20, 20, until=3)]
    assert worker.leases.take(1.0) is None and worker.leases.is_over
    worker.leases.finish(1.0)
    assert worker.session.clock == worker.idle == 3


def test_async_wait_returns_when_lease_holder_progresses() -> None:
    worker = FakeWorker()
    worker.replies = [deferred(1)]
    worker.leases.take(1.0)
    worker.leases.computed((0, 4), 3)
    worker.session.clock = 4
    # the integer 3 acknowledges that clock
    worker.replies = [
        3,
        deferred(1, request_clock=4),
        deferred(1, clock=6, request_clock=4),
        granted(1, 4, 8),
    ]
    worker.leases.wait(1.0)
    assert worker.idle == 0 and worker.take_sent()[-1] == (1, 4, [(0, 4)])
    assert len(worker.replies) == 1, "progress by the lease holder should restart the deadline"


@pytest.mark.parametrize("model", ["bsp", "ssp:staleness=3", "local:every=3"])
def test_idle_worker_ticks_when_others_depend_on_its_clock(model: str) -> None:
    worker = FakeWorker(model)
    worker.replies = [deferred(1)]
    worker.leases.take(1.0)
    worker.leases.wait(1.0)
    assert worker.idle == 1


def test_quorum_worker_reports_idle_instead_of_ticking() -> None:
    """Empty ticks would fill the quorum and displace workers that push."""
    worker = FakeWorker("quorum:n=2")
    worker.replies = [deferred(1)]
    worker.leases.take(1.0)
    assert [request.waits for request in worker.sent] == [False, False]
    worker.sent.clear()
    worker.replies = [deferred(1), granted(1, 20, 20)]
    worker.leases.wait(1.0)
    worker.leases.wait(1.0)
    assert worker.idle == 0 and all(request.waits for request in worker.sent)


def test_idle_clock_refreshes_values_after_wait() -> None:
    worker = FakeWorker()
    worker.replies = [deferred(1)]
    worker.leases.take(1.0)
    worker.replies = [granted(1, 4, 8)]
    worker.leases.wait(1.0)
    assert worker.idle == 1 and worker.leases.take(1.0) == (4, 8)


def test_open_round_is_finished_before_waiting() -> None:
    """Otherwise the worker would wait for examples whose updates it has not sent itself."""
    worker = FakeWorker("downpour:push_every=3")
    worker.replies = [deferred(1)]
    worker.leases.take(1.0)
    worker.leases.computed((0, 4), 3)
    worker.session.clock = 4
    worker.leases.wait(1.0)
    worker.leases.wait(1.0)
    assert (worker.idle, worker.session.clock) == (2, 6)
    worker.replies = [5, granted(1, 20, 20)]
    worker.leases.wait(1.0)
    assert worker.idle == 2 and worker.leases.done == [(0, 4)]
