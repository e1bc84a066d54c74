"""Elastic membership: workers that join, leave, fail and restart; late registration; barriers and epochs."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, field

import numpy as np
import pytest

from ps import keyspace
from ps.client.client import Client
from ps.consistency import Gather
from ps.errors import StoppedError
from ps.server.core.log_records import WorkerJoined, WorkerLeft
from ps.sim.link_faults import LinkFaults
from ps.sim.simulator import Simulator
from ps.types import Array, worker_peer
from tests.cases import sampled_product
from tests.sim.helpers import FAULTS, HEAVY_FAULTS, MODELS, SimulationResult, assert_bitwise_equal, restart, simulate
from tests.sim.oracles.problem import (
    BUNDLE,
    DOUBLE,
    ROW_SPLIT,
    SLICE_ELEMENTS,
    Problem,
    Push,
    Values,
    combine,
    make_step,
)

GROUPS = (BUNDLE, DOUBLE, ROW_SPLIT)
COMPUTE_S_MAX = 0.02  # maximum compute time per clock


@pytest.fixture(autouse=True)
def _small_slices(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(keyspace, "SLICE_ELEMENTS_MAX", SLICE_ELEMENTS)


def with_random_delays(problem: Problem) -> Callable[[Client], list[Values]]:
    """Return the problem's training function with compute times seeded by (seed, rank)."""

    def train(client: Client) -> list[Values]:
        rng = np.random.default_rng([problem.seed, client.rank])
        return problem.run(client, spend=lambda clock: float(rng.random()) * COMPUTE_S_MAX)

    return train


def check_reads(run: SimulationResult, problem: Problem, expected: list[Values]) -> None:
    """Compare the final values and each last incarnation's pulls with the reference, aligned at the end."""
    for rank, read in enumerate(run.results):
        first = len(expected) - len(read)
        for at, got in enumerate(read):
            assert_bitwise_equal(run, got, expected[first + at], f"worker {rank} at clock {first + at}")
    assert_bitwise_equal(run, run.final(), expected[-1], "servers")


# ---- failures and restarts ------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("seed", "optimizer"), sampled_product(2, range(12), ["sgd:lr=0.1", "momentum:lr=0.1,decay=0.8", "adam:lr=0.03"])
)
def test_bsp_with_restarts_matches_uninterrupted_run_bitwise(seed: int, optimizer: str) -> None:
    """Workers restart at arbitrary times, including rank 0 during registration."""
    rng = np.random.default_rng(seed)
    workers = int(rng.integers(1, 5))
    problem = Problem(seed, workers, clocks=8, sparse=seed % 2 == 0, repeated=seed % 3 == 0, groups=GROUPS)
    train = with_random_delays(problem)

    def plan(sim: Simulator) -> None:
        for _ in range(int(rng.integers(1, 5))):
            at = float(rng.choice([rng.random() * 0.03, rng.random() * 0.5]))
            restart(sim, int(rng.integers(workers)), train, at=at, after=float(rng.choice([0.0, 0.01, 0.3])))

    run = simulate(
        train, seed=seed, workers=workers, servers=1 + seed % 4, optimizer=optimizer, on_worker_loss="wait",
        plan=plan, faults=HEAVY_FAULTS if seed % 4 == 0 else FAULTS,
    )  # fmt: skip
    check_reads(run, problem, problem.reference_bsp(optimizer))


@pytest.mark.parametrize("seed", sampled_product(2, range(40)))
def test_stale_replies_do_not_reach_new_incarnation(seed: int) -> None:
    """Every message is duplicated up to 0.3 s later, so old replies overlap with the new incarnation's requests."""
    problem = Problem(seed, workers=3, clocks=8, groups=(BUNDLE,))
    run = simulate(
        problem.train, seed=seed, servers=1, apply_s=0.0, on_worker_loss="wait",
        faults=LinkFaults(repeat=1.0, reorder=0.3, reorder_s=0.3),
        plan=lambda sim: restart(sim, 1, problem.train, at=0.02 + seed % 20 * 0.01),
    )  # fmt: skip
    check_reads(run, problem, problem.reference_bsp("sgd:lr=0.1"))


