"""Data leases in simulation: faster workers take more examples, and none are lost when a worker fails."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, field

import numpy as np
import pytest

import ps
from ps.client.client import Client
from ps.sim.link_faults import LinkFaults
from ps.sim.simulator import Simulator
from ps.types import Array, worker_peer
from tests.cases import sampled_product
from tests.sim.helpers import HEAVY_FAULTS, MODELS, SimulationResult, restart, simulate

EXAMPLES, EPOCHS, BATCH = 50, 3, 4
NO_FAULTS = LinkFaults()
STEP_S = 0.01
SEEDS = 15
REPEATS_MAX = 9 * BATCH  # bound on the examples that are leased or in flight when a worker dies


@dataclass
class CountingWorkload:
    """A workload in which each example increments its own element, so that the parameters count visits."""

    step_s: Callable[[int], float] = lambda rank: STEP_S  # rank -> seconds per step
    processed: dict[int, int] = field(default_factory=dict)  # rank -> number of examples processed
    step_times: dict[int, list[float]] = field(default_factory=dict)  # rank -> start time of each step

    def train(self, client: Client) -> Array:
        client.register({"count": np.zeros(EXAMPLES, np.float32), "small": np.zeros(1, np.float32)})
        for indices in ps.data.leased(EXAMPLES, client, batch=BATCH, epochs=EPOCHS, lease=3 * BATCH):
            self.step_times.setdefault(client.rank, []).append(client._worker.driver.now())
            client.pull()
            client.spend(self.step_s(client.rank))
            grad = np.zeros(EXAMPLES, np.float32)
            grad[indices] = 1 / len(indices)
            client.push({"count": grad, "small": np.zeros(1, np.float32)}, weight=len(indices))
            client.tick()
            self.processed[client.rank] = self.processed.get(client.rank, 0) + len(indices)
        values = client.pull()["count"]
        client.barrier()  # must not deadlock with a worker that is still waiting for data
        return values

    def at_step(self, rank: int, step: int, action: Callable[[], None]) -> None:
        """Run `action` in the middle of a rank's given step, counted across restarts."""
        step_s = self.step_s

        def paced(current_rank: int) -> float:
            if current_rank == rank and len(self.step_times[rank]) == step:
                action()
            return step_s(current_rank)

        self.step_s = paced


def is_exhausted(run: SimulationResult) -> bool:
    data = run.sim.controller.core.leases.datasets["data"]
    return data.is_complete and data.examples * data.epochs == EXAMPLES * EPOCHS


@pytest.mark.parametrize("length", [0.05, 0.3])
@pytest.mark.parametrize("at", np.arange(0.0, 0.3, 0.02))
def test_workers_end_at_same_clock_despite_outage(at: float, length: float) -> None:
    """Worker 1 gets no batch and is partitioned for a while. Worker 0 keeps polling after its last tick."""
    ends = {}

    def train(client: Client) -> None:
        client.register({"w": np.zeros(4, np.float32)})
        for indices in ps.data.leased(5, client, batch=5, epochs=1, lease=5):
            client.pull()
            client.spend(0.2)
            client.push({"w": np.ones(4, np.float32)}, weight=len(indices))
            client.tick()
            client.spend(0.2)
            assert not client.should_stop
        ends[client.rank] = client.clock
        client.barrier()
        client.pull()
        client.barrier()

    def plan(sim: Simulator) -> None:
        sim.at(at, lambda: sim.links.cuts.add(worker_peer(1)))
        sim.at(at + length, lambda: sim.links.cuts.discard(worker_peer(1)))

    simulate(train, seed=1, workers=2, servers=1, consistency="bsp", faults=NO_FAULTS, resend_s=1.0, plan=plan)
    assert ends[0] == ends[1]


ADDITIVE_MODELS = [model for model in MODELS if "local" not in model and "quorum" not in model]


def check_counts(run: SimulationResult, deaths: int = 0) -> None:
    """Assert that every example counts once per epoch, allowing a bounded number of repeats for each failure."""
    count = np.rint(run.final()["count"])
    assert count.min() >= EPOCHS, run.describe(f"missed examples: {count}")
    assert count.sum() <= EXAMPLES * EPOCHS + deaths * REPEATS_MAX, run.describe(f"{count.sum()}: {count}")
    assert is_exhausted(run), run.describe("the dataset was not exhausted")


@pytest.mark.parametrize("model", ADDITIVE_MODELS)
@pytest.mark.parametrize("seed", range(3))
def test_every_example_counts_once_per_epoch(seed: int, model: str) -> None:
    workload = CountingWorkload()
    run = simulate(workload.train, seed=seed, consistency=model, optimizer="add")
    check_counts(run)
    assert sum(workload.processed.values()) == EXAMPLES * EPOCHS


