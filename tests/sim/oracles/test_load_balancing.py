"""Load balancing: heterogeneous workers approach their combined throughput and converge to the same optimum."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, field

import numpy as np
import pytest

import ps
from ps.client.client import Client
from ps.sim.link_faults import LinkFaults
from ps.types import Array
from tests.sim.helpers import SimulationResult, simulate

EXAMPLES, EPOCHS, BATCH = 2000, 4, 8
COST_S = (16e-3, 16e-3, 8e-3, 4e-3)  # seconds per example, for a speed ratio of 1:1:2:4
RATE = sum(1 / cost for cost in COST_S)
CURVATURE, TARGET = np.random.default_rng(5).random((2, EXAMPLES)).astype(np.float32)  # f_i(x) = a_i (x - b_i)^2 / 2
OPTIMUM = float((CURVATURE * TARGET).sum() / CURVATURE.sum())
NO_FAULTS = LinkFaults()
LR = 0.05


@dataclass
class Descent:
    """A gradient-descent workload in which each example takes `cost_s(rank, step)` seconds."""

    balanced: bool
    cost_s: Callable[[int, int], float] = lambda rank, step: COST_S[rank]
    steps: dict[int, list[tuple[int, Array]]] = field(default_factory=dict)  # rank -> clock and examples, in order
    ends: list[float] = field(default_factory=list)

    def train(self, client: Client) -> Array:
        x = client.register({"x": np.zeros(1, np.float32)})
        steps = self.steps.setdefault(client.rank, [])
        for i in ps.data.leased(EXAMPLES, client, batch=BATCH, epochs=EPOCHS, balanced=self.balanced):
            x = client.pull()
            client.spend(self.cost_s(client.rank, len(steps)) * len(i))
            steps.append((client.clock, i))
            client.push({"x": np.mean(CURVATURE[i] * (x["x"] - TARGET[i]), keepdims=True)}, weight=len(i))
            client.tick()
        self.ends.append(client._worker.driver.now())
        return client.pull()["x"]

    def sizes(self, rank: int) -> list[int]:
        """Return a worker's batch sizes in order."""
        return [len(i) for _, i in self.steps[rank]]


def run(descent: Descent, consistency: str) -> SimulationResult:
    return simulate(
        descent.train, seed=3, workers=4, servers=1, consistency=consistency, optimizer=f"sgd:lr={LR}",
        faults=NO_FAULTS, apply_s=1e-4,
    )  # fmt: skip


@pytest.fixture(scope="module")
def bsp_run() -> tuple[Descent, SimulationResult]:
    """A balanced BSP run that several tests share."""
    descent = Descent(True)
    return descent, run(descent, "bsp")


@pytest.mark.parametrize("consistency", ["bsp", "ssp:staleness=3"])
def test_balanced_workers_approach_combined_throughput(
    consistency: str, bsp_run: tuple[Descent, SimulationResult]
) -> None:
    balanced, unbalanced = bsp_run[0] if consistency == "bsp" else Descent(True), Descent(False)
    for descent in (balanced, unbalanced):
        if not descent.ends:
            run(descent, consistency)
    rates = [EXAMPLES * EPOCHS / max(descent.ends) for descent in (balanced, unbalanced)]
    assert rates[0] > 0.88 * RATE, f"{rates[0]:.0f} of {RATE:.0f} examples per second"
    assert rates[1] < 0.55 * RATE, "without balancing, the slowest worker limits throughput to half"


def test_batch_sizes_are_proportional_to_speed_with_requested_mean(bsp_run: tuple[Descent, SimulationResult]) -> None:
    descent, _ = bsp_run
    assert [int(np.median(descent.sizes(rank))) for rank in range(4)] == [4, 4, 8, 16]
    assert all(descent.sizes(rank)[:8] == [BATCH] * 8 for rank in range(4)), "batches should start equal"


def test_balanced_run_matches_single_process_on_same_batches(bsp_run: tuple[Descent, SimulationResult]) -> None:
    """Weighting by batch size keeps the fixed point independent of worker speeds."""
    descent, result = bsp_run
    x = result.final()["x"].item()
    batches_by_clock: dict[int, list[Array]] = {}
    for steps in descent.steps.values():
        for clock, i in steps:
            batches_by_clock.setdefault(clock, []).append(i)
    expected = 0.0
    for _, batches in sorted(batches_by_clock.items()):
        i = np.concatenate(batches)
        expected -= LR * float(np.mean(CURVATURE[i] * (expected - TARGET[i]), dtype=np.float64))
    all_indices = np.concatenate([i for steps in descent.steps.values() for _, i in steps])
    assert np.bincount(all_indices).tolist() == [EPOCHS] * EXAMPLES
    assert abs(x - expected) < 1e-5 and abs(x - OPTIMUM) < 0.02


def test_slowed_worker_gets_smaller_batches() -> None:
    descent = Descent(True, lambda rank, step: 16e-3 if rank == 0 and step >= 30 else 4e-3)
    run(descent, "bsp")
    sizes = descent.sizes(0)
    assert sizes[29] == BATCH and sizes[80] in (2, 3), "a quarter of the speed: 8 * 0.25 / mean(0.25, 1, 1, 1)"