@pytest.mark.parametrize("seed", range(10))
def test_dead_incarnations_uncommitted_push_is_discarded(seed: int) -> None:
    """Whenever the old push arrives, only the new incarnation's push with that sequence number counts."""
    sims: list[Simulator] = []
    starts: list[int] = []

    def train(client: Client) -> None:
        starts.append(client.rank)
        client.register({"w": np.zeros(3, np.float32)})
        for clock in range(client.clock, 6):
            client.pull()
            if (client.rank, clock, starts.count(1)) == (1, 3, 1):
                client.push({"w": np.full(3, 1000, np.float32)})
                restart(sims[0], 1, train, at=0.0)
                client.spend(10.0)
            client.push({"w": np.ones(3, np.float32)})
            client.tick()

    run = simulate(
        train, seed=seed, workers=2, servers=1, optimizer="add", on_worker_loss="wait", plan=sims.append,
        faults=LinkFaults(repeat=0.5, reorder=0.7, reorder_s=0.2), resend_s=0.5,
    )  # fmt: skip
    assert (run.final()["w"] == 12).all(), run.describe(f"values {run.final()['w']}, not 12")


@pytest.mark.parametrize("seed", range(12))
def test_empty_shard_does_not_rewind_restarted_worker(seed: int) -> None:
    """No worker waits for ticks on an empty shard, so it can be many clocks behind."""
    problem = Problem(seed, workers=3, clocks=10, groups=(BUNDLE,))
    run = simulate(
        problem.train, seed=seed + 12, servers=3, faults=LinkFaults(drop=0.3), on_worker_loss="wait",
        plan=lambda sim: restart(sim, 1, problem.train, at=0.1 + seed % 10 * 0.02),
    )  # fmt: skip
    check_reads(run, problem, problem.reference_bsp("sgd:lr=0.1"))


@pytest.mark.parametrize("seed", range(8))
def test_local_sgd_with_restarts_matches_uninterrupted_run_bitwise(seed: int) -> None:
    """The new incarnation resumes from the last exchange and repeats the same local steps."""
    problem = Problem(seed, workers=3, clocks=12, groups=GROUPS)
    options = dict(consistency="local:every=3,local_lr=0.125", optimizer="nesterov:lr=0.7,decay=0.9")
    train = with_random_delays(problem)

    def plan(sim: Simulator) -> None:
        rng = np.random.default_rng(seed)
        for _ in range(3):
            restart(sim, int(rng.integers(3)), train, at=float(rng.random()) * 0.4, after=0.05)

    baseline = simulate(problem.train, seed=seed, faults=LinkFaults(), on_worker_loss="wait", **options)  # type: ignore[arg-type]
    run = simulate(train, seed=seed, plan=plan, on_worker_loss="wait", **options)  # type: ignore[arg-type]
    assert_bitwise_equal(run, run.final(), baseline.final(), "servers")


@pytest.mark.parametrize(("seed", "model"), sampled_product(2, range(3), MODELS))
def test_restarts_do_not_deadlock_any_model(seed: int, model: str) -> None:
    """All three workers restart. `simulate` checks that they finish and that followers and logs are consistent."""
    problem = Problem(seed, workers=3, clocks=8, groups=(BUNDLE, DOUBLE))
    train = with_random_delays(problem)

    def plan(sim: Simulator) -> None:
        rng = np.random.default_rng([seed, MODELS.index(model)])
        for rank in range(3):
            restart(sim, rank, train, at=float(rng.random()) * 0.3, after=float(rng.random()) * 0.1)

    run = simulate(train, seed=seed, consistency=model, optimizer="adam:lr=0.03", on_worker_loss="wait", plan=plan)
    assert all(np.isfinite(value).all() for value in run.final().values()), run.describe("non-finite values")


def test_missing_restart_stops_job_and_names_worker() -> None:
    problem = Problem(1, workers=3, clocks=8, groups=(BUNDLE,))
    run = simulate(
        with_random_delays(problem), seed=1, on_worker_loss="wait", restart_s=5.0, fails=True,
        plan=lambda sim: sim.at(0.1, lambda: sim.kill_worker(2)),
    )  # fmt: skip
    for rank in (0, 1):
        error = run.scripts[rank].error
        assert isinstance(error, StoppedError) and "worker 2" in str(error), run.describe(f"worker {rank}: {error!r}")
    assert run.sim.now < 10, run.describe(f"stopped too late, at {run.sim.now:.1f} s")