@pytest.mark.parametrize("model", ["async", "ssp:staleness=3", "downpour:push_every=2,pull_every=2,local_lr=0.1"])
def test_faster_worker_takes_more_examples(model: str) -> None:
    workload = CountingWorkload(lambda rank: STEP_S * (1 + 3 * (rank == 1)))
    run = simulate(workload.train, seed=1, workers=2, consistency=model, optimizer="add", faults=NO_FAULTS, apply_s=0)
    check_counts(run)
    if model != "ssp:staleness=3":  # SSP bounds the fast worker's lead
        assert workload.processed[0] > 2.5 * workload.processed[1], run.describe(f"{workload.processed}")


@pytest.mark.parametrize(("seed", "notice", "model"), sampled_product(2, range(3), [True, False], ADDITIVE_MODELS))
def test_killed_workers_leases_are_reassigned(seed: int, notice: bool, model: str) -> None:
    """This includes a failure near the end, when the other workers have run out of examples."""
    workload, dead = CountingWorkload(), seed % 3
    run = simulate(
        workload.train, seed=seed, consistency=model, optimizer="add", lease_s=2.0, timeout_s=20.0,
        plan=lambda sim: workload.at_step(dead, (2, 7, 10)[seed], lambda: sim.kill_worker(dead, notice=notice)),
    )  # fmt: skip
    assert run.scripts[dead].is_killed
    check_counts(run, deaths=1)


def run_with_restarts(
    workload: CountingWorkload, seed: int, model: str, on_worker_loss: str, deaths: int = 4
) -> SimulationResult:
    """Run a job whose workers restart at random times, usually with pushes and ticks in flight."""
    rng = np.random.default_rng(seed)

    def plan(sim: Simulator) -> None:
        for at in rng.random(deaths):
            restart(sim, int(rng.integers(3)), workload.train, at=0.4 * float(at), after=0.01)

    return simulate(
        workload.train, seed=seed, consistency=model, optimizer="add", faults=HEAVY_FAULTS, apply_s=0.02,
        on_worker_loss=on_worker_loss, plan=plan,
    )  # fmt: skip


@pytest.mark.parametrize(
    ("seed", "on_worker_loss", "model"), sampled_product(5, range(SEEDS), ["drop", "wait"], ADDITIVE_MODELS)
)
def test_no_example_is_lost_under_random_restarts(seed: int, on_worker_loss: str, model: str) -> None:
    check_counts(run_with_restarts(CountingWorkload(), seed, model, on_worker_loss), deaths=4)


@pytest.mark.parametrize(
    ("seed", "on_worker_loss", "model"), sampled_product(3, range(5), ["drop", "wait"], ADDITIVE_MODELS)
)
def test_restarted_worker_resumes_leasing(seed: int, on_worker_loss: str, model: str) -> None:
    workload, dead = CountingWorkload(), seed % 3

    def plan(sim: Simulator) -> None:
        delay_s = 0.003 * seed
        workload.at_step(dead, 2 + 2 * seed, lambda: restart(sim, dead, workload.train, at=delay_s, after=0.02))

    run = simulate(
        workload.train, seed=seed, consistency=model, optimizer="add", on_worker_loss=on_worker_loss, plan=plan
    )
    check_counts(run, deaths=1)
    assert all(result is not None for result in run.results), run.describe("a worker did not finish")


@pytest.mark.parametrize("model", [model for model in MODELS if model not in ADDITIVE_MODELS])
@pytest.mark.parametrize("seed", range(3))
def test_non_additive_models_finish_despite_failure(seed: int, model: str) -> None:
    """Counts cannot be checked here: `local` pushes deltas, and `quorum` rejects late pushes."""
    workload, dead = CountingWorkload(), seed % 3
    run = simulate(
        workload.train, seed=seed, consistency=model,
        plan=lambda sim: workload.at_step(dead, 3 + seed, lambda: sim.kill_worker(dead)),
    )  # fmt: skip
    assert is_exhausted(run) and sum(workload.processed.values()) >= EXAMPLES * EPOCHS - BATCH


