"""Factor broadcast between workers, compared with the same run through the servers."""

from __future__ import annotations

from functools import partial
from itertools import pairwise
from typing import Any

import numpy as np
import pytest

from ps.client.client import Client
from ps.cluster.local import LocalCluster
from ps.compression.factor_commit_frame import descriptor_bytes
from ps.compression.factors import Factors
from ps.compression.traffic_cost_model import SCHEMES, HardwareProfile, factor_bytes, step_s
from ps.errors import ConfigError
from ps.messages import PeerFactors
from ps.sim.link_faults import LinkFaults
from ps.sim.network import Host, Network
from ps.sim.simulator import Simulator
from ps.types import Array, Clock, WorkerId, worker_peer
from ps.worker.core.actions import PushEntry
from ps.worker.encoding.factor_choice import SchemeSelector
from ps.worker.io.factor_broadcast import FactorBroadcast
from tests.cases import sampled_product
from tests.sim.helpers import HEAVY_FAULTS, SimulationResult, assert_bitwise_equal, restart, simulate

SHAPES = {"in": (96, 64), "out": (80, 96)}  # a slice each
CLOCKS = 8
SLOW = HardwareProfile(link_bytes_per_s=1e5, server_flops=float("inf"))  # makes the cost model minimize bytes
NO_FAULTS = LinkFaults()
LINKS = {"calm": NO_FAULTS, "rough": HEAVY_FAULTS}
OPTIMIZERS = ["sgd:lr=0.1,weight_decay=0.01", "momentum:lr=0.05,decay=0.9", "adam:lr=0.01", "add"]
Values = dict[str, Array]


def gradients(client: Client, values: Values, clock: int) -> dict[str, Any]:
    """Compute the factored gradients of a two-layer linear model on 1 to 4 examples."""
    rng = np.random.default_rng((clock, client.rank))
    x = rng.standard_normal((1 + (clock + client.rank) % 4, 64)).astype(np.float32)
    hidden = x @ values["in"].T
    step = -0.001 if client.config.optimizer == "add" else 0.01
    error = (hidden @ values["out"].T - x[:, :1]) * np.float32(step / len(x))
    return {"out": Factors(error, hidden), "in": Factors(error @ values["out"], x), "bias": error.sum(axis=0)}


def train(client: Client, clocks: int = CLOCKS) -> list[Values]:
    """Train and return the parameters at every clock."""
    rng = np.random.default_rng(0)
    initial = {name: rng.standard_normal(shape).astype(np.float32) / 10 for name, shape in SHAPES.items()}
    values = client.register({**initial, "bias": np.zeros(80, np.float32)})
    client._worker.schemes.machine = SLOW
    seen = [values]
    while client.clock < clocks:
        values = client.push_pull(gradients(client, values, client.clock), weight=1 + client.rank)
        seen.append(values)
    return seen


def assert_same(run: SimulationResult, baseline: SimulationResult, label: str) -> None:
    assert_bitwise_equal(run, run.final(), baseline.final(), label)
    for rank, seen in enumerate(run.results):
        for values, expected in zip(reversed(seen), reversed(baseline.results[rank]), strict=False):
            assert_bitwise_equal(run, values, expected, f"{label}, worker {rank}")


@pytest.fixture
def steps(monkeypatch: pytest.MonkeyPatch) -> list[int]:
    """A list that records the slice id of every commit that a worker reproduces locally."""
    slice_ids: list[int] = []
    step = FactorBroadcast.step

    def recording_step(self: FactorBroadcast, slice_id: int, frame: Array) -> Any:
        slice_ids.append(slice_id)
        return step(self, slice_id, frame)

    monkeypatch.setattr(FactorBroadcast, "step", recording_step)
    return slice_ids


@pytest.mark.parametrize(
    ("links", "optimizer", "servers", "workers"), sampled_product(2, ["calm", "rough"], OPTIMIZERS, [1, 3], [2, 4])
)
def test_broadcast_matches_server_path_bitwise(
    links: str, optimizer: str, servers: int, workers: int, steps: list[int]
) -> None:
    options = {"seed": servers, "servers": servers, "workers": workers, "faults": LINKS[links]}
    run = partial(simulate, train, optimizer=optimizer, **options)
    assert_same(run(factors="workers"), run(), optimizer)
    assert len(steps) == len(SHAPES) * workers * (CLOCKS - 1) if links == "calm" else steps