# ---- on_worker_loss=drop, joining and leaving -----------------------------------------------------------------------


@dataclass
class RecordingWorkload:
    """A workload that records every push, so that the final values can be recomputed from the commit log."""

    problem: Problem
    pushed: dict[tuple[int, int, int], tuple[float, Array]] = field(default_factory=dict)  # (worker, slice, number)
    started: dict[int, int] = field(default_factory=dict)  # rank -> clock
    actions: dict[tuple[int, int], Callable[[], object]] = field(default_factory=dict)  # (rank, clock) -> action

    def at_clock(self, rank: int, clock: int, action: Callable[[], object]) -> None:
        """Run `action` once, when the worker starts the given clock."""
        self.actions[rank, clock] = action

    def train(self, client: Client) -> int:
        """Run the training loop, and record each pushed slice under its sequence number."""
        problem, rank = self.problem, client.rank
        rng = np.random.default_rng([problem.seed, rank])
        self.started[rank] = client.clock
        client.register(problem.initial())
        for clock in range(client.clock, problem.clocks):
            self.actions.pop((rank, clock), lambda: None)()
            values = client.pull()
            client.spend(float(rng.random()) * COMPUTE_S_MAX)
            for call, push in enumerate(problem.pushes(rank, clock)):
                grads = problem.gradients(rank, clock, call, push, values)
                client.push(grads, weight=push.weight)
                self.record(client, push, grads)
            client.tick()
        return client.clock

    def record(self, client: Client, push: Push, grads: Values) -> None:
        space, seq_S = client._worker.keyspace, client._worker.session.seq_S
        for slice_id in space.slice_ids(push.names):
            parts = [
                grads[space.parameters[piece.parameter].name].reshape(-1)[piece.start : piece.stop]
                for piece in space.slices[slice_id].pieces
            ]
            self.pushed[client.rank, slice_id, int(seq_S[slice_id])] = (push.weight, np.concatenate(parts))

    def check(self, run: SimulationResult, spec: str) -> None:
        """Assert that replaying the commit log reproduces the servers' values bitwise."""
        final, initial = run.final(), self.problem.initial()
        is_synchronous = isinstance(run.sim.config.model().commit(1), Gather)
        rate = run.sim.config.rule().lr  # a power of two: the quotient below is exact
        for slice_id, item in enumerate(run.sim.controller.core.registry.keyspace.slices):
            names = [
                run.sim.controller.core.registry.keyspace.parameters[piece.parameter].name for piece in item.pieces
            ]
            named_pieces = list(zip(names, item.pieces, strict=True))
            w = np.concatenate([initial[name].reshape(-1)[piece.start : piece.stop] for name, piece in named_pieces])
            got = np.concatenate([final[name].reshape(-1)[piece.start : piece.stop] for name, piece in named_pieces])
            step = make_step(spec, w)
            for commit in run.commits(slice_id):
                contributions = [self.pushed[push.worker, slice_id, push.seq] for push in commit.contributions]
                if contributions:  # an asynchronous commit has one gradient, so it needs no averaging
                    grad = combine(contributions) if is_synchronous else contributions[0][1]
                    w = step(w, grad, commit.lr / rate)
            assert_bitwise_equal(run, {"w": got}, {"w": w}, f"slice {slice_id} against its log")


@pytest.mark.parametrize("seed", range(10))
def test_training_continues_without_dropped_worker(seed: int) -> None:
    """Each commit logs its actual contributors, and the final values match the log."""
    workers, clocks, dead = 4, 10, seed % 4
    workload = RecordingWorkload(Problem(seed, workers, clocks, repeated=seed % 2 == 0, groups=GROUPS))
    run = simulate(
        workload.train, seed=seed, workers=workers, optimizer="momentum:lr=0.125,decay=0.8",
        plan=lambda sim: workload.at_clock(dead, 3 + seed % 4, lambda: sim.kill_worker(dead)),
    )  # fmt: skip
    workload.check(run, "momentum:lr=0.125,decay=0.8")
    others = {rank for rank in range(workers) if rank != dead}
    assert {run.results[rank] for rank in others} == {clocks}, run.describe(f"clocks at the end: {run.results}")
    for slice_id in range(run.slices):
        sets = [{push.worker for push in commit.contributions} for commit in run.commits(slice_id)]
        assert len(sets) == clocks and all(others <= ranks for ranks in sets), run.describe(f"slice {slice_id}: {sets}")
        assert sets[0] == {*others, dead} and sets[-1] == others, run.describe(f"slice {slice_id}: contributors {sets}")
    lost = [any(isinstance(r, WorkerLeft) and r.worker == dead for r in log) for log in run.log]
    assert all(lost), run.describe("the loss is not in every log")


