"""Data leases: every position is completed exactly once despite crashes, restarts and lost messages."""

from __future__ import annotations

from random import Random
from typing import Any

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st

from ps.controller.core.actions import ControlSend
from ps.controller.core.controller import Controller
from ps.intervals import Span
from ps.messages import (
    CommandAck,
    Done,
    Enroll,
    LeaseDeferred,
    LeaseGranted,
    LeaseRequest,
    ProgressReport,
    Rejected,
    WorkerIdle,
)
from ps.types import Clock, WorkerId, server_peer, worker_peer


class LeaseHarness:
    """A controller with enrolled workers that lease from one dataset."""

    def __init__(self, workers: int = 2, examples: int = 10, epochs: int = 1, **options: Any) -> None:
        self.control = Controller(workers, 1, "{}", **options)
        self.examples, self.epochs = examples, epochs
        for rank in range(workers):
            self.enroll(rank)

    def enroll(self, rank: int) -> list[ControlSend]:
        return self.control.handle(worker_peer(rank), Enroll(WorkerId(rank), False, 1), 0.0)

    def send(self, rank: int, body: Any) -> list[ControlSend]:
        return self.control.handle(worker_peer(rank), body, 0.0)

    def request(
        self, rank: int, number: int, size: int = 4, done: tuple[Span, ...] = (), **overrides: Any
    ) -> list[Any]:
        """Send a lease request and return the replies. Those for other peers are returned as (peer, reply)."""
        fields = {"incarnation": self.control.members[rank].incarnation, "data": "data", **overrides}
        dataset_size = fields.get("examples", self.examples), fields.get("epochs", self.epochs)
        start_P, stop_P = np.array(done, np.int64).reshape(-1, 2).T
        waits = fields.get("waits", False)
        sender = WorkerId(rank), fields["incarnation"], fields["data"]
        lease = LeaseRequest(
            *sender,
            *dataset_size,
            number,
            fields.get("clock", 0),
            size,
            waits,
            fields.get("rate", 0.0),
            start_P,
            stop_P,
        )
        sends = self.send(rank, lease)
        return [send.body if send.to == worker_peer(rank) else (send.to, send.body) for send in sends]


def leased(
    number: int, start: int, stop: int, floor: int = 0, data: str = "data", pace: float = 1.0, share: float = 1.0,
    until: int = 0,
) -> LeaseGranted:  # fmt: skip
    return LeaseGranted(data, number, start, stop, floor, pace, share, until)


