"""The client's collectives, compared with NumPy on all workers' values."""

import numpy as np
import pytest

import ps
from ps.client import collectives
from ps.config import RunConfig
from ps.sim.simulator import Simulator


def run(train, workers=3, **options):
    with ps.LocalCluster(workers=workers, **{"seed": 1} | options) as cluster:
        return cluster.run(train)


@pytest.mark.parametrize("seed", [1, None], ids=["simulated", "threads"])
@pytest.mark.parametrize("op", ["sum", "mean", "max", "min", "prod"])
def test_all_reduce_matches_numpy(op, seed):
    values = np.random.default_rng(0).integers(-9, 9, (3, 2, 5))
    for result in run(lambda client: client.all_reduce(values[client.rank], op), seed=seed):
        np.testing.assert_array_equal(result, getattr(np, op)(values, axis=0), strict=True)


def test_scalars_and_flags():
    results = run(lambda client: (client.all_reduce(0.5 * client.rank, "mean"), client.all_reduce(client.rank > 0)))
    assert results == [(0.5, 2)] * 3


def test_payloads_of_different_lengths_take_several_rounds(monkeypatch):
    monkeypatch.setattr(collectives, "CHUNK_BYTES", 100)

    def train(client):
        own = np.arange(70 * client.rank, dtype=np.float32).reshape(-1, 7)
        return client.all_gather(own), client.broadcast(own if client.rank == 2 else None, root=2)

    for gathered, received in run(train):
        assert {rank: array.ravel().tolist() for rank, array in gathered.items()} == {
            rank: list(range(70 * rank)) for rank in range(3)
        }
        np.testing.assert_array_equal(received, gathered[2], strict=True)


@pytest.mark.parametrize("consistency", ["bsp", "ssp:staleness=2", "quorum:n=2", "local:every=3,local_lr=1"])
def test_collectives_take_no_clock_and_mix_with_barriers(consistency):
    def train(client):
        client.register({"w": np.zeros(2, np.float32)})
        totals = []
        for step in range(6):
            client.push_pull({"w": np.ones(2, np.float32)})
            totals.append(int(client.all_reduce(step)))
            client.barrier()
        return totals, client.clock

    assert run(train, consistency=consistency) == [([0, 3, 6, 9, 12, 15], 6)] * 3


def test_finished_worker_is_left_out_and_cannot_be_the_root():
    def train(client):
        if client.rank == 0:
            return None
        with pytest.raises(ps.PeerError, match="Worker 0 has finished"):
            client.broadcast(None, root=0)
        return list(client.all_gather(1))

    assert run(train) == [None, [1, 2], [1, 2]]


@pytest.mark.parametrize(
    ("other", "named"),
    [
        (lambda client: client.barrier(), "barrier"),
        (lambda client: client.all_reduce([1.0, 2.0]), r"all_reduce \(sum\) of float64\(2,\)"),
        (lambda client: client.all_gather(1.0), "all_gather"),
    ],
)
def test_different_calls_are_named(other, named):
    with pytest.raises(ps.ConfigError, match=f"called {named}.*same collectives|called {named}"):
        run(lambda client: other(client) if client.rank else client.all_reduce(1.0), workers=2)


@pytest.mark.parametrize(("args", "message"), [(({"a": 1},), "array of numbers, got dict"), ((1, "avg"), "one of sum")])
def test_bad_arguments(args, message):
    with pytest.raises(ps.ConfigError, match=message):
        run(lambda client: client.all_reduce(*args), workers=1)


def test_restarted_worker_cannot_repeat_a_start_up_collective():
    def train(client):
        try:
            client.broadcast(7)
        except ps.ConfigError as error:
            errors.append(str(error))
        client.register({"w": np.zeros(2, np.float32)})
        while client.clock < 9:
            client.spend(1.0)
            client.push_pull({"w": np.ones(2, np.float32)})

    errors, sim = [], Simulator(RunConfig(workers=2, on_worker_loss="wait"), seed=1)
    for rank in range(2):
        sim.run_worker(rank, train)
    sim.at(3.5, lambda: (sim.kill_worker(1), sim.run_worker(1, train)))
    sim.run(lambda: sim.is_finished)
    assert len(errors) == 1 and "has joined a running job" in errors[0]