@pytest.mark.parametrize(
    ("seed", "model"), sampled_product(2, range(4), ["bsp", "async", "ssp:staleness=1", "quorum:n=2"])
)
def test_dropped_worker_can_rejoin(seed: int, model: str) -> None:
    clocks, dead = 12, seed % 3
    workload = RecordingWorkload(Problem(seed, 3, clocks, groups=(BUNDLE, DOUBLE)))

    def plan(sim: Simulator) -> None:
        workload.at_clock(dead, 3, lambda: restart(sim, dead, workload.train, at=0.0, after=0.05))

    run = simulate(workload.train, seed=seed, consistency=model, optimizer="sgd:lr=0.125", plan=plan)
    workload.check(run, "sgd:lr=0.125")
    assert run.results == [clocks] * 3, run.describe(f"clocks {run.results}")
    for log in run.log:
        incarnations = [r.incarnation for r in log if isinstance(r, WorkerJoined) and r.worker == dead]
        assert incarnations == [1, 2], run.describe(f"joined as {incarnations}")


@pytest.mark.parametrize(
    ("seed", "model"), sampled_product(2, range(4), ["bsp", "async", "ssp:staleness=1", "quorum:n=2"])
)
def test_late_joiner_starts_at_current_clock_and_contributes(seed: int, model: str) -> None:
    """Two extra workers join. `simulate` checks that clocks stay monotonic."""
    clocks = 12
    workload = RecordingWorkload(Problem(seed, 2, clocks, groups=(BUNDLE, DOUBLE)))

    def plan(sim: Simulator) -> None:
        workload.at_clock(0, 3, lambda: sim.run_worker(2, workload.train))
        workload.at_clock(1, 5, lambda: sim.run_worker(3, workload.train))

    run = simulate(
        workload.train, seed=seed, workers=2, consistency=model, optimizer="momentum:lr=0.125,decay=0.8", plan=plan
    )
    workload.check(run, "momentum:lr=0.125,decay=0.8")
    starts = workload.started
    assert starts[0] == starts[1] == 0, run.describe(f"clocks at the start: {starts}")
    assert run.results == [clocks] * 4, run.describe(f"clocks at the end: {run.results}")
    if model == "bsp":
        assert starts[2] >= 2 and starts[3] >= 4, run.describe(f"clocks at the start: {starts}")
        for slice_id in range(run.slices):
            sizes = [len({push.worker for push in commit.contributions}) for commit in run.commits(slice_id)]
            assert sizes == sorted(sizes) and (sizes[0], sizes[-1]) == (2, 4), run.describe(f"contributors: {sizes}")


@pytest.mark.parametrize("optimizer", ["sgd:lr=0.1", "adam:lr=0.03"])
@pytest.mark.parametrize("seed", range(8))
def test_early_leaver_counts_up_to_its_last_push(seed: int, optimizer: str) -> None:
    """Any rank may leave, even before its first step. With odd seeds, its last push has no tick and still counts."""
    rng = np.random.default_rng(seed)
    ticks = rng.integers(0, 9, 4)
    ends = ticks + (ticks < 8) * (seed % 2)

    @dataclass
    class EarlyExitProblem(Problem):
        def pushes(self, rank: int, clock: int) -> list[Push]:
            return super().pushes(rank, clock) if clock < ends[rank] else []

    problem = EarlyExitProblem(seed, 4, clocks=int(ends.max()), groups=GROUPS)

    def train(client: Client) -> Values | None:
        client.register(problem.initial())
        for clock in range(ends[client.rank]):
            values = client.pull()
            client.spend(float(rng.random()) * COMPUTE_S_MAX)
            for call, push in enumerate(problem.pushes(client.rank, clock)):
                client.push(problem.gradients(client.rank, clock, call, push, values), weight=push.weight)
            if clock < ticks[client.rank]:
                client.tick()
        return None

    run = simulate(train, seed=seed, workers=4, optimizer=optimizer)
    assert_bitwise_equal(run, run.final(), problem.reference_bsp(optimizer)[-1], "servers")


