"""Per-event cost of the server, worker and controller state machines, without tensors, threads or encoding.

An event is one training-loop call or one message with all of its slices. Messages are built before timing starts, and
updates complete immediately.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterator
from typing import Any

import numpy as np

from benchmarks.harness import Bench, Function, checksum
from ps.consistency import consistency
from ps.controller.core.controller import Controller
from ps.keyspace import Parameter
from ps.messages import (
    Barrier,
    Enroll,
    Join,
    LogMetrics,
    PlaceSlices,
    ProgressReport,
    Pull,
    PullReply,
    Push,
    Spec,
    Tick,
)
from ps.optim import optimizer, schedule
from ps.server.core.actions import Action, AnswerPull, ApplyCommits, ShardSend
from ps.server.core.shard import Shard
from ps.types import CONTROLLER, Clock, WorkerId, worker_peer
from ps.worker.core.actions import Action as WorkerAction
from ps.worker.core.actions import SendToShard as WorkerSend
from ps.worker.core.session import Session

SLICE_ELEMENTS = 4096  # 16 KiB of float32


# ---- Baseline ----


def bench_floor(bench: Bench) -> None:
    """Baseline: the least work possible in Python, which is to dispatch, update a counter and return an action."""
    events = bench.size(smoke=100, full=200_000)
    ids = [0]
    pushes = [Push(WorkerId(0), 1, Clock(0), 1.0, ids, ids, ids)] * events
    count_S, answer = np.zeros(1, np.int64), [ShardSend(CONTROLLER, None)]

    def handle(message: Any) -> list[ShardSend]:
        match message:
            case Tick():
                raise AssertionError("no tick is sent here")
            case Push():
                count_S[0] += 1
        return answer

    with bench.timed(events=events):
        for push in pushes:
            handle(push)
    bench.check(checksum(count_S))


# ---- Server ----


def new_shard(model: str, slices: int, workers: int) -> Shard:
    """Create a shard whose slices are initialized and whose workers have all joined."""
    rule = optimizer("sgd:lr=0.1")
    shard = Shard(0, workers, consistency(model), rule, schedule("constant"))
    specs = tuple(Spec.from_parameter(Parameter(f"w{i}", (SLICE_ELEMENTS,), "float32")) for i in range(slices))
    shard.handle(PlaceSlices(0, specs, 1, np.zeros(slices, np.int64)), 0.0)
    for worker in range(workers):
        shard.handle(Join(WorkerId(worker), 1), 0.0)
    shard.on_init(0, list(range(slices)), 0.0)
    return shard


def feed(shard: Shard, message: Any) -> list[Action]:
    """Deliver one message, complete the updates that it triggers, and return all actions."""
    actions = shard.handle(message, 0.0)
    for action in actions:  # grows during iteration: finishing one update may start the next
        if isinstance(action, ApplyCommits):
            actions += shard.on_applied(action.commits, 0.0)
    return actions


def make_pushes(model: str, slices: int, workers: int, clock: int) -> Iterator[Push]:
    """Yield each worker's push for a clock, with the base versions that result from running in rank order."""
    ids = list(range(slices))
    for worker in range(workers):
        base = clock if model == "bsp" else max(0, (clock - 1) * workers + worker + 1)
        yield Push(WorkerId(worker), 1, Clock(clock), 1.0, ids, [clock + 1] * slices, [base] * slices)


def tick_after(push: Push) -> Tick:
    """Return the tick that ends the clock of `push`."""
    return Tick(push.worker, 1, push.clock, push.slice_E, push.seq_E, push.base_E)


def pull_at(worker: int, number: int, clock: int, slices: int) -> Pull:
    """Return a pull at the start of `clock`, assuming one push in each earlier clock."""
    return Pull(WorkerId(worker), 1, number, number, Clock(clock), False, list(range(slices)), [clock] * slices)


