"""Guarantees of every consistency model: exactly-once pushes, monotonic progress and deterministic simulation."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable
from dataclasses import dataclass, field
from random import Random
from typing import Any

import numpy as np
import pytest

from ps import keyspace
from ps.client.client import Client
from ps.sim.simulator import Simulator
from ps.transport.base import Message
from ps.types import CONTROLLER, Array, PeerId
from tests.cases import sampled_product
from tests.sim.helpers import HEAVY_FAULTS, MODELS, record_key, simulate
from tests.sim.oracles.problem import BUNDLE, DOUBLE, SLICE_ELEMENTS, Problem, Values

OPTIMIZERS = ("sgd:lr=0.1", "momentum:lr=0.1,decay=0.8", "adam:lr=0.03", "dcasgd:lam=0.5+adagrad:lr=0.1")


@pytest.fixture(autouse=True)
def _small_slices(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(keyspace, "SLICE_ELEMENTS_MAX", SLICE_ELEMENTS)


def with_random_delays(problem: Problem, seed: int) -> Callable[[Client], list[Values]]:
    """Return the problem's training function with random compute times."""

    def train(client: Client) -> list[Values]:
        rng = np.random.default_rng([seed, client.rank])
        return problem.run(client, spend=lambda clock: float(rng.exponential(0.01)))

    return train


@pytest.mark.parametrize(("model", "optimizer"), sampled_product(2, MODELS, OPTIMIZERS))
def test_every_push_is_applied_once_under_heavy_faults(model: str, optimizer: str) -> None:
    """`simulate` checks push results, followers and buffers; this test adds the push counts."""
    seed = MODELS.index(model)
    problem = Problem(seed, workers=3, clocks=6, repeated=True, sparse=True, groups=(BUNDLE, DOUBLE))
    run = simulate(
        with_random_delays(problem, seed),
        seed=seed,
        servers=1 + seed % 2,
        consistency=model,
        optimizer=optimizer,
        faults=HEAVY_FAULTS,
    )
    applied = Counter(
        (push.worker, push.seq, slice_id)
        for slice_id in range(run.slices)
        for commit in run.commits(slice_id)
        for push in commit.contributions
    )
    assert set(applied.values()) == {1}, run.describe(f"applied: {applied.most_common(3)}")
    if model.partition(":")[0] in ("bsp", "ssp", "async"):
        pushed = Counter(
            (rank, slice_id)
            for rank in range(3)
            for clock in range(6)
            for push in problem.pushes(rank, clock)
            for slice_id, group in enumerate((BUNDLE, DOUBLE))
            if set(group) <= set(push.names)
        )
        arrived = Counter((worker, slice_id) for worker, _, slice_id in applied)
        assert arrived == pushed, run.describe(f"pushed {pushed}, applied {arrived}")


@dataclass
class MessageRecorder:
    """A recorder that copies all data messages to servers for later replay."""

    sim: Simulator | None = None
    messages: list[tuple[PeerId, PeerId, bytes, list[Array]]] = field(default_factory=list)

    def bind(self, sim: Simulator) -> None:
        self.sim = sim
        send = sim.send

        def recording_send(sender: PeerId, to: PeerId, message: Message, replica_id: int = 0) -> None:
            if CONTROLLER not in (sender, to) and to.startswith("server:"):
                self.messages.append((sender, to, message.header, [buffer.copy() for buffer in message.buffers]))
            send(sender, to, message, replica_id)

        sim.send = recording_send  # type: ignore[method-assign]

    def play(self, order: Random) -> None:
        """Deliver every recorded message to its server again, in random order."""
        assert self.sim is not None
        for sender, to, header, buffers in order.sample(self.messages, len(self.messages)):
            server = self.sim.servers[int(to[7:])]
            server.receive(sender, Message(header, [buffer.copy() for buffer in buffers]), self.sim.now)


@pytest.mark.parametrize("optimizer", ["adam:lr=0.03", "dcasgd:lam=0.5+sgd:lr=0.1"])
@pytest.mark.parametrize(("seed", "model"), list(enumerate(MODELS)))
def test_replaying_all_messages_changes_nothing(seed: int, model: str, optimizer: str) -> None:
    """After all workers have left, a replay changes no value, optimizer state, version, clock or push result."""
    problem = Problem(seed, workers=3, clocks=4, groups=(BUNDLE, DOUBLE))
    recorder = MessageRecorder()
    run = simulate(
        with_random_delays(problem, seed), seed=seed, consistency=model, optimizer=optimizer, plan=recorder.bind
    )
    values = [server.values.contents() for server in run.servers]
    ledgers = [server.shard.ledger.state() for server in run.servers]
    records = [len(log) for log in run.log]
    recorder.play(Random(seed))
    assert [server.values.contents() for server in run.servers] == values, run.describe("values changed by a replay")
    assert [server.shard.ledger.state() for server in run.servers] == ledgers, run.describe(
        "ledger changed by a replay"
    )
    if "dcasgd" not in optimizer:  # dcasgd logs its reply to a duplicate pull, which changes no values
        assert [len(log) for log in run.log] == records, run.describe("records written by a replay")
    assert not any(server._frames for server in run.servers), run.describe("frames leaked by a replay")