@pytest.mark.parametrize("model", ["bsp", "ssp:staleness=1", "quorum:n=3", "async"])
def test_lease_expiry_detects_unreported_failure(model: str) -> None:
    """The worker dies silently, and the others continue once its lease expires."""
    workload = RecordingWorkload(Problem(2, 3, clocks=10, groups=(BUNDLE,)))
    run = simulate(
        workload.train, seed=2, consistency=model, lease_s=2.0, optimizer="sgd:lr=0.125",
        plan=lambda sim: workload.at_clock(1, 4, lambda: sim.kill_worker(1, notice=False)),
    )  # fmt: skip
    workload.check(run, "sgd:lr=0.125")
    assert (run.results[0], run.results[2]) == (10, 10), run.describe(f"clocks {run.results}")


# ---- late registration -------- -------------------------------------------------------------------------------------


@dataclass
class GrowingModel:
    """A workload that registers parameters at clocks 0, 3 and 5, and pushes all registered ones at every clock."""

    problem: Problem
    begins = (0, 3, 5)

    def registered_names(self, clock: int) -> list[str]:
        groups = [group for group, begin in zip(self.problem.groups, self.begins, strict=True) if begin <= clock]
        return [name for group in groups for name in group]

    def train(self, client: Client) -> Values:
        initial = self.problem.initial()
        for group, begin in zip(self.problem.groups, self.begins, strict=True):
            if begin < max(client.clock, 1):  # includes the registrations of an earlier incarnation
                client.register({name: initial[name] for name in group})
        rng = np.random.default_rng([self.problem.seed, client.rank])
        for clock in range(client.clock, self.problem.clocks):
            for group, begin in zip(self.problem.groups, self.begins, strict=True):
                if begin == clock and next(iter(group)) not in client._worker.keyspace.index_of:
                    client.register({name: initial[name] for name in group})
            values = client.pull()
            client.spend(float(rng.random()) * COMPUTE_S_MAX)
            push = Push(tuple(self.registered_names(clock)), client.rank + 0.5)
            client.push(self.problem.gradients(client.rank, clock, 0, push, values), weight=push.weight)
            client.tick()
        return client.pull()

    def one_process(self, spec: str) -> Values:
        values = self.problem.initial()
        steps = {name: make_step(spec, value) for name, value in values.items()}
        for clock in range(self.problem.clocks):
            for name in self.registered_names(clock):
                grads = [
                    (rank + 0.5, self.problem.gradient(rank, clock, 0, name, values[name]))
                    for rank in range(self.problem.workers)
                ]
                values = {**values, name: steps[name](values[name], combine(grads), 1.0)}
        return values


@pytest.mark.parametrize("dies", [False, True])
@pytest.mark.parametrize("seed", range(6))
def test_parameters_registered_mid_run_are_trained(seed: int, dies: bool) -> None:
    growing = GrowingModel(Problem(seed, 3, clocks=9, groups=GROUPS))

    def plan(sim: Simulator) -> None:
        if dies:
            restart(sim, seed % 3, growing.train, at=0.1 + 0.03 * seed, after=0.02)

    run = simulate(
        growing.train, seed=seed, servers=1 + seed % 3, optimizer="adam:lr=0.03", on_worker_loss="wait", plan=plan
    )
    expected = growing.one_process("adam:lr=0.03")
    assert_bitwise_equal(run, run.final(), expected, "servers")
    for rank, got in enumerate(run.results):
        assert_bitwise_equal(run, got, expected, f"worker {rank}")


# quorum:n=2 could deadlock: two workers wait for rank 0 to register, while it needs one of them for a commit.
@pytest.mark.parametrize("model", [model.replace("n=2", "n=1") for model in MODELS])
@pytest.mark.parametrize("seed", range(2))
def test_late_registration_works_with_every_model(seed: int, model: str) -> None:
    growing = GrowingModel(Problem(seed, 3, clocks=9, groups=GROUPS))
    run = simulate(
        growing.train, seed=seed, consistency=model, optimizer="momentum:lr=0.05,decay=0.5", faults=HEAVY_FAULTS
    )
    initial = growing.problem.initial()
    for name, value in run.final().items():
        assert np.isfinite(value).all() and (value != initial[name]).all(), run.describe(f"{name} was not trained")


