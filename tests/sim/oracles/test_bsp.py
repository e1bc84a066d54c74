"""BSP is bitwise identical to a single process that combines the same gradients in rank order."""

from __future__ import annotations

import itertools

import numpy as np
import pytest

from ps import keyspace
from ps.client.client import Client
from ps.keyspace import Options
from ps.optim import OPTIMIZERS, WRAPPERS
from ps.sim.link_faults import LinkFaults
from ps.types import Array
from tests.cases import sampled_product
from tests.sim.helpers import APPLY_S, FAULTS, SimulationResult, assert_bitwise_equal, relative_error, simulate
from tests.sim.oracles.problem import SLICE_ELEMENTS, Problem

# Cluster optimizer spec -> reference optimizer spec. Wrappers have no effect, because BSP has no staleness or drift.
RULES = {
    "add": "add",
    "average": "average",
    "sgd:lr=0.1": "sgd:lr=0.1",
    "sgd:lr=0.1,weight_decay=0.01": "sgd:lr=0.1,weight_decay=0.01",
    "momentum:lr=0.1,decay=0.8": "momentum:lr=0.1,decay=0.8",
    "nesterov:lr=0.1,decay=0.8": "nesterov:lr=0.1,decay=0.8",
    "delayed_nesterov:lr=0.1,decay=0.8,period=2,c=0.1": "delayed_nesterov:lr=0.1,decay=0.8,period=2,c=0.1",
    "adagrad:lr=0.1,eps=1e-6": "adagrad:lr=0.1,eps=1e-6",
    "adam:lr=0.03": "adam:lr=0.03",
    "adamw:lr=0.03,weight_decay=0.1": "adamw:lr=0.03,weight_decay=0.1",
    "onebit_adam:lr=0.03,warmup=2": "onebit_adam:lr=0.03,warmup=2",
    "rmsprop:lr=0.03,decay=0.8": "rmsprop:lr=0.03,decay=0.8",
    "ftrl:lr=0.1,l1=0.01,l2=0.1": "ftrl:lr=0.1,l1=0.01,l2=0.1",
    "staleness+momentum:lr=0.1,decay=0.8": "momentum:lr=0.1,decay=0.8",
    "dcasgd:lam=0.5+sgd:lr=0.1": "sgd:lr=0.1",
    "staleness:kind=sqrt+dcasgd:lam=0.5+adam:lr=0.03": "adam:lr=0.03",
}
WORKERS = (1, 2, 3, 5, 8)


@pytest.fixture(autouse=True)
def _small_slices(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(keyspace, "SLICE_ELEMENTS_MAX", SLICE_ELEMENTS)


def check(run: SimulationResult, problem: Problem, spec: str, schedule: str = "constant") -> None:
    """Assert that every pull and the final server values match the reference bitwise."""
    expected = problem.reference_bsp(spec, schedule)
    for rank, reads in enumerate(run.results):
        for clock, got in enumerate(reads):
            names = problem.pulls(rank, clock) if clock < problem.clocks else list(expected[-1])
            wanted = {name: expected[clock][name] for name in names}
            assert_bitwise_equal(run, got, wanted, f"worker {rank} at clock {clock}")
    assert_bitwise_equal(run, run.final(), expected[-1], "servers")


def test_cases_cover_every_optimizer_and_wrapper() -> None:
    names = {part.partition(":")[0] for rule in RULES for part in rule.split("+")}
    assert names == {*OPTIMIZERS, *WRAPPERS}


@pytest.mark.parametrize(("repeat", "rule", "workers"), sampled_product(5, range(2), RULES, WORKERS))
def test_bsp_matches_single_process_bitwise(repeat: int, rule: str, workers: int) -> None:
    seed = (repeat * len(RULES) + list(RULES).index(rule)) * len(WORKERS) + WORKERS.index(workers)
    rng = np.random.default_rng(seed)
    uses_dcasgd = "dcasgd" in rule  # dcasgd assumes that workers compute on the values last sent, so pull everything
    is_scaled = rule not in ("add", "average")
    problem = Problem(
        seed, workers, clocks=5, uneven=rng.random() < 0.7, sparse=rng.random() < 0.4, repeated=rng.random() < 0.4,
        lazy=rng.random() < 0.3 and not uses_dcasgd,
        options={"cut": Options(lr_scale=0.5), "wide": Options(weight_decay=0.03)} if is_scaled else {},
    )  # fmt: skip
    schedule = "cosine:clocks=6,warmup=2" if rng.random() < 0.3 else "constant"
    run = simulate(
        problem.train, seed=seed, workers=workers, servers=1 + seed % 4, optimizer=rule, schedule=schedule,
        compression="none",
        faults=FAULTS if rng.random() < 0.8 else LinkFaults(), apply_s=APPLY_S if rng.random() < 0.8 else 0.0,
    )  # fmt: skip
    check(run, problem, RULES[rule], schedule)
    assert run.slices >= 9, run.describe("expected the large parameters in several slices")


@pytest.mark.parametrize("seed", range(4))
def test_bsp_commits_once_per_clock(seed: int) -> None:
    problem = Problem(seed, workers=3, clocks=6, repeated=True)
    run = simulate(problem.train, seed=seed, optimizer="momentum:lr=0.1,decay=0.8")
    for slice_id in range(run.slices):
        commits = run.commits(slice_id)
        assert [c.version for c in commits] == list(range(1, 7)), run.describe(f"versions of slice {slice_id}")
        for clock, commit in enumerate(commits):
            ranks = [push.worker for push in commit.contributions]
            expected = [rank for rank in range(3) for _ in problem.pushes(rank, clock)]
            assert ranks == expected, run.describe(f"slice {slice_id}, clock {clock}: contributions of {ranks}")
            assert commit.staleness == 0 and not commit.late, run.describe(f"slice {slice_id}, clock {clock}: {commit}")


def logistic_gradient(w: Array, x: Array, y: Array) -> Array:
    """Return the gradient of the mean logistic loss."""
    margin = x.astype(np.float64) @ w.astype(np.float64)
    return np.asarray(x.astype(np.float64).T @ (1 / (1 + np.exp(-margin)) - y) / len(y))


@pytest.mark.parametrize("seed", range(5))
def test_committed_gradient_matches_full_batch_gradient(seed: int) -> None:
    """Each worker pushes the mean gradient of a differently sized batch, weighted by its size."""
    rng = np.random.default_rng(seed)
    workers = int(rng.integers(2, 6))
    sizes = rng.integers(1, 40, workers)
    x = rng.standard_normal((int(sizes.sum()), 50)).astype(np.float32)
    y = (rng.random(len(x)) < 0.5).astype(np.float64)
    starts = np.cumsum(sizes) - sizes

    def train(client: Client) -> list[Array]:
        client.register({"w": np.zeros(50, np.float32)})
        rows = slice(starts[client.rank], starts[client.rank] + sizes[client.rank])
        reads = []
        for _ in range(6):
            w = client.pull()["w"]
            reads.append(w)
            client.push({"w": logistic_gradient(w, x[rows], y[rows])}, weight=float(sizes[client.rank]))
            client.tick()
        return [*reads, client.pull()["w"]]

    run = simulate(train, seed=seed, workers=workers, optimizer="sgd:lr=1")
    reads = run.results[0]
    for clock, (before, after) in enumerate(itertools.pairwise(reads)):
        want = before.astype(np.float64) - logistic_gradient(before, x, y)
        assert relative_error(after, want) < 1e-6, run.describe(
            f"clock {clock}: off by {relative_error(after, want):g} of its norm"
        )