def test_leases_are_disjoint_ordered_and_within_one_epoch() -> None:
    harness = LeaseHarness(epochs=2)
    replies = [harness.request(rank, number) for number in (1, 2, 3) for rank in (0, 1)]
    spans = [(0, 4), (4, 8), (8, 10), (10, 14), (14, 18), (18, 20)]
    assert replies == [[leased(1 + index // 2, *span)] for index, span in enumerate(spans)]


def test_faster_worker_gets_more_data() -> None:
    harness = LeaseHarness()
    harness.request(1, 1)
    assert harness.request(0, 1) == [leased(1, 4, 8)]
    assert harness.request(0, 2, done=((4, 8),)) == [leased(2, 8, 10)]


def test_repeated_request_gets_same_reply() -> None:
    harness = LeaseHarness()
    assert harness.request(0, 1) == harness.request(0, 1) == [leased(1, 0, 4)]
    assert harness.request(0, 2) == [leased(2, 4, 8)]
    assert harness.request(0, 1) == [], "an outdated duplicate is ignored"


def test_outdated_request_does_not_replace_pending_one() -> None:
    harness = LeaseHarness()
    harness.request(0, 1, size=2), harness.request(1, 1, size=10), harness.request(0, 3), harness.request(0, 2)
    assert harness.control.leases.datasets["data"].pending[0].id == 3


def test_pace_is_throughput_relative_to_mean_of_live_workers() -> None:
    harness = LeaseHarness(workers=3, examples=100)
    assert harness.request(0, 1) == [leased(1, 0, 4)], "no throughput reported yet"
    assert harness.request(1, 1, rate=30.0) == [leased(1, 4, 8)], "only its own throughput is known"
    assert harness.request(2, 1, rate=90.0) == [leased(1, 8, 12, pace=1.5)]
    assert harness.request(0, 2, rate=60.0) == [leased(2, 12, 16, pace=1.0, share=60 / 90)]
    harness.control.worker_lost(2, "gone", 0.0)
    assert harness.request(1, 2)[0].pace == 30 / 45


def test_implausible_clock_is_rejected() -> None:
    harness = LeaseHarness()
    harness.send(0, ProgressReport(WorkerId(0), 1, Clock(7)))
    (reply,) = harness.request(0, 1, clock=1 << 61)
    assert isinstance(reply, Rejected) and "clock: expected at most 1048583 (last reported: 7)" in reply.reason
    assert harness.request(0, 1, clock=9) == [leased(1, 0, 4)]


@pytest.mark.parametrize("rate", [-1.0, 1e16])
def test_out_of_range_throughput_is_rejected(rate: float) -> None:
    (reply,) = LeaseHarness().request(0, 1, rate=rate)
    assert isinstance(reply, Rejected) and f"rate: expected 0 to 1e+15 positions per second, got {rate}" in reply.reason


def test_progress_report_without_request_gets_no_reply() -> None:
    harness = LeaseHarness()
    harness.request(0, 1)
    assert harness.request(0, 1, size=0, done=((0, 2),)) == []
    assert harness.control.leases.datasets["data"].held == {0: [(2, 4)]}


def test_deferred_request_names_holder_of_remaining_data() -> None:
    harness = LeaseHarness()
    harness.request(1, 1, size=10)
    harness.send(1, ProgressReport(WorkerId(1), 1, Clock(7)))
    assert harness.request(0, 1) == harness.request(0, 1) == [LeaseDeferred("data", 1, 0, WorkerId(1), 7, 0.0)]


def test_all_workers_are_notified_when_dataset_is_complete() -> None:
    harness = LeaseHarness()
    harness.request(1, 1, size=10)
    harness.request(0, 1, waits=True)
    assert harness.request(1, 2, done=((0, 10),)) == [("worker:0", leased(1, 10, 10, 10)), leased(2, 10, 10, 10)]
    assert harness.request(0, 2) == [leased(2, 10, 10, 10)]


def test_all_workers_stop_at_highest_reachable_clock() -> None:
    harness = LeaseHarness(workers=3)
    harness.request(1, 1, size=10, clock=4)
    harness.request(0, 1, clock=4), harness.request(2, 1, clock=5, waits=True)
    harness.request(0, 1, clock=5)  # it may finish clock 5 before it learns that the data is exhausted
    finished = [leased(1, 10, 10, 10, until=6), leased(2, 10, 10, 10, until=6)]
    assert harness.request(1, 2, done=((0, 10),), clock=5) == [
        ("worker:0", finished[0]),
        finished[1],
        ("worker:2", finished[0]),
    ]
    assert harness.request(0, 2, clock=9) == [finished[1]], "the final clock does not change"


def test_final_clock_ignores_lost_worker() -> None:
    ends = []
    for clock in (0, 9):  # the lost worker's clock
        harness = LeaseHarness()
        harness.request(1, 1, size=5, clock=clock)
        harness.control.worker_lost(1, "it was killed", 0.0)
        harness.request(0, 1, size=10, clock=2)
        ends += harness.request(0, 2, done=((0, 10),), clock=2)
    assert ends[0] == ends[1] == leased(2, 10, 10, 10, until=2)


@pytest.mark.parametrize("on_worker_loss", ["drop", "wait"])
def test_unfinished_ranges_of_lost_worker_go_to_waiting_worker(on_worker_loss: Any) -> None:
    harness = LeaseHarness(on_worker_loss=on_worker_loss)
    harness.request(1, 1, size=6)
    harness.request(0, 1, size=4)
    harness.request(0, 2, size=9, done=((6, 10),))
    harness.request(1, 0, size=0, done=((0, 2),))
    sends = harness.control.worker_lost(1, "it was killed", 0.0)
    assert ControlSend(worker_peer(0), leased(2, 2, 6, 2)) in sends


def test_restarted_worker_releases_its_leases() -> None:
    harness = LeaseHarness(workers=1)
    harness.request(0, 1), harness.request(0, 2)
    harness.request(0, 0, size=0, done=((0, 3), (5, 6)))
    harness.enroll(0)
    assert harness.request(0, 1, size=9) == [leased(1, 3, 5, 3)]
    assert harness.request(0, 2, size=9) == [leased(2, 6, 10, 3)]


def test_finished_worker_releases_its_leases() -> None:
    harness = LeaseHarness()
    harness.request(1, 1, size=10)
    harness.request(0, 1, size=10)
    sends = harness.send(1, Done(WorkerId(1), 1, ""))
    assert ControlSend(worker_peer(0), leased(1, 0, 10)) in sends


def test_reassigned_range_stays_open_until_new_holder_reports() -> None:
    """The original holder was declared lost but was only slow."""
    harness = LeaseHarness(on_worker_loss="wait")
    harness.request(1, 1, size=10)
    harness.control.worker_lost(1, "no progress", 0.0)
    harness.request(0, 1, size=5)
    harness.request(1, 2, size=1, done=((0, 10),))
    data = harness.control.leases.datasets["data"]
    assert (data.held, data.free) == ({0: [(0, 5)], 1: []}, [])


def test_dropped_worker_is_fenced() -> None:
    harness = LeaseHarness()
    harness.control.worker_lost(1, "no progress", 0.0)
    [rejected] = harness.request(1, 1)
    assert isinstance(rejected, Rejected) and rejected.fenced
    assert rejected.reason == "worker 1: dataset 'data': This worker was declared lost at clock 0 and dropped."


def test_datasets_are_independent_and_sizes_are_validated() -> None:
    harness = LeaseHarness()
    harness.request(0, 1)
    assert harness.request(0, 1, data="other", examples=3) == [leased(1, 0, 3, data="other")]
    [rejected] = harness.request(1, 1, examples=11)
    reason = "expected 10 examples, 1 epochs like the other workers, got 11 examples, 1 epochs. "
    reason += "Use a separate name for each dataset."
    assert rejected == Rejected(1, f"worker 1: dataset 'data': {reason}", False)
    [rejected] = harness.request(1, 1, data="huge", examples=2**62, epochs=2)
    assert "expected 1 to 2^62 examples over all epochs, got 4611686018427387904 x 2" in rejected.reason


def test_quorum_does_not_wait_for_worker_without_data() -> None:
    """The worker gets its next lease only after the shards have confirmed that it is active again."""
    harness = LeaseHarness(reports_idle=True)
    harness.request(1, 1, size=10)
    assert type_names(harness.request(0, 1)) == ["LeaseDeferred"], "it is still busy with its last lease"
    assert type_names(harness.request(0, 1, waits=True)) == ["WorkerIdle", "LeaseDeferred"]
    assert type_names(harness.request(0, 1, waits=True)) == ["LeaseDeferred"]
    sends = harness.control.worker_lost(1, "it was killed", 0.0)
    assert [send.body for send in sends if isinstance(send.body, WorkerIdle)] == [WorkerIdle(2, WorkerId(0), False)]
    assert not any(isinstance(send.body, LeaseGranted) for send in sends)
    harness.control.handle(server_peer(0), CommandAck(0, 1), 0.0)
    assert harness.control.handle(server_peer(0), CommandAck(0, 2), 0.0) == [
        ControlSend(worker_peer(0), leased(1, 0, 4))
    ]


def type_names(replies: list[Any]) -> list[str]:
    """Return the type name of each reply, regardless of its recipient."""
    return [type(reply[1] if isinstance(reply, tuple) else reply).__name__ for reply in replies]


class FaultyWorkers:
    """Simulated workers that crash and restart at random, with lost and duplicated messages."""

    def __init__(self, seed: int, workers: int, examples: int, epochs: int, on_worker_loss: Any) -> None:
        self.rng = Random(seed)
        self.harness = LeaseHarness(workers, examples, epochs, on_worker_loss=on_worker_loss)
        self.workers = workers
        self.granted: set[int] = set()
        self.done: dict[int, int] = {}  # position -> number of times it became done
        self.states = {rank: (1, list[Span](), list[Span]()) for rank in range(workers)}  # request id, held, done

    def undone(self) -> set[int]:
        data = self.harness.control.leases.datasets.get("data")
        if data is None:
            return set(range(self.harness.examples * self.harness.epochs))
        spans = [*data.free, *(span for held in data.held.values() for span in held)]
        numbers = [number for start, stop in spans for number in range(start, stop)]
        assert len(numbers) == len(set(numbers)), "a position is leased twice"
        return set(numbers)

    def step(self, rank: int) -> bool:
        """Run one action of a worker. Return True once it has learned that the dataset is complete."""
        number, held, completed = self.states[rank]
        if held:  # process part of its first range
            start, stop = held[0]
            cut = self.rng.randint(start + 1, stop)
            held[:1] = [(cut, stop)] if cut < stop else []
            completed.append((start, cut))
            return False
        before = self.undone()
        done = tuple(completed)
        replies = [a for _ in range(self.rng.randint(1, 2)) for a in self.harness.request(rank, number, 3, done)]
        for position in before - self.undone():
            self.done[position] = self.done.get(position, 0) + 1
        grants = [a for a in replies if isinstance(a, LeaseGranted)]
        assert all(a == grants[0] for a in grants)
        if not grants or self.rng.random() < 0.3:  # no reply, or the reply is lost
            return False
        self.granted |= set(range(grants[0].start, grants[0].stop))
        self.states[rank] = (
            number + 1,
            [(grants[0].start, grants[0].stop)] if grants[0].start < grants[0].stop else [],
            [],
        )
        return grants[0].start == grants[0].stop

    def die(self, rank: int) -> None:
        if self.rng.random() < 0.7:
            self.harness.control.worker_lost(rank, "it was killed", 0.0)
        self.harness.enroll(rank)
        self.states[rank] = 1, [], []


@given(
    seed=st.integers(0, 2**32),
    workers=st.integers(1, 4),
    examples=st.integers(1, 25),
    epochs=st.integers(1, 3),
    on_worker_loss=st.sampled_from(["drop", "wait"]),
)
def test_every_position_is_handed_out_and_done_once(
    seed: int, workers: int, examples: int, epochs: int, on_worker_loss: str
) -> None:
    run = FaultyWorkers(seed, workers, examples, epochs, on_worker_loss)
    finished: set[int] = set()
    deaths = 0
    for _ in range(5000):
        rank = run.rng.randrange(workers)
        if run.rng.random() < 0.1 and deaths < 20:
            deaths += 1
            finished.discard(rank)
            run.harness.control.context.stopped = None  # continue even if the last worker was killed
            run.die(rank)
        elif rank not in finished and run.step(rank):
            finished.add(rank)
        if len(finished) == workers:
            break
    everything = set(range(examples * epochs))
    assert len(finished) == workers and run.granted == everything
    assert run.done == dict.fromkeys(everything, 1)
