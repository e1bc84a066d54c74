"""SSP guarantees: a read at clock c includes every update up to clock c - s - 1, and all of the reader's own.

Each (worker, clock) moves its own element by one unit, so a pulled array shows which updates it contains and that none
was applied twice.
"""

from __future__ import annotations

import itertools
from collections.abc import Callable
from dataclasses import dataclass, field

import numpy as np
import pytest

from ps.client.client import Client
from ps.keyspace import Options
from ps.server.core.log_records import Commit
from ps.sim.link_faults import LinkFaults
from ps.sim.simulator import Simulator
from ps.types import Array, Int64
from tests.sim.helpers import FAULTS, SimulationResult, simulate

CLOCKS = 8
NAMES = ("one", "two", "three")  # different options put each in its own slice
SCALES = {name: Options(lr_scale=2.0**-k) for k, name in enumerate(NAMES)}
UNITS = {  # optimizer -> change caused by one push, before lr_scale and division by the live worker count
    "add": 1.0,
    "sgd:lr=0.5": -0.5,
    "momentum:lr=0.5,decay=0.25": -0.5,  # later commits add less than a third
}


@dataclass
class Read:
    """A record of one pull: the worker, its clock, the slices' progress and the values returned."""

    rank: int
    clock: int
    at: float
    min_clock_S: Int64  # per slice, as the worker knows it
    version_S: Int64
    true_clock_S: Int64  # per slice, on the servers when the pull returned
    values: dict[str, Array]


@dataclass
class Recorder:
    """A workload that records all pulls in order and tracks the workers' clocks."""

    workers: int
    pace: Callable[[int, int], float]  # rank, clock -> seconds of compute
    reads: list[Read] = field(default_factory=list)
    clock_W: list[int] = field(default_factory=list)
    lead: int = 0  # largest observed difference between two workers' clocks
    sim: Simulator | None = None

    def train(self, client: Client) -> int:
        if not self.clock_W:
            self.clock_W = [0] * self.workers
        shape = (self.workers, CLOCKS)
        client.register({name: np.zeros(shape, np.float32) for name in NAMES}, SCALES)
        for clock in range(CLOCKS):
            self.read(client)
            client.spend(self.pace(client.rank, clock))
            one_hot = np.zeros(shape, np.float32)
            one_hot[client.rank, clock] = 1
            client.push(dict.fromkeys(NAMES, one_hot))
            client.tick()
            self.clock_W[client.rank] += 1
            self.lead = max(self.lead, max(self.clock_W) - min(self.clock_W))
        client.barrier(timeout=1e6)  # leaving early would raise the other workers' learning rate
        return client.clock

    def read(self, client: Client) -> None:
        values = client.pull()
        session, sim = client._worker.session, self.sim
        assert sim is not None
        min_clock_S, version_S = np.array(session.min_clock_S), np.array(session.base_S)
        true_clock_S = np.zeros_like(min_clock_S)
        for server in sim.servers.values():
            true_clock_S[server.shard.ledger.ids_S] = server.shard.ledger.min_clock_S()
        self.reads.append(Read(client.rank, client.clock, sim.now, min_clock_S, version_S, true_clock_S, values))

    def bind(self, sim: Simulator) -> None:
        self.sim = sim


def run_ssp(
    recorder: Recorder, seed: int, staleness: int, optimizer: str, faults: LinkFaults = FAULTS, servers: int = 2
) -> SimulationResult:
    return simulate(
        recorder.train, seed=seed, workers=recorder.workers, servers=servers, faults=faults, plan=recorder.bind,
        consistency=f"ssp:staleness={staleness}", optimizer=optimizer,
    )  # fmt: skip


def included_updates(values: Array, unit: float) -> Array:
    """Return a (worker, clock) mask of the updates in a pulled array, and assert that none is duplicated."""
    count = values.astype(np.float64) / unit
    assert ((count == 0) | ((count > 0.99) & (count < 1.34))).all(), f"expected each update once, got {count}"
    return np.asarray(count > 0.5)


def random_pace(seed: int, workers: int) -> Callable[[int, int], float]:
    """Return a compute-time function for heterogeneous workers with transient stalls."""
    rng = np.random.default_rng(seed)
    base = rng.choice([0.001, 0.01, 0.03], workers)
    stall = np.where(rng.random((workers, CLOCKS)) < 0.15, 0.3, 0.0)
    return lambda rank, clock: float(base[rank] + stall[rank, clock])


@pytest.mark.parametrize("optimizer", UNITS)
@pytest.mark.parametrize("seed", range(12))
def test_every_read_satisfies_ssp_guarantees(seed: int, optimizer: str) -> None:
    rng = np.random.default_rng(seed)
    staleness, workers = int(rng.integers(0, 4)), int(rng.choice([2, 3, 4]))
    recorder = Recorder(workers, random_pace(seed, workers))
    run = run_ssp(recorder, seed, staleness, optimizer, servers=1 + seed % 3)
    assert run.results == [CLOCKS] * workers, run.describe(f"clocks at the end: {run.results}")
    assert recorder.lead <= staleness + 1, run.describe(f"worker clocks {recorder.lead} apart")
    logged = [updates_by_version(run, slice_id, workers) for slice_id in range(run.slices)]
    for read in recorder.reads:
        context = run.describe(f"worker {read.rank} at clock {read.clock}")
        assert (read.clock - read.min_clock_S <= staleness).all(), f"{context}: min_clock {read.min_clock_S}"
        assert (read.true_clock_S >= read.min_clock_S).all(), f"{context}: min_clock is ahead of the servers"
        for slice_id, name in enumerate(NAMES):
            rate = 1.0 if optimizer == "add" else SCALES[name].lr_scale / workers
            included = included_updates(read.values[name], UNITS[optimizer] * rate)
            required = max(read.clock - staleness, 0)
            assert included[:, :required].all(), (
                f"{context}: {name} lacks updates before clock {required}:\n{included.astype(int)}"
            )
            assert included[read.rank, : read.clock].all(), (
                f"{context}: {name} lacks own updates:\n{included.astype(int)}"
            )
            assert not included[:, read.clock + staleness + 1 :].any(), f"{context}: {name} holds updates too new"
            from_log = logged[slice_id][int(read.version_S[slice_id])].copy()
            from_log[read.rank, : read.clock] = True  # the cache also includes the worker's own later pushes
            assert (included == from_log).all(), (
                f"{context}: {name} is not version {read.version_S[slice_id]} of the log"
            )