# ---- barriers and epochs --- ----------------------------------------------------------------------------------------


@pytest.mark.parametrize("model", [model.replace("n=2", "n=3") for model in MODELS])
@pytest.mark.parametrize("seed", range(2))
def test_barrier_makes_earlier_pushes_visible(seed: int, model: str) -> None:
    """No worker passes before the slowest arrives, and by then all asynchronous pushes have been applied."""
    times: list[list[float]] = []

    def train(client: Client) -> list[Array]:
        client.register({"w": np.zeros((3, 6), np.float32)})
        seen = []
        for clock in range(6):
            client.pull()
            client.spend(0.1 * ((client.rank + clock) % 3))
            one_hot = np.zeros((3, 6), np.float32)
            one_hot[client.rank, clock] = 1
            client.push({"w": one_hot})
            client.tick()
            arrived = client._worker.driver.now()
            client.barrier()
            times.append([clock, arrived, client._worker.driver.now()])
            seen.append(client.pull()["w"])
        return seen

    run = simulate(train, seed=seed, consistency=model, optimizer="add")
    for clock in range(6):
        intervals = [(arrived, left) for at, arrived, left in times if at == clock]
        assert min(left for _, left in intervals) >= max(arrived for arrived, _ in intervals), run.describe(
            f"barrier {clock}: {intervals}"
        )
        if model in ("bsp", "ssp:staleness=0", "async"):
            for rank, seen in enumerate(run.results):
                assert (seen[clock][:, : clock + 1] == 1).all(), run.describe(
                    f"worker {rank} after barrier {clock}: {seen}"
                )


@pytest.mark.parametrize(("share", "last"), [(0.75, 3), (0.5, 2), (1.0, 4)])
def test_epoch_ends_when_enough_workers_finish(share: float, last: int) -> None:
    """Worker k needs k + 1 seconds per epoch. Workers that are cut short report their skipped batches."""
    batches = 10

    def train(client: Client) -> list[tuple[float, int]]:
        client.register({"w": np.zeros(3, np.float32)})
        ends = []
        for epoch in range(3):
            done = 0
            while done < batches and not client.epoch_ended(epoch):
                client.pull()
                client.spend((client.rank + 1) / batches)
                client.push({"w": np.ones(3, np.float32)})
                client.tick()
                done += 1
            if client.epoch_ended(epoch):
                client.epoch_skipped(epoch, batches - done)
            else:
                client.epoch_done(epoch)
            while not client.epoch_ended(epoch):
                client.spend(0.01)
            ends.append((client._worker.driver.now(), done))
        return ends

    run = simulate(train, seed=1, workers=4, consistency="async", epoch_share=share, faults=LinkFaults())
    for epoch in range(3):
        for rank, ends in enumerate(run.results):
            at, done = ends[epoch]
            assert abs(at - last * (epoch + 1)) < 0.5 * (epoch + 1), run.describe(
                f"worker {rank}, epoch {epoch}: at {at:.2f} s"
            )
            assert (done == batches) == (rank < last), run.describe(f"worker {rank}, epoch {epoch}: {done} batches")
    skipped = [3 * batches - sum(done for _, done in ends) for ends in run.results]
    assert sum(run.sim.controller.core.epochs.skipped.values()) == sum(skipped), run.describe(f"left out {skipped}")


def test_barrier_does_not_wait_for_dropped_worker() -> None:

    def train(client: Client) -> float:
        client.register({"w": np.zeros(3, np.float32)})
        client.pull()
        client.spend(100.0 if client.rank == 1 else 0.1)
        client.barrier()
        return client._worker.driver.now()

    run = simulate(train, seed=1, plan=lambda sim: sim.at(2.0, lambda: sim.kill_worker(1)))
    assert run.sim.scripts[worker_peer(1)].is_killed
    assert 2.0 < run.results[0] < 3.0, run.describe(f"barriers open at {run.results}")