def num_clocks(bench: Bench, slices: int, workers: int) -> int:
    """Return a clock count that keeps the total number of pushed slices about equal across benchmarks."""
    return bench.size(smoke=1, full=max(2, 4096 // (slices * workers)))


def time_shard(bench: Bench, shard: Shard, messages: list[Any]) -> None:
    """Time the handling of `messages`, then checksum the shard's ledger and its last actions."""
    last: list[Action] = []
    with bench.timed(events=len(messages)):
        for message in messages:
            last = feed(shard, message)
    bench.check(checksum(*shard.ledger.state(), repr(last).encode()))


def shard_round(model: str, slices: int, workers: int) -> Function:
    """Create a benchmark of full clocks, in which each worker in turn pushes, ticks and pulls."""

    def bench_shard(bench: Bench) -> None:
        messages: list[Any] = []
        for clock in range(num_clocks(bench, slices, workers)):
            for push in make_pushes(model, slices, workers, clock):
                messages += (push, tick_after(push), pull_at(push.worker, clock + 1, clock + 1, slices))
        time_shard(bench, new_shard(model, slices, workers), messages)

    return bench_shard


def shard_push(model: str, slices: int, workers: int) -> Function:
    """Create a benchmark of pushes only. `async` applies each push; `bsp` accumulates them."""

    def bench_shard(bench: Bench) -> None:
        clocks = range(num_clocks(bench, slices, workers))
        pushes: list[Any] = [push for clock in clocks for push in make_pushes(model, slices, workers, clock)]
        time_shard(bench, new_shard(model, slices, workers), pushes)

    return bench_shard


def shard_tick(model: str, slices: int, workers: int) -> Function:
    """Create a benchmark of ticks whose pushes have already arrived. Under `bsp`, a clock's last tick commits it."""

    def bench_shard(bench: Bench) -> None:
        clocks = range(num_clocks(bench, slices, workers))
        pushes = [push for clock in clocks for push in make_pushes(model, slices, workers, clock)]
        shard = new_shard(model, slices, workers)
        for push in pushes:
            feed(shard, push)
        time_shard(bench, shard, [tick_after(push) for push in pushes])

    return bench_shard


def shard_pull(model: str, slices: int, workers: int) -> Function:
    """Create a benchmark of pulls that never have to wait."""

    def bench_shard(bench: Bench) -> None:
        shard = new_shard(model, slices, workers)
        for push in make_pushes(model, slices, workers, 0):
            feed(shard, push)
            feed(shard, tick_after(push))
        numbers = range(1, num_clocks(bench, slices, workers) + 1)
        time_shard(bench, shard, [pull_at(w, number, 1, slices) for number in numbers for w in range(workers)])

    return bench_shard


bench_shard_bsp_1x4 = shard_round("bsp", slices=1, workers=4)
bench_shard_bsp_8x4 = shard_round("bsp", slices=8, workers=4)
bench_shard_bsp_64x4 = shard_round("bsp", slices=64, workers=4)
bench_shard_bsp_1x64 = shard_round("bsp", slices=1, workers=64)
bench_shard_bsp_8x64 = shard_round("bsp", slices=8, workers=64)
bench_shard_bsp_64x64 = shard_round("bsp", slices=64, workers=64)
bench_shard_async_1x4 = shard_round("async", slices=1, workers=4)
bench_shard_async_8x4 = shard_round("async", slices=8, workers=4)
bench_shard_async_64x4 = shard_round("async", slices=64, workers=4)
bench_shard_async_1x64 = shard_round("async", slices=1, workers=64)
bench_shard_async_8x64 = shard_round("async", slices=8, workers=64)
bench_shard_async_64x64 = shard_round("async", slices=64, workers=64)

bench_shard_push_bsp_8x4 = shard_push("bsp", slices=8, workers=4)
bench_shard_tick_bsp_8x4 = shard_tick("bsp", slices=8, workers=4)
bench_shard_pull_bsp_8x4 = shard_pull("bsp", slices=8, workers=4)
bench_shard_push_bsp_64x64 = shard_push("bsp", slices=64, workers=64)
bench_shard_tick_bsp_64x64 = shard_tick("bsp", slices=64, workers=64)
bench_shard_pull_bsp_64x64 = shard_pull("bsp", slices=64, workers=64)
bench_shard_push_async_8x4 = shard_push("async", slices=8, workers=4)
bench_shard_tick_async_8x4 = shard_tick("async", slices=8, workers=4)
bench_shard_pull_async_8x4 = shard_pull("async", slices=8, workers=4)
bench_shard_push_async_64x64 = shard_push("async", slices=64, workers=64)
bench_shard_tick_async_64x64 = shard_tick("async", slices=64, workers=64)
bench_shard_pull_async_64x64 = shard_pull("async", slices=64, workers=64)


# ---- Worker ----


def exchange(shard: Shard, sends: list[WorkerAction]) -> list[Any]:
    """Deliver a worker's messages to the shard and return the replies."""
    replies: list[Any] = []
    for send in sends:
        assert isinstance(send, WorkerSend)
        for action in feed(shard, send.body):
            match action:
                case ShardSend(to, body) if to != CONTROLLER:
                    replies.append(body)
                case AnswerPull(_, id, _, slices, _, version_E, min_clock_E, lr, rate):
                    replies.append(PullReply(id, slices, version_E, min_clock_E, lr, rate))
    return replies


def joined_session(model: str, slices: int, welcome: list[Any]) -> Session:
    """Create a worker session that knows the slice placement and has joined the shard."""
    session = Session(0, 1, consistency(model), shards=1)
    session.add_slices([0] * slices, [64] * slices)
    session.join(0.0)
    for message in welcome:
        session.handle(0, message, 0.0)
    return session


def session_round(model: str, slices: int) -> Function:
    """Create a benchmark of one worker's push, tick, pull and reply handling, with a timer check after each event.

    The replies are recorded beforehand from a shard and an identical session.
    """

    def bench_session(bench: Bench) -> None:
        clocks = range(bench.size(smoke=1, full=max(2, 4096 // slices)))
        ids = list(range(slices))
        shard = new_shard(model, slices, workers=1)
        welcome = exchange(shard, [WorkerSend(worker_peer(0), Join(WorkerId(0), 1))])

        def run_clock(session: Session, deliver: Callable[[list[WorkerAction]], None]) -> None:
            deliver(session.push(ids, 1.0, 0.0)[1])
            deliver(session.tick(0.0))
            deliver(session.pull(ids, 0.0)[1])

        recording_session, recorded = joined_session(model, slices, welcome), deque[list[Any]]()

        def record(sends: list[WorkerAction]) -> None:
            recorded.append(exchange(shard, sends))
            for message in recorded[-1]:
                recording_session.handle(0, message, 0.0)

        for _ in clocks:
            run_clock(recording_session, record)
        timed_session, sent = joined_session(model, slices, welcome), 0

        def replay(sends: list[WorkerAction]) -> None:
            nonlocal sent
            sent += len(sends) + len(timed_session.on_timer(0.0))
            for message in recorded.popleft():
                timed_session.handle(0, message, 0.0)
                sent += len(timed_session.on_timer(0.0))

        with bench.timed(events=len(recorded) + sum(map(len, recorded))):
            for _ in clocks:
                run_clock(timed_session, replay)
        assert not timed_session.pulls and timed_session.is_settled
        bench.check(
            checksum(
                np.array([timed_session.seq_S, timed_session.base_S, timed_session.min_clock_S]), str(sent).encode()
            )
        )

    return bench_session


bench_session_bsp_1 = session_round("bsp", slices=1)
bench_session_bsp_8 = session_round("bsp", slices=8)
bench_session_bsp_64 = session_round("bsp", slices=64)
bench_session_async_1 = session_round("async", slices=1)
bench_session_async_8 = session_round("async", slices=8)
bench_session_async_64 = session_round("async", slices=64)


# ---- Controller ----


def controller_clocks(workers: int) -> Function:
    """Create a benchmark in which every worker reports progress, logs a loss and enters a barrier on each clock."""

    def bench_controller(bench: Bench) -> None:
        clocks = bench.size(smoke=1, full=max(2, 16384 // workers))
        controller = Controller(workers, 1, "{}")
        peers = [worker_peer(worker) for worker in range(workers)]
        for worker, peer in enumerate(peers):
            controller.handle(peer, Enroll(WorkerId(worker), False, 0), 0.0)
        messages: list[tuple[int, Any]] = []
        for clock in range(1, clocks + 1):
            for worker in range(workers):
                rank = WorkerId(worker)
                messages.append((worker, ProgressReport(rank, 1, Clock(clock))))
                messages.append((worker, LogMetrics(rank, 1, Clock(clock), 0.0, ("loss",), (1.0 / clock,))))
                messages.append((worker, Barrier(rank, 1, clock, True)))
        sends = []
        with bench.timed(events=len(messages)):
            for worker, message in messages:
                sends += controller.handle(peers[worker], message, 0.0)
        barrier_replies = repr(sends[-workers:]).encode()
        bench.check(checksum(barrier_replies, f"{len(sends)} {controller.clock()} {controller.members}".encode()))

    return bench_controller


bench_controller_4 = controller_clocks(workers=4)
bench_controller_64 = controller_clocks(workers=64)
