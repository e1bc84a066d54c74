"""Quorum: each round commits the first n workers' pushes, and error feedback preserves the rejected late ones."""

from __future__ import annotations

from dataclasses import dataclass, field

import numpy as np
import pytest

from ps.client.client import Client
from ps.keyspace import Options
from ps.server.core.log_records import Commit, Record, WorkerJoined, WorkerLeft
from ps.sim.link_faults import LinkFaults
from ps.types import Array
from ps.worker.ops.push_future import Applied, PushFuture, Refused, Verdict
from tests.sim.helpers import SimulationResult, assert_bitwise_equal, simulate

NAMES = ("one", "two", "three")  # different options put each in its own slice
SCALES = {name: Options(lr_scale=2.0**-k) for k, name in enumerate(NAMES)}
CLOCKS = 10


@dataclass
class Recorder:
    """A workload that pushes integer gradients once per clock and records each push's base version and result."""

    seed: int
    workers: int
    pushed: dict[str, Array] = field(default_factory=dict)  # sum over all workers and clocks
    residuals: dict[str, Array] = field(default_factory=dict)  # sum of the residuals at the end
    base: dict[tuple[int, str, int], int] = field(default_factory=dict)  # (worker, name, push number) -> version
    verdicts: dict[tuple[int, str, int], Verdict] = field(default_factory=dict)
    shape: tuple[int, ...] = (4, 5)

    def gradient(self, rank: int, clock: int, name: str) -> Array:
        rng = np.random.default_rng([self.seed, rank, clock, NAMES.index(name)])
        return rng.integers(-100, 100, self.shape).astype(np.float32)

    def train(self, client: Client) -> int:
        rng = np.random.default_rng([self.seed, client.rank])
        client.register({name: np.zeros(self.shape, np.float32) for name in NAMES}, SCALES)
        for name in NAMES:
            self.pushed.setdefault(name, np.zeros(self.shape, np.float32))
            self.residuals.setdefault(name, np.zeros(self.shape, np.float32))
        futures = []
        for clock in range(CLOCKS):
            client.pull()
            client.spend(float(rng.exponential(0.02)))
            grads = {name: self.gradient(client.rank, clock, name) for name in NAMES}
            session = client._worker.session
            for slice_id, name in enumerate(NAMES):
                self.pushed[name] += grads[name]
                self.base[client.rank, name, clock + 1] = int(session.base_S[slice_id])
            futures.append(client.push(grads))
            client.tick()
        return self.settle(client, futures)

    def settle(self, client: Client, futures: list[PushFuture]) -> int:
        """Run empty clocks until every push is settled, record results and residuals, and return the rejection
        count.
        """
        while not all(future.is_done for future in futures):
            client.pull()
            client.tick()
            client.spend(0.01)
        rejected = 0
        for clock, future in enumerate(futures):
            for slice_name, result in future.verdicts().items():
                self.verdicts[client.rank, slice_name.strip("'"), clock + 1] = result
                rejected += isinstance(result, Refused)
        for slice_id, memory in client._worker.arrays.encoder.memory.items():
            assert memory.residual_N is not None
            self.residuals[NAMES[slice_id]] += memory.residual_N.reshape(self.shape)
        return rejected


def quorum_run(recorder: Recorder, n: int, optimizer: str = "add", error_feedback: bool = True) -> SimulationResult:
    return simulate(
        recorder.train, seed=recorder.seed, workers=recorder.workers, servers=1 + recorder.seed % 3,
        consistency=f"quorum:n={n}", optimizer=optimizer,
        push_compression="none:error_feedback=true" if error_feedback else "none",
    )  # fmt: skip


def commits_and_live(log: list[Record], workers: int) -> list[tuple[Commit, int]]:
    """Pair every commit with the number of workers that were live when it was logged."""
    live, commits = set(range(workers)), []
    for record in log:
        match record:
            case WorkerJoined():
                live.add(record.worker)
            case WorkerLeft():
                live.discard(record.worker)
            case Commit():
                commits.append((record, len(live)))
    return commits