@pytest.mark.parametrize("optimizer", ["sgd:lr=0.1", "adam:lr=0.01"])
def test_worker_restart_does_not_change_result(optimizer: str, steps: list[int]) -> None:
    """After a crash, peers may hold factors that no server accepted."""
    run = partial(simulate, train, workers=3, optimizer=optimizer, on_worker_loss="wait")
    baseline = run(seed=0)
    for seed in range(6):
        plan = partial(restart, rank=seed % 3, train=train, at=0.01 + 0.015 * seed)
        assert_same(run(seed=seed, plan=plan, factors="workers"), baseline, f"worker {seed % 3} killed")
    assert steps


def test_factors_from_dead_incarnation_are_not_reused(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """The worker dies before its tick, so the servers drop its push.

    After the restart, it reuses the sequence number for different factors, whose broadcast is lost.
    """
    share = FactorBroadcast.share

    def drop_after_restart(self: FactorBroadcast, entry: PushEntry) -> None:
        if self._worker.incarnation == 1:
            share(self, entry)

    def train_differently_after_restart(client: Client) -> list[Values]:
        seen = train(client, clocks=3 if client._worker.incarnation == 1 else 0)
        while client.clock < 4:
            grads = gradients(client, seen[-1], client.clock)
            client.push({**grads, "in": Factors(grads["in"].u * client._worker.incarnation, grads["in"].v)})
            if client.rank == client._worker.incarnation == 1:
                client.spend(10.0)
            client.tick()
            seen.append(client.pull())
        return seen

    monkeypatch.setattr(FactorBroadcast, "share", drop_after_restart)
    plan = partial(restart, rank=1, train=train_differently_after_restart, at=1.0)
    run = simulate(
        train_differently_after_restart,
        seed=1,
        workers=3,
        factors="workers",
        on_worker_loss="wait",
        faults=NO_FAULTS,
        plan=plan,
    )
    for seen in run.results:
        assert_bitwise_equal(run, seen[-1], run.final(), "values")


def test_training_continues_after_permanent_worker_loss(steps: list[int]) -> None:
    run = simulate(
        train, seed=1, workers=3, factors="workers", plan=lambda sim: sim.at(0.03, lambda: sim.kill_worker(1))
    )
    first, lost, last = run.results
    assert lost is None and steps
    for seen in (first, last):
        assert_bitwise_equal(run, seen[-1], run.final(), "values")


def test_late_joiner_takes_part_in_broadcast(steps: list[int]) -> None:
    """The new worker has no view, so its first pull returns full values."""

    def plan(sim: Simulator) -> None:
        sim.at(0.03, lambda: sim.run_worker(2, train))

    run = simulate(train, seed=1, workers=2, factors="workers", plan=plan)
    joined = run.results[2]
    assert len(joined) > 3 and steps
    for seen in run.results:
        assert_bitwise_equal(run, seen[-1], run.final(), "values")


def test_malformed_factors_raise_descriptive_error() -> None:
    """The receiver raises in its next call. A peer running another release could cause this."""

    def send_malformed(client: Client) -> str:
        client.register({"in": np.zeros(SHAPES["in"], np.float32)})
        if client.rank == 0:
            body = PeerFactors(WorkerId(0), 1, Clock(0), [0], [1], [1])
            client._worker.outbox.send(worker_peer(1), body, [np.zeros(9, np.uint8)] * 2, lambda: None)
            client._worker.outbox.flush()
            return ""
        client.spend(1.0)
        with pytest.raises(ConfigError) as error:
            client.pull()
        return str(error.value)

    run = simulate(send_malformed, seed=1, workers=2, factors="workers", faults=NO_FAULTS)
    assert run.results[1] == "worker:0: factors frame: length: expected at least 16, got 9"


def traffic(client: Client) -> Array:
    """Return the bytes pushed, sent to peers, received from peers and pulled so far."""
    counters = [("push", "sent"), ("factor", "sent"), ("factor", "received"), ("pull", "received")]
    snapshot = client.metrics.snapshot()
    return np.array([snapshot.total(f"{name}_bytes", direction=direction) for name, direction in counters])


@pytest.mark.parametrize(("servers", "workers"), [(1, 1), (1, 2), (3, 4)])
def test_traffic_matches_cost_formulas(servers: int, workers: int) -> None:
    """The matrix has two slices. The first step downloads the full values again, plus the optimizer state."""
    shape, k = (2048, 1024), 8

    def push_factors(client: Client) -> list[Array]:
        client.register({"w": np.zeros(shape, np.float32)})
        client._worker.schemes.machine = SLOW
        u, v = (np.ones((k, n), np.float32) for n in shape)
        totals = []
        for _ in range(4):
            client.push_pull({"w": Factors(u, v)})
            client.barrier()  # wait for all messages to arrive
            totals.append(traffic(client))
        return totals

    options = {"servers": servers, "workers": workers, "faults": NO_FAULTS, "optimizer": "momentum:lr=0.1"}
    run = simulate(push_factors, seed=1, factors="workers", **options)
    pushed, others = factor_bytes(k, *shape, min(servers, 2), 2), (workers - 1) * factor_bytes(k, *shape, 1, 2)
    dense_bytes = 4 * shape[0] * shape[1]
    for totals in run.results:
        assert totals[0].tolist() == [pushed, others, others, 3 * dense_bytes]
        for before, after in pairwise(totals):
            assert (after - before).tolist() == [pushed, others, others, 2 * descriptor_bytes(workers)]


@pytest.mark.parametrize(("k", "workers", "servers"), [(4, 2, 1), (4, 4, 2), (64, 4, 4), (200, 6, 3)])
def test_cost_model_selects_fastest_scheme(k: int, workers: int, servers: int, monkeypatch: pytest.MonkeyPatch) -> None:
    """The 512 x 512 matrix has one slice per server. Compute is free in both the simulation and the cost model."""
    rate, side = 1e7, 512

    def step(client: Client) -> float:
        client.register({"w": np.zeros((side, side), np.float32)})
        u = np.ones((k, side), np.float32)
        for _ in range(3):
            started_at = client.now
            client.push_pull({"w": Factors(u, u)})
        return client.now - started_at

    def seconds(scheme: str) -> float:
        monkeypatch.setattr(SchemeSelector, "_cheapest_scheme", lambda *_: (scheme, "forced by the test"))
        options: dict[str, Any] = {"slice_elements": side * side // servers, "factors": "workers"}
        network = Network(worker=Host(rate), server=Host(rate))
        with LocalCluster(servers, workers, seed=1, network=network, **options) as cluster:
            return max(cluster.run(step))

    measured = {scheme: seconds(scheme) for scheme in SCHEMES}
    link = HardwareProfile(rate / max(1, workers / servers), float("inf"))
    predicted = step_s(
        k, side, side, workers=workers, shards=servers, slices=servers, dense_bytes=4 * side**2, machine=link
    )
    assert predicted._asdict() == pytest.approx(measured, rel=0.1)
    assert measured[predicted.scheme] == min(measured.values())


def test_slow_link_extends_wait_for_factors() -> None:
    """Factors reach the servers long before they reach the other workers."""

    def step(client: Client) -> Array:
        client.register({"w": np.zeros((2048, 64), np.float32)})
        client._worker.bandwidth = 1e6  # stand-in for the bandwidth probe
        client._worker.schemes.machine = SLOW
        u, v = (np.ones((16, n), np.float32) for n in (2048, 64))
        for _ in range(4):
            before = traffic(client)
            client.push_pull({"w": Factors(u, v)})
        return traffic(client) - before

    options: dict[str, Any] = {"slice_elements": 1 << 14, "factors": "workers", "resend_s": 0.05}
    with LocalCluster(8, 4, seed=1, network=Network(worker=Host(1e6), server=Host(1e6)), **options) as cluster:
        assert [nbytes[-1] for nbytes in cluster.run(step)] == [8 * descriptor_bytes(4)] * 4