@pytest.mark.parametrize(
    ("model", "optimizer"), sampled_product(2, ["async", "ssp:staleness=1", "bsp"], ["add", "sgd:lr=0.5"])
)
def test_additive_updates_are_order_independent(model: str, optimizer: str) -> None:
    """Multiples of 1/32 and power-of-two learning rates make sums exact, so all schedules agree bitwise."""

    def train(client: Client) -> None:
        client.register({"w": np.ones((6, 7), np.float32), "big": np.ones(5000, np.float32)})
        rng = np.random.default_rng(client.rank)
        for _ in range(6):
            shapes = {"w": (6, 7), "big": (5000,)}
            client.pull()
            client.push({n: (rng.integers(-64, 64, s) / 32).astype(np.float32) for n, s in shapes.items()})
            client.tick()
        client.barrier()

    seeds_by_result: dict[bytes, list[int]] = {}
    orders: set[tuple[Any, ...]] = set()
    for seed in range(4):
        run = simulate(train, seed=seed, workers=4, consistency=model, optimizer=optimizer, faults=HEAVY_FAULTS)
        seeds_by_result.setdefault(b"".join(value.tobytes() for value in run.final().values()), []).append(seed)
        orders.add(tuple((c.slice, p.worker, p.seq) for c in run.all_commits for p in c.contributions))
    assert len(seeds_by_result) == 1, f"{model}, {optimizer}: seeds grouped by result: {list(seeds_by_result.values())}"
    assert model == "bsp" or len(orders) > 1, f"{model}: seeds 0 to 3 gave one order only"


@pytest.mark.parametrize(("seed", "model"), list(enumerate(MODELS)))
def test_reply_versions_and_clocks_are_monotonic(seed: int, model: str) -> None:
    problem = Problem(seed, workers=4, clocks=8, groups=(BUNDLE, DOUBLE))

    def train(client: Client) -> int:
        rng = np.random.default_rng([seed, client.rank])
        client.register(problem.initial())
        session = client._worker.session
        version_S, min_clock_S, violations = session.base_S.copy(), session.min_clock_S.copy(), 0
        for clock in range(8):
            values = client.pull()
            violations += sum(map(int.__lt__, session.base_S, version_S))
            violations += sum(map(int.__lt__, session.min_clock_S, min_clock_S))
            if not model.startswith("quorum"):  # under quorum, rounds can be ahead of a late worker's clock
                violations += sum(min_clock > clock for min_clock in session.min_clock_S)
            version_S, min_clock_S = session.base_S.copy(), session.min_clock_S.copy()
            client.spend(float(rng.exponential(0.02)))
            for call, push in enumerate(problem.pushes(client.rank, clock)):
                client.push(problem.gradients(client.rank, clock, call, push, values), weight=push.weight)
            client.tick()
        return violations

    run = simulate(train, seed=seed, workers=4, consistency=model, faults=HEAVY_FAULTS)
    assert run.results == [0] * 4, run.describe(f"violations per worker: {run.results}")


@pytest.mark.parametrize(
    ("model", "optimizer"), sampled_product(2, MODELS, ["momentum:lr=0.1,decay=0.8", "dcasgd:lam=0.5+sgd:lr=0.1"])
)
def test_same_seed_reproduces_log_and_values(model: str, optimizer: str) -> None:
    seed = MODELS.index(model)

    def run_once(run_seed: int) -> tuple[Any, ...]:
        problem = Problem(seed, workers=3, clocks=5, repeated=True, sparse=True)
        run = simulate(with_random_delays(problem, seed), seed=run_seed, consistency=model, optimizer=optimizer)
        log = [[record_key(record) for record in records] for records in run.log]
        reads = [[{n: v.tobytes() for n, v in pulled.items()} for pulled in read] for read in run.results]
        return run.sim.now, log, reads, [server.values.contents() for server in run.servers]

    first, second = run_once(seed), run_once(seed)
    for label, a, b in zip(("end", "log", "reads", "contents"), first, second, strict=True):
        assert a == b, f"seed {seed}, {model}, {optimizer}: {label} differ in a second run"
    assert first[0] != run_once(seed + 1000)[0], f"seed {seed}: another seed gave the same schedule"