@pytest.mark.parametrize(("workers", "n"), [(3, 2), (4, 3), (5, 2), (6, 5), (4, 4), (2, 1), (3, 7)])
@pytest.mark.parametrize("seed", range(3))
def test_every_commit_has_n_workers_on_current_version(seed: int, workers: int, n: int) -> None:
    recorder = Recorder(seed, workers)
    run = quorum_run(recorder, n)
    for shard, log in enumerate(run.log):
        ids = run.sim.servers[shard].shard.ledger.ids_S
        for commit, live in commits_and_live(log, workers):
            name = NAMES[int(ids[commit.slice])]
            context = run.describe(f"{name}, version {commit.version}, {live} live")
            delivered = set(commit.finished)
            assert len(delivered) >= min(n, live), f"{context}: delivered by {delivered}"
            if live == workers:
                assert len(delivered) == min(n, live), f"{context}: delivered by {delivered}"
            assert {push.worker for push in commit.contributions} <= delivered, f"{context}: {commit}"
            assert commit.staleness == 0, f"{context}: staleness {commit.staleness}"
            for push in commit.contributions:
                base = recorder.base[push.worker, name, push.seq]
                assert base == commit.version - 1, f"{context}: push {push.seq} of {push.worker} was made on {base}"


@pytest.mark.parametrize("seed", range(6))
def test_commit_has_exactly_n_contributors_while_all_push(seed: int) -> None:
    recorder = Recorder(seed, 5)
    run = quorum_run(recorder, 3)
    for slice_id in range(run.slices):
        commits = [c for c in run.commits(slice_id) if all(push.seq < CLOCKS for push in c.contributions)]
        counts = [len({push.worker for push in commit.contributions}) for commit in commits[: CLOCKS // 2]]
        assert counts == [3] * len(counts), run.describe(f"slice {slice_id}: contributors {counts}")
    assert sum(run.results) > 0, run.describe("expected at least one late push")


@pytest.mark.parametrize("optimizer", ["add", "sgd:lr=0.5"])
@pytest.mark.parametrize("seed", range(6))
def test_push_results_match_commit_log(seed: int, optimizer: str) -> None:
    recorder = Recorder(seed, 4)
    run = quorum_run(recorder, 2, optimizer)
    logged: dict[tuple[int, str, int], int] = {}
    for slice_id, name in enumerate(NAMES):
        for commit in run.commits(slice_id):
            logged.update({(push.worker, name, push.seq): commit.version for push in commit.contributions})
    assert len(recorder.verdicts) == 4 * CLOCKS * len(NAMES), run.describe("a push has no result")
    for key, result in recorder.verdicts.items():
        context = run.describe(f"push {key}: {result}")
        match result:
            case Applied(version):
                assert logged[key] == version == recorder.base[key] + 1, context
            case Refused(reason):
                assert key not in logged, context
                assert reason.startswith("late: version "), context
            case _:
                raise AssertionError(context)
    rejected = sum(isinstance(result, Refused) for result in recorder.verdicts.values())
    assert rejected == sum(run.results) > 0, run.describe(f"{rejected} refused")


@pytest.mark.parametrize("workers", [2, 3, 5])
@pytest.mark.parametrize("seed", range(6))
def test_error_feedback_conserves_rejected_gradients(seed: int, workers: int) -> None:
    """Applied plus residual equals pushed exactly, because `add` sums integer gradients."""
    recorder = Recorder(seed, workers)
    run = quorum_run(recorder, max(workers - 2, 1))
    for name, value in run.final().items():
        difference = value + recorder.residuals[name] - recorder.pushed[name]
        assert not difference.any(), run.describe(f"{name}: applied + residual - pushed = {difference.reshape(-1)[:6]}")
    assert sum(run.results) > 0, run.describe("expected at least one late push")


@pytest.mark.parametrize("seed", range(4))
def test_without_error_feedback_only_applied_pushes_count(seed: int) -> None:
    recorder = Recorder(seed, 4)
    run = quorum_run(recorder, 2, error_feedback=False)
    expected = {name: np.zeros(recorder.shape, np.float32) for name in NAMES}
    for (rank, name, number), result in recorder.verdicts.items():
        if isinstance(result, Applied):
            expected[name] += recorder.gradient(rank, number - 1, name)
    for name, value in run.final().items():
        assert (value == expected[name]).all(), run.describe(f"{name}: {value - expected[name]}")
    assert all(not residual.any() for residual in recorder.residuals.values()), run.describe(
        "a residual without error feedback"
    )


@pytest.mark.parametrize("seed", range(4))
def test_late_worker_skips_to_newest_version(seed: int) -> None:
    """A worker that is three times slower skips versions, but never reads an older one."""

    def train(client: Client) -> list[int]:
        client.register({"w": np.zeros(3, np.float32)})
        seen = []
        for _ in range(CLOCKS):
            client.pull()
            seen.append(int(client._worker.session.base_S[0]))
            client.spend(0.3 if client.rank == 2 else 0.1)
            client.push({"w": np.ones(3, np.float32)})
            client.tick()
        return seen

    # message loss would also slow the fast workers
    run = simulate(train, seed=seed, consistency="quorum:n=2", faults=LinkFaults())
    steps = np.diff(run.results[2])
    assert (steps >= 0).all() and steps.max() > 1, run.describe(f"the slow worker read versions {run.results[2]}")
    assert (np.diff(run.results[0]) == 1).all(), run.describe(f"a fast worker read versions {run.results[0]}")


def test_frozen_parameter_that_is_not_pulled_makes_no_worker_late():
    def train(client):
        client.register(
            {"w": np.zeros(1, np.float32), "fixed": np.ones(1, np.float32)}, {"fixed": Options(frozen=True)}
        )
        for _ in range(CLOCKS):
            client.pull(["w"])
            client.spend(0.1 + 0.05 * client.rank)
            client.push({"w": np.full(1, -1, np.float32)})
            client.tick()
        return client.pull(["w"])["w"].item()

    run = simulate(train, seed=1, workers=2, consistency="quorum:n=2", optimizer="sgd:lr=1")
    assert run.results == [CLOCKS] * 2


# Each returns the names that a worker pulls and pushes in a clock.
PARTIAL_PULLS = {
    "unused-head": lambda rank, clock: (["one"], ["one"]),
    "alternating": lambda rank, clock: ([NAMES[clock % 2]], [NAMES[clock % 2]]),
    "head-per-worker": lambda rank, clock: (["one", NAMES[1 + rank % 2]], ["one", NAMES[1 + rank % 2]]),
    "disjoint": lambda rank, clock: ([NAMES[rank]], [NAMES[rank]]),
    "pushed-unread": lambda rank, clock: (["one"], NAMES),
}


def train_with_partial_pulls(pattern):
    def train(client):
        client.register({name: np.ones(2, np.float32) for name in NAMES}, SCALES)
        rng = np.random.default_rng(client.rank)
        for clock in range(CLOCKS):
            pulled, pushed = PARTIAL_PULLS[pattern](client.rank, clock)
            gradient = sum(client.pull(pulled).values()) + client.rank
            client.spend(float(rng.exponential(0.1)))
            client.push(dict.fromkeys(pushed, gradient))
            client.tick()

    return train


@pytest.mark.parametrize("servers", [1, 3])
@pytest.mark.parametrize("pattern", PARTIAL_PULLS)
def test_full_quorum_matches_bsp_whatever_workers_pull(pattern, servers):
    options = dict(seed=servers, servers=servers, schedule="cosine:clocks=20")
    run = simulate(train_with_partial_pulls(pattern), consistency="quorum:n=3", **options)
    expected = simulate(train_with_partial_pulls(pattern), consistency="bsp", **options)
    assert_bitwise_equal(run, run.final(), expected.final(), "servers")


def test_unused_parameter_does_not_make_fast_workers_late():
    def train(client):
        client.register({name: np.ones(2, np.float32) for name in NAMES}, SCALES)
        futures = []
        for _ in range(CLOCKS):
            client.pull(["one"])
            client.spend(0.1 * 3**client.rank)
            futures.append(client.push({"one": np.ones(2, np.float32)}))
            client.tick()
        client.barrier()
        return [type(verdict) for future in futures for verdict in future.verdicts().values()]

    run = simulate(train, seed=1, consistency="quorum:n=2", faults=LinkFaults())
    assert run.results[:2] == [[Applied] * CLOCKS] * 2
