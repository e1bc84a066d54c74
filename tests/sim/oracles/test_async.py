"""Asynchronous SGD: one worker matches sequential training bitwise, and P equal workers have staleness P - 1."""

from __future__ import annotations

from collections import Counter

import numpy as np
import pytest

from ps import keyspace
from ps.client.client import Client
from ps.keyspace import Options
from ps.sim.link_faults import LinkFaults
from tests.sim.helpers import APPLY_S, FAULTS, assert_bitwise_equal, simulate
from tests.sim.oracles.problem import SLICE_ELEMENTS, Problem

OPTIMIZERS = (
    "add",
    "sgd:lr=0.1",
    "momentum:lr=0.1,decay=0.8",
    "adagrad:lr=0.1,eps=1e-6",
    "adam:lr=0.03",
    "rmsprop:lr=0.03,decay=0.8",
    "ftrl:lr=0.1,l1=0.01,l2=0.1",
)
MODELS = ("async", "ssp:staleness=0", "ssp:staleness=3", "downpour")


@pytest.fixture(autouse=True)
def _small_slices(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(keyspace, "SLICE_ELEMENTS_MAX", SLICE_ELEMENTS)


@pytest.mark.parametrize("rule", OPTIMIZERS)
@pytest.mark.parametrize(("seed", "model"), list(enumerate(MODELS)))
def test_single_worker_matches_sequential_training_bitwise(seed: int, model: str, rule: str) -> None:
    rng = np.random.default_rng([seed, OPTIMIZERS.index(rule)])
    problem = Problem(
        seed, workers=1, clocks=6, sparse=rng.random() < 0.5, repeated=rng.random() < 0.5,
        options={"cut": Options(lr_scale=0.5), "wide": Options(weight_decay=0.03)} if rule != "add" else {},
    )  # fmt: skip
    run = simulate(
        problem.train, seed=seed, workers=1, servers=1 + int(rng.integers(3)), consistency=model, optimizer=rule,
        faults=FAULTS if rng.random() < 0.8 else LinkFaults(), apply_s=APPLY_S if rng.random() < 0.8 else 0.0,
        schedule="inverse_sqrt" if rng.random() < 0.3 and model == "async" else "constant",
    )  # fmt: skip
    expected = problem.reference_sequential(rule, run.sim.config.schedule)
    for clock, got in enumerate(run.results[0]):
        assert_bitwise_equal(run, got, expected[clock], f"read at clock {clock}")
    assert_bitwise_equal(run, run.final(), expected[-1], "servers")


@pytest.mark.parametrize("rule", ["dcasgd:lam=0.5+sgd:lr=0.1", "staleness+momentum:lr=0.1,decay=0.8"])
@pytest.mark.parametrize("seed", range(3))
def test_staleness_wrappers_do_not_affect_single_worker(seed: int, rule: str) -> None:
    """With one push per clock on fresh values, there is no staleness or drift to correct."""
    problem = Problem(seed, workers=1, clocks=6)
    run = simulate(problem.train, seed=seed, workers=1, consistency="async", optimizer=rule)
    assert_bitwise_equal(run, run.final(), problem.reference_sequential(rule.partition("+")[2])[-1], "servers")


def measure_staleness(seed: int, workers: int) -> list[int]:
    """Return the staleness of every commit when equally fast workers start at evenly staggered times."""

    def train(client: Client) -> None:
        client.register({"w": np.zeros(3, np.float32)})
        client.spend(client.rank / workers)
        for _ in range(12):
            client.pull()
            client.spend(1.0)
            client.push({"w": np.ones(3, np.float32)})
            client.tick()
        client.barrier()

    run = simulate(
        train, seed=seed, workers=workers, consistency="async", optimizer="sgd:lr=0.1",
        faults=LinkFaults(delay_s=1e-3, jitter_s=1e-4), apply_s=0.0,
    )  # fmt: skip
    return [commit.staleness for commit in run.commits(0)]


@pytest.mark.parametrize("workers", [1, 2, 3, 5, 8])
def test_equal_workers_have_staleness_of_worker_count_minus_one(workers: int) -> None:
    staleness = measure_staleness(1, workers)
    assert staleness[:workers] == list(range(workers)), f"seed 1, {workers} workers: {staleness[:workers]}"
    assert set(staleness[workers:]) == {workers - 1}, f"seed 1, {workers} workers: {Counter(staleness)}"


@pytest.mark.parametrize("seed", range(4))
def test_stalled_worker_does_not_block_others(seed: int) -> None:
    def train(client: Client) -> float:
        client.register({"w": np.zeros(3, np.float32)})
        for clock in range(5):
            client.pull()
            client.spend(1e5 if client.rank == 1 and clock == 2 else 0.01)
            client.push({"w": np.ones(3, np.float32)})
            client.tick()
        return client._worker.driver.now()

    run = simulate(train, seed=seed, consistency="async")
    assert max(run.results[0], run.results[2]) < 10, run.describe(f"finish times: {run.results}")
    assert len(run.commits(0)) == 15, run.describe(f"{len(run.commits(0))} commits")