def test_early_exit_returns_only_unprocessed_examples() -> None:
    """Closing the client reports the last completed examples to the controller."""
    workload = CountingWorkload()

    def exit_early(client: Client) -> None:
        client.register({"count": np.zeros(EXAMPLES, np.float32), "small": np.zeros(1, np.float32)})
        batches = ps.data.leased(EXAMPLES, client, batch=BATCH, epochs=EPOCHS, lease=3 * BATCH)
        indices = next(batches)
        for _ in range(2):
            grad = np.zeros(EXAMPLES, np.float32)
            grad[indices] = 1 / len(indices)
            client.push({"count": grad, "small": np.zeros(1, np.float32)}, weight=len(indices))
            client.tick()
            indices = next(batches)

    check_counts(simulate({0: exit_early, 1: workload.train}, seed=1, workers=2, consistency="async", optimizer="add"))


@pytest.mark.parametrize("seed", range(6))
def test_idle_workers_do_not_fill_quorum(seed: int) -> None:
    """The workers lease 40, 10 and 0 examples, so with a quorum of two no push is late."""

    def train(client: Client) -> None:
        client.register({"count": np.zeros(EXAMPLES, np.float32)})
        for indices in ps.data.leased(EXAMPLES, client, batch=BATCH, epochs=1, lease=40):
            client.pull()
            client.spend(STEP_S)
            grad = np.zeros(EXAMPLES, np.float32)
            grad[indices] = 1 / len(indices)
            client.push({"count": grad}, weight=len(indices))
            client.tick()

    run = simulate(train, seed=seed, consistency="quorum:n=2", optimizer="add")
    assert (np.rint(run.final()["count"]) == 1).all(), run.describe(f"{run.final()['count']}")


def test_weights_keep_mean_exact_for_short_batches() -> None:
    """Under BSP, each step equals a single-process step on all examples of the clock."""
    rng = np.random.default_rng(0)
    target = rng.integers(-8, 8, EXAMPLES).astype(np.float32)
    clocks: dict[int, list[int]] = {}

    def train(client: Client) -> Array:
        client.register({"w": np.zeros(1, np.float32)})
        for x, index in ps.data.leased((target, np.arange(EXAMPLES)), client, batch=7, epochs=2, lease=15):
            clocks.setdefault(client.clock, []).extend(index.tolist())
            w = client.pull()["w"]
            client.push({"w": np.mean(w - x, keepdims=True)}, weight=len(x))
            client.tick()
        return client.pull()["w"]

    run = simulate(train, seed=3, optimizer="sgd:lr=0.5")
    w = np.zeros(1)
    for _, indices in sorted(clocks.items()):
        w -= 0.5 * np.mean(w - target[indices])
    np.testing.assert_allclose(run.final()["w"], w, rtol=1e-5)
    assert sorted(i for indices in clocks.values() for i in indices) == sorted(2 * list(range(EXAMPLES)))


def test_job_resumes_from_saved_lease_states() -> None:
    """After all workers have restored their state and passed a barrier, no completed example is leased again."""
    states: dict[int, object] = {}
    first: list[int] = []

    def begin(client: Client) -> None:
        client.register({"w": np.zeros(1, np.float32)})
        batches = ps.data.leased(EXAMPLES, client, batch=BATCH, epochs=1, lease=2 * BATCH)
        for _ in range(3):
            first.extend(next(batches).tolist())
            client.pull()
            client.push({"w": np.ones(1, np.float32)}, weight=BATCH)
            client.tick()
        client.barrier()
        next(batches)
        states[client.rank] = client.state()["ps.data.data"]

    simulate(begin, seed=1, workers=2, consistency="async")
    rest: list[int] = []

    def resume(client: Client) -> None:
        client.register({"w": np.zeros(1, np.float32)})
        batches = ps.data.leased(EXAMPLES, client, batch=BATCH, epochs=1, lease=2 * BATCH)
        client.load_state({"ps.data.data": states[client.rank]})
        client.barrier()
        for indices in batches:
            rest.extend(indices.tolist())
            client.pull()
            client.push({"w": np.ones(1, np.float32)}, weight=len(indices))
            client.tick()

    simulate(resume, seed=1, workers=2, consistency="async")
    assert sorted(first + rest) == list(range(EXAMPLES))


@pytest.mark.parametrize("model", ["bsp", "async"])
def test_first_batch_of_a_killed_worker_is_not_repeated(model: str) -> None:
    def train(client: ps.Client) -> None:
        client.register({"counts": np.zeros(40, np.float32)})
        for indices in ps.data.leased(40, client, batch=2, epochs=1):
            client.push_pull({"counts": np.bincount(indices, minlength=40).astype(np.float32)})
            client.spend(1.0)
            if client.rank:
                cluster.kill("worker:1")
                client.spend(1.0)

    with ps.LocalCluster(workers=2, seed=0, consistency=model, optimizer="add") as cluster:
        cluster.run(train)
        assert set(cluster.pull()["counts"]) == {1}