def updates_by_version(run: SimulationResult, slice_id: int, workers: int) -> list[Array]:
    """Return the (worker, clock) mask of each logged version of a slice. Sequence number n belongs to clock n - 1."""
    included = np.zeros((workers, CLOCKS), np.bool_)
    versions = [included.copy()]
    for commit in run.commits(slice_id):
        for push in commit.contributions:
            included[push.worker, push.seq - 1] = True
        versions.append(included.copy())
    return versions


@pytest.mark.parametrize("staleness", [0, 1, 3])
def test_clock_gap_reaches_exactly_staleness_plus_one(staleness: int) -> None:
    """A worker that has ticked and is blocked is one clock beyond the bound for reads."""
    recorder = Recorder(3, lambda rank, clock: 0.5 if rank == 2 else 0.001)
    run = run_ssp(recorder, 1, staleness, "sgd:lr=0.5")
    assert recorder.lead == staleness + 1, run.describe(f"worker clocks at most {recorder.lead} apart")
    max_staleness = max(read.clock - int(read.true_clock_S.min()) for read in recorder.reads)
    assert max_staleness == staleness, run.describe(f"maximum read staleness was {max_staleness}")


@pytest.mark.parametrize("staleness", [0, 1, 5])
def test_slowest_worker_never_waits(staleness: int) -> None:
    recorder = Recorder(3, lambda rank, clock: 0.5 if rank == 0 else 0.001)
    run = run_ssp(recorder, 2, staleness, "momentum:lr=0.5,decay=0.25", LinkFaults(jitter_s=0))
    times = [read.at for read in recorder.reads if read.rank == 0]
    for clock, (before, after) in enumerate(itertools.pairwise(times)):
        elapsed_s = after - before
        assert elapsed_s < 0.5 + 0.01, run.describe(f"clock {clock} of the slowest took {elapsed_s:.3f} s")


@pytest.mark.parametrize("staleness", [CLOCKS, 2**31, 2**62, 2**63 - 1, 2**70])
def test_huge_staleness_bound_never_blocks(staleness: int) -> None:
    recorder = Recorder(3, lambda rank, clock: 50 if rank == 1 and clock == 0 else 0.001)
    run = run_ssp(recorder, 3, staleness, "sgd:lr=0.5")
    for rank in (0, 2):
        last = max(read.at for read in recorder.reads if read.rank == rank)
        assert last < 10, run.describe(f"worker {rank} read for the last time at {last:.1f} s")


@pytest.mark.parametrize("staleness", [2, 3, 5])
def test_cache_saves_pulls_when_update_is_reproducible(staleness: int) -> None:
    """With plain SGD, the worker applies its pushes to its cache. With momentum, it must fetch pushed slices."""
    pulls = {}
    for optimizer in ("sgd:lr=0.5", "momentum:lr=0.5,decay=0.25"):
        recorder = Recorder(2, lambda rank, clock: 0.02)
        run = run_ssp(recorder, 4, staleness, optimizer, LinkFaults(jitter_s=0), servers=1)
        pulls[optimizer] = run.counter_total("pull_messages")
    with_cache, without = pulls.values()
    assert without == 2 * CLOCKS, f"seed 4: momentum: {pulls}"
    # Values pulled at clock c have min_clock >= c - 1 here, and serve reads up to min_clock + staleness.
    assert with_cache <= 2 * -(-CLOCKS // staleness), f"seed 4: sgd: {pulls}"


@pytest.mark.parametrize("seed", range(4))
def test_unpushed_slices_are_served_from_cache(seed: int) -> None:
    """Even with momentum, only pushed or overly stale slices are fetched."""

    def train(client: Client) -> float:
        client.register({name: np.zeros(3, np.float32) for name in NAMES}, SCALES)
        for _ in range(CLOCKS):
            client.pull()
            client.push({"two": np.ones(3, np.float32)})
            client.tick()
        return client.metrics.snapshot().total("pull_bytes")

    run = simulate(
        train, seed=seed, workers=1, servers=1, consistency="ssp:staleness=100", optimizer="momentum:lr=0.5",
        faults=LinkFaults(),
    )  # fmt: skip
    assert run.results == [3 * 12 + (CLOCKS - 1) * 12], run.describe(f"pulled bytes {run.results}")


@pytest.mark.parametrize("seed", range(3))
def test_pushes_commit_individually_at_lr_divided_by_live_workers(seed: int) -> None:
    recorder = Recorder(4, random_pace(seed, 4))
    run = run_ssp(recorder, seed, 2, "sgd:lr=0.5")
    commits: list[Commit] = run.all_commits
    assert len(commits) == 4 * CLOCKS * len(NAMES), run.describe(f"{len(commits)} commits")
    assert all(len(commit.contributions) == 1 for commit in commits), run.describe("a commit of several pushes")
    rates = {commit.lr for commit in commits}
    assert rates == {0.125}, run.describe(f"rates {rates}")