# ---- under `local`: fewer steps instead of smaller batches ----------------------------------------------------------

H, LOCAL_LR, OUTER = 8, 0.1, 0.7


@dataclass
class LocalSgd:
    """A local-SGD workload that records the clock and examples of every step."""

    balanced: bool
    steps: dict[int, list[tuple[int, Array]]] = field(default_factory=dict)  # rank -> clock and examples
    ends: list[float] = field(default_factory=list)

    def train(self, client: Client) -> Array:
        client.register({"x": np.zeros(1, np.float32)})
        steps = self.steps.setdefault(client.rank, [])
        for i in ps.data.leased(
            EXAMPLES, client, batch=BATCH, epochs=EPOCHS, lease=2 * H * BATCH, balanced=self.balanced
        ):
            x = client.pull()
            client.spend(COST_S[client.rank] * len(i))
            steps.append((client.clock, i))
            client.push({"x": np.mean(CURVATURE[i] * (x["x"] - TARGET[i]), keepdims=True)}, weight=len(i))
            client.tick()
        self.ends.append(client._worker.driver.now())
        values = client.pull()["x"]
        client.barrier()
        return values


def run_local(rounds: LocalSgd, consistency: str) -> SimulationResult:
    return simulate(
        rounds.train, seed=3, workers=4, servers=1, consistency=f"{consistency}:every={H},local_lr={LOCAL_LR}",
        optimizer=f"sgd:lr={OUTER}", faults=NO_FAULTS, apply_s=1e-4,
    )  # fmt: skip


@pytest.mark.parametrize("consistency", ["local", "async_local"])
def test_slow_workers_take_fewer_local_steps(consistency: str) -> None:
    balanced = LocalSgd(True)
    run_local(balanced, consistency)
    assert EXAMPLES * EPOCHS / max(balanced.ends) > 0.85 * RATE
    for rank, expected in enumerate((2, 2, 4, 8)):
        clocks = np.array([clock for clock, _ in balanced.steps[rank]])
        middle = clocks[len(clocks) // 2] // H
        taken = [int((clocks // H == number).sum()) for number in range(middle - 3, middle + 3)]
        assert sorted(taken)[3] == expected, f"rank {rank}: {taken}"


def test_round_averages_deltas_of_unequal_step_counts() -> None:
    """Compare with a single process that takes the same steps on the same examples."""
    rounds = LocalSgd(True)
    x = run_local(rounds, "local").final()["x"].item()
    outer, last = 0.0, max(clock // H for steps in rounds.steps.values() for clock, _ in steps)
    for number in range(last + 1):
        deltas, weights = [], []
        for steps in rounds.steps.values():
            batches = [i for clock, i in steps if clock // H == number]
            inner = outer
            for i in batches:
                inner -= LOCAL_LR * float(np.mean(CURVATURE[i] * (inner - TARGET[i])))
            if batches:
                deltas.append(outer - inner)
                weights.append(np.mean([len(i) for i in batches]))
        outer -= OUTER * float(np.average(deltas, weights=weights))
    assert abs(x - outer) < 1e-4
    assert len({len(steps) for steps in rounds.steps.values()}) > 1


def test_take_steps_limits_local_steps() -> None:
    """In a round of 10 clocks, one worker takes 10 steps and the other 3, and both reach the next round."""
    lr, targets = 0.1, (1.0, 3.0)
    step_ranks = []

    def train(client: Client) -> Array:
        client.register({"x": np.zeros(1, np.float32)})
        if client.rank == 1:
            client.take_steps(0.35)
        while client.clock < 20:
            x = client.pull()["x"]
            client.push({"x": x - targets[client.rank]})
            client.tick()
            step_ranks.append(client.rank)
        return client.pull()["x"]

    run = simulate(
        train, seed=1, workers=2, servers=1, consistency=f"local:every=10,local_lr={lr}", optimizer="sgd:lr=1",
        faults=NO_FAULTS,
    )  # fmt: skip
    x = 0.0
    for _ in range(2):
        ends = [target + (x - target) * (1 - lr) ** steps for target, steps in zip(targets, (10, 3), strict=True)]
        x = sum(ends) / 2
    assert [step_ranks.count(rank) for rank in (0, 1)] == [20, 6]
    assert run.results[0] == pytest.approx(x, rel=1e-5) and run.results[0] == run.results[1]


@pytest.mark.parametrize(
    ("consistency", "share", "error"),
    [
        ("bsp", 0.5, "take_steps: Consistency bsp has no local steps"),
        ("local:every=10,local_lr=0.1", 0.0, "take_steps: share: expected above 0 and at most 1, got 0.0"),
        ("local:every=10,local_lr=0.1", 1.5, "take_steps: share: expected above 0 and at most 1, got 1.5"),
    ],
)
def test_take_steps_rejects_invalid_use(consistency: str, share: float, error: str) -> None:
    def train(client: Client) -> None:
        client.register({"x": np.zeros(1, np.float32)})
        with pytest.raises(ps.ConfigError, match=error):
            client.take_steps(share)

    simulate(train, seed=1, workers=1, servers=1, consistency=consistency, faults=NO_FAULTS)
