"""Workers that have each other's factors and make the values themselves, against the same run through the servers."""

from __future__ import annotations

from functools import partial
from itertools import pairwise
from typing import Any

import numpy as np
import pytest

from ps.client.client import Client
from ps.cluster.local import LocalCluster
from ps.compression.cost import SCHEMES, Machine, factor_bytes, step_s
from ps.compression.factor_step import told_bytes
from ps.compression.factors import Factors
from ps.errors import ConfigError
from ps.messages import Factored
from ps.sim.links import LinkFaults
from ps.sim.loop import Simulator
from ps.sim.network import Host, Network
from ps.types import Array, Clock, WorkerId, worker_peer
from ps.worker.core.actions import PushEntry
from ps.worker.encoding.factor_choice import DenseOrFactors
from ps.worker.io.factor_broadcast import Broadcast
from tests.cases import spread
from tests.sim.helpers import ROUGH, Run, restart, same_bytes, simulate

SHAPES = {"in": (96, 64), "out": (80, 96)}  # a slice each
CLOCKS = 8
SLOW = Machine(link_bytes_per_s=1e5, server_flops=float("inf"))  # the fewest bytes take the least time
CALM = LinkFaults()
LINKS = {"calm": CALM, "rough": ROUGH}
OPTIMIZERS = ["sgd:lr=0.1,weight_decay=0.01", "momentum:lr=0.05,decay=0.9", "adam:lr=0.01", "add"]
Values = dict[str, Array]


def gradients(client: Client, values: Values, clock: int) -> dict[str, Any]:
    """Two layers in a row; workers have 1 to 4 examples."""
    rng = np.random.default_rng((clock, client.rank))
    x = rng.standard_normal((1 + (clock + client.rank) % 4, 64)).astype(np.float32)
    hidden = x @ values["in"].T
    step = -0.001 if client.config.optimizer == "add" else 0.01
    error = (hidden @ values["out"].T - x[:, :1]) * np.float32(step / len(x))
    return {"out": Factors(error, hidden), "in": Factors(error @ values["out"], x), "bias": error.sum(axis=0)}


def train(client: Client, clocks: int = CLOCKS) -> list[Values]:
    """The values of each clock."""
    rng = np.random.default_rng(0)
    initial = {name: rng.standard_normal(shape).astype(np.float32) / 10 for name, shape in SHAPES.items()}
    values = client.register({**initial, "bias": np.zeros(80, np.float32)})
    client._worker.schemes.machine = SLOW
    seen = [values]
    while client.clock < clocks:
        values = client.push_pull(gradients(client, values, client.clock), weight=1 + client.rank)
        seen.append(values)
    return seen


def assert_same(run: Run, plain: Run, what: str) -> None:
    same_bytes(run, run.final(), plain.final(), what)
    for rank, seen in enumerate(run.results):
        for values, expected in zip(reversed(seen), reversed(plain.results[rank]), strict=False):
            same_bytes(run, values, expected, f"{what}, worker {rank}")


@pytest.fixture
def steps(monkeypatch: pytest.MonkeyPatch) -> list[int]:
    """The slices that workers have stepped, one entry each."""
    found: list[int] = []
    step = Broadcast.step

    def counted(self: Broadcast, slice_id: int, frame: Array) -> Any:
        found.append(slice_id)
        return step(self, slice_id, frame)

    monkeypatch.setattr(Broadcast, "step", counted)
    return found


@pytest.mark.parametrize(
    ("links", "optimizer", "servers", "workers"), spread(2, ["calm", "rough"], OPTIMIZERS, [1, 3], [2, 4])
)
def test_the_same_bytes_as_through_the_servers(
    links: str, optimizer: str, servers: int, workers: int, steps: list[int]
) -> None:
    about = {"seed": servers, "servers": servers, "workers": workers, "faults": LINKS[links]}
    run = partial(simulate, train, optimizer=optimizer, **about)
    assert_same(run(factors="workers"), run(), optimizer)
    assert len(steps) == len(SHAPES) * workers * (CLOCKS - 1) if links == "calm" else steps


@pytest.mark.parametrize("optimizer", ["sgd:lr=0.1", "adam:lr=0.01"])
def test_a_worker_that_dies_and_comes_back_changes_nothing(optimizer: str, steps: list[int]) -> None:
    """Whenever it dies: the others may have factors of its that no server has taken."""
    run = partial(simulate, train, workers=3, optimizer=optimizer, on_worker_loss="wait")
    plain = run(seed=0)
    for seed in range(6):
        plan = partial(restart, rank=seed % 3, train=train, at=0.01 + 0.015 * seed)
        assert_same(run(seed=seed, plan=plan, factors="workers"), plain, f"worker {seed % 3} killed")
    assert steps


def test_what_only_workers_have_of_a_dead_one_is_not_taken_for_what_it_pushes_next(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """It dies before its tick, so servers drop its push; started again, it pushes something else under the same
    number, and that is lost on the way to the others."""
    share = Broadcast.share

    def loses(self: Broadcast, entry: PushEntry) -> None:
        if self._worker.incarnation == 1:
            share(self, entry)

    def changes(client: Client) -> list[Values]:
        seen = train(client, clocks=3 if client._worker.incarnation == 1 else 0)
        while client.clock < 4:
            grads = gradients(client, seen[-1], client.clock)
            client.push({**grads, "in": Factors(grads["in"].u * client._worker.incarnation, grads["in"].v)})
            if client.rank == client._worker.incarnation == 1:
                client.spend(10.0)
            client.tick()
            seen.append(client.pull())
        return seen

    monkeypatch.setattr(Broadcast, "share", loses)
    plan = partial(restart, rank=1, train=changes, at=1.0)
    run = simulate(changes, seed=1, workers=3, factors="workers", on_worker_loss="wait", faults=CALM, plan=plan)
    for seen in run.results:
        same_bytes(run, seen[-1], run.final(), "values")


def test_the_others_go_on_without_a_worker_that_is_lost_for_good(steps: list[int]) -> None:
    run = simulate(
        train, seed=1, workers=3, factors="workers", plan=lambda sim: sim.at(0.03, lambda: sim.kill_worker(1))
    )
    first, lost, last = run.results
    assert lost is None and steps
    for seen in (first, last):
        same_bytes(run, seen[-1], run.final(), "values")


def test_who_joins_later_takes_part(steps: list[int]) -> None:
    """It has no earlier values: the first come whole."""

    def plan(sim: Simulator) -> None:
        sim.at(0.03, lambda: sim.run_worker(2, train))

    run = simulate(train, seed=1, workers=2, factors="workers", plan=plan)
    joined = run.results[2]
    assert len(joined) > 3 and steps
    for seen in run.results:
        same_bytes(run, seen[-1], run.final(), "values")


def test_factors_that_cannot_be_are_refused_by_name() -> None:
    """Of a worker with another release, say: the others hear of it in their next call."""

    def sends_nonsense(client: Client) -> str:
        client.register({"in": np.zeros(SHAPES["in"], np.float32)})
        if client.rank == 0:
            body = Factored(WorkerId(0), 1, Clock(0), [0], [1], [1])
            client._worker.outbox.send(worker_peer(1), body, [np.zeros(9, np.uint8)] * 2, lambda: None)
            client._worker.outbox.flush()
            return ""
        client.spend(1.0)
        with pytest.raises(ConfigError) as error:
            client.pull()
        return str(error.value)

    run = simulate(sends_nonsense, seed=1, workers=2, factors="workers", faults=CALM)
    assert run.results[1] == "worker:0: factors frame: length: expected at least 16, got 9"


def counted(client: Client) -> Array:
    """Bytes so far: pushed, to the other workers, from them, pulled."""
    ways = [("push", "sent"), ("factor", "sent"), ("factor", "received"), ("pull", "received")]
    snapshot = client.metrics.snapshot()
    return np.array([snapshot.total(f"{name}_bytes", direction=way) for name, way in ways])


@pytest.mark.parametrize(("servers", "workers"), [(1, 1), (1, 2), (3, 4)])
def test_bytes_are_those_of_the_formulas(servers: int, workers: int) -> None:
    """Two slices. The first step brings whole values once more, with the state of the optimizer behind them."""
    shape, k = (2048, 1024), 8

    def pushes(client: Client) -> list[Array]:
        client.register({"w": np.zeros(shape, np.float32)})
        client._worker.schemes.machine = SLOW
        u, v = (np.ones((k, n), np.float32) for n in shape)
        found = []
        for _ in range(4):
            client.push_pull({"w": Factors(u, v)})
            client.barrier()  # all that was sent has come
            found.append(counted(client))
        return found

    about = {"servers": servers, "workers": workers, "faults": CALM, "optimizer": "momentum:lr=0.1"}
    run = simulate(pushes, seed=1, factors="workers", **about)
    pushed, others = factor_bytes(k, *shape, min(servers, 2), 2), (workers - 1) * factor_bytes(k, *shape, 1, 2)
    whole = 4 * shape[0] * shape[1]
    for found in run.results:
        assert found[0].tolist() == [pushed, others, others, 3 * whole]
        for before, after in pairwise(found):
            assert (after - before).tolist() == [pushed, others, others, 2 * told_bytes(workers)]


@pytest.mark.parametrize(("k", "workers", "servers"), [(4, 2, 1), (4, 4, 2), (64, 4, 4), (200, 6, 3)])
def test_the_rule_chooses_what_takes_the_least_time_over_links_of_a_declared_speed(
    k: int, workers: int, servers: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    """512 x 512 in as many slices as servers; multiplications take no time here, as in the rule."""
    rate, side = 1e7, 512

    def step(client: Client) -> float:
        client.register({"w": np.zeros((side, side), np.float32)})
        u = np.ones((k, side), np.float32)
        for _ in range(3):
            began = client.now
            client.push_pull({"w": Factors(u, u)})
        return client.now - began

    def seconds(scheme: str) -> float:
        monkeypatch.setattr(DenseOrFactors, "_cheapest_scheme", lambda *_: (scheme, "as the test says"))
        about: dict[str, Any] = {"slice_elements": side * side // servers, "factors": "workers"}
        network = Network(worker=Host(rate), server=Host(rate))
        with LocalCluster(servers, workers, seed=1, network=network, **about) as cluster:
            return max(cluster.run(step))

    taken = {scheme: seconds(scheme) for scheme in SCHEMES}
    link = Machine(rate / max(1, workers / servers), float("inf"))
    rule = step_s(k, side, side, workers=workers, shards=servers, slices=servers, dense_bytes=4 * side**2, machine=link)
    assert rule._asdict() == pytest.approx(taken, rel=0.1)
    assert taken[rule.scheme] == min(taken.values())


def test_over_a_slow_link_factors_have_the_time_that_they_take() -> None:
    """Those for servers are through long before those for workers."""

    def step(client: Client) -> Array:
        client.register({"w": np.zeros((2048, 64), np.float32)})
        client._worker.link = 1e6  # as if it were measured
        client._worker.schemes.machine = SLOW
        u, v = (np.ones((16, n), np.float32) for n in (2048, 64))
        for _ in range(4):
            before = counted(client)
            client.push_pull({"w": Factors(u, v)})
        return counted(client) - before

    about: dict[str, Any] = {"slice_elements": 1 << 14, "factors": "workers", "resend_s": 0.05}
    with LocalCluster(8, 4, seed=1, network=Network(worker=Host(1e6), server=Host(1e6)), **about) as cluster:
        assert [nbytes[-1] for nbytes in cluster.run(step)] == [8 * told_bytes(4)] * 4
