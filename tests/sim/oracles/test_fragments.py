"""Streaming DiLoCo with fragments and overlapped synchronization, compared with a NumPy reference."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from dataclasses import dataclass

import numpy as np
import pytest

from ps import keyspace
from ps.client.client import Client
from ps.sim.link_faults import LinkFaults
from ps.sim.simulator import Simulator
from ps.types import Array
from tests.cases import sampled_product
from tests.sim.helpers import APPLY_S, FAULTS, SimulationResult, assert_bitwise_equal, relative_error, restart, simulate

# one slice each, assigned to fragments round-robin
SHAPES = {"a": (3, 4), "b": (5,), "c": (2, 2), "d": (7,), "e": (1,)}
LR, MU, OUTER = 0.05, 0.9, 0.7
Values = dict[str, Array]


@pytest.fixture(autouse=True)
def _no_bundles(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(keyspace, "BUNDLE_MEMBER_BYTES_MAX", 0)


@dataclass(frozen=True)
class Problem:
    """The float64 loss |M x - y_k|^2 / 2 for worker k, in which every fragment's gradient depends on all the others.

    Attributes:
        clocks: Number of clocks that each worker runs.
        share: Fraction of the local steps that each worker takes; see `Client.take_steps`.
    """

    seed: int
    clocks: tuple[int, ...]
    every: int
    fragments: int = 1
    overlap: int = 0
    mix: float = 0.0
    share: tuple[float, ...] = ()

    @property
    def consistency(self) -> str:
        numbers = f"fragments={self.fragments},overlap={self.overlap},mix={self.mix}"
        return f"local:every={self.every},local_lr={LR},{numbers}"

    @property
    def stretch(self) -> int:
        return self.every // self.fragments

    def initial(self) -> Values:
        rng = np.random.default_rng(self.seed)
        return {name: rng.standard_normal(shape) for name, shape in SHAPES.items()}

    def gradients(self, rank: int, values: Values) -> Values:
        size = sum(value.size for value in values.values())
        m, y = np.random.default_rng([self.seed, 1]), np.random.default_rng([self.seed, 2, rank])
        matrix = m.standard_normal((size, size)) / np.sqrt(size)
        x = np.concatenate([value.reshape(-1) for value in values.values()])
        flat = matrix.T @ (matrix @ x - y.standard_normal(size))
        ends = np.cumsum([value.size for value in values.values()])[:-1]
        parts = np.split(flat, ends)
        return {name: part.reshape(SHAPES[name]) for name, part in zip(values, parts, strict=True)}

    def weight(self, rank: int, clock: int) -> float:
        return float(np.random.default_rng([self.seed, 3, rank, clock]).choice([0.5, 1.0, 3.0]))

    def train(self, client: Client) -> dict[int, Values]:
        """Train and return the pulled values by clock."""
        client.register(self.initial())
        if self.share:
            client.take_steps(self.share[client.rank])
        reads = {}
        while client.clock < self.clocks[client.rank]:
            reads[client.clock] = values = client.pull()
            client.push(self.gradients(client.rank, values), weight=self.weight(client.rank, client.clock))
            client.tick()
        reads[client.clock] = client.pull()
        return reads

    def run(self, **options: object) -> SimulationResult:
        return simulate(
            self.train, seed=self.seed, workers=len(self.clocks), consistency=self.consistency,
            optimizer=f"nesterov:lr={OUTER},decay={MU}", **options,  # type: ignore[arg-type]
        )  # fmt: skip


class Reference:
    """The single-process reference.

    `restarted` is the (rank, clock) at which a worker restarts from the servers' values.
    """

    def __init__(self, problem: Problem, restarted: tuple[int, int] = (-1, -1)) -> None:
        self.problem, self.ranks = problem, range(len(problem.clocks))
        self.theta = problem.initial()
        self.velocity = {name: np.zeros(shape) for name, shape in SHAPES.items()}
        self.local = [dict(self.theta) for _ in self.ranks]
        self.anchor = [dict(self.theta) for _ in self.ranks]
        self.weights: list[dict[str, list[float]]] = [{name: [] for name in SHAPES} for _ in self.ranks]
        self.pending: list[tuple[int, str, Array, set[int]]] = []  # (merge clock, name, values, receiving ranks)
        self.reads: list[dict[int, Values]] = [{} for _ in self.ranks]
        for clock in range(max(problem.clocks) + problem.every):
            for rank in self.ranks:
                if (rank, clock) == restarted:
                    self.local[rank], self.anchor[rank] = dict(self.theta), dict(self.theta)
                    self.weights[rank] = {name: [] for name in SHAPES}
                    for *_, ranks in self.pending:
                        ranks.discard(rank)
                self._step(rank, clock)
            self._end_clock(clock + 1)

    def _step(self, rank: int, clock: int) -> None:
        problem = self.problem
        if clock <= problem.clocks[rank]:
            self.reads[rank][clock] = dict(self.local[rank])
        share = problem.share[rank] if problem.share else 1.0
        if clock >= problem.clocks[rank] or clock % problem.stretch >= max(int(share * problem.stretch), 1):
            return
        for name, grad in problem.gradients(rank, self.local[rank]).items():
            self.local[rank][name] = self.local[rank][name] - LR * grad
            self.weights[rank][name].append(problem.weight(rank, clock))

    def _end_clock(self, clock: int) -> None:
        """End a clock: merge the pulls that are due, and commit the fragment whose round ends."""
        problem = self.problem
        for due, name, values, ranks in self.pending:
            if due == clock:
                self._merge(name, values, ranks)
        for index, name in enumerate(SHAPES):
            if (clock - index % problem.fragments * problem.stretch) % problem.every == 0:
                self._commit(name)
                if problem.overlap:
                    self.pending.append((clock + problem.overlap, name, self.theta[name], set(self.ranks)))
                else:
                    self._merge(name, self.theta[name], self.ranks)

    def _commit(self, name: str) -> None:
        deltas, weights = [], []
        for rank in self.ranks:
            if step_weights := self.weights[rank][name]:
                deltas.append(self.anchor[rank][name] - self.local[rank][name])
                weights.append(sum(step_weights) / len(step_weights))
            self.weights[rank][name] = []
        if deltas:
            mean = np.average(deltas, axis=0, weights=weights)
            self.velocity[name] = MU * self.velocity[name] + mean
            self.theta[name] = self.theta[name] - OUTER * (mean + MU * self.velocity[name])

    def _merge(self, name: str, values: Array, ranks: Iterable[int]) -> None:
        for rank in ranks:
            self.local[rank][name] = self.problem.mix * self.local[rank][name] + (1 - self.problem.mix) * values
            self.anchor[rank][name] = values


def check(run: SimulationResult, reference: Reference, results: Sequence[dict[int, Values]]) -> None:
    for rank, reads in enumerate(results):
        for clock, values in reads.items():
            assert_close(run, values, reference.reads[rank][clock], f"worker {rank} at clock {clock}")
    assert_close(run, run.final(), reference.theta, "servers")


def assert_close(run: SimulationResult, got: Values, want: Values, where: str) -> None:
    for name in SHAPES:
        error = relative_error(got[name], want[name])
        assert error < 1e-12, run.describe(f"{where}: {name}: off by {error:g}")


# ---- reference runs - -----------------------------------------------------------------------------------------------


@pytest.mark.parametrize("servers", [1, 2])
@pytest.mark.parametrize(
    "problem",
    [
        Problem(0, (12, 12), every=4),
        Problem(1, (12, 12, 12), every=4, fragments=2),
        Problem(2, (8, 8), every=4, fragments=4),
        Problem(3, (10, 10), every=6, fragments=3),  # ends in mid-round
        Problem(4, (16, 16), every=8, fragments=8),  # more fragments than slices, so some are empty
        Problem(5, (3, 3, 3), every=1),
        Problem(6, (7,), every=4, fragments=2),
        Problem(7, (12, 12), every=4, fragments=2, mix=0.25),
        Problem(8, (11, 4, 6), every=4, fragments=2),  # workers leave in mid-round
    ],
    ids=str,
)
def test_fragments_match_reference(problem: Problem, servers: int) -> None:
    run = problem.run(servers=servers, faults=FAULTS, apply_s=APPLY_S)
    check(run, Reference(problem), run.results)


@pytest.mark.parametrize("servers", [1, 2])
@pytest.mark.parametrize(
    "problem",
    [
        Problem(0, (12, 12), every=4, overlap=1, mix=0.5),
        Problem(1, (13, 13), every=4, overlap=3),  # maximum overlap, and the last round is unfinished
        Problem(2, (12, 12, 12), every=8, fragments=2, overlap=2, mix=0.5),
        Problem(3, (11, 11), every=6, fragments=3, overlap=1, mix=0.25),
        Problem(4, (9,), every=8, fragments=2, overlap=3, mix=0.5),
        Problem(5, (18, 7, 10), every=8, fragments=2, overlap=3, mix=0.5),
    ],
    ids=str,
)
def test_overlapped_pull_is_merged_at_scheduled_clock(problem: Problem, servers: int) -> None:
    run = problem.run(servers=servers, faults=FAULTS, apply_s=APPLY_S)
    check(run, Reference(problem), run.results)


@pytest.mark.parametrize(
    "problem",
    [
        Problem(0, (16, 16), every=8, fragments=2, share=(0.5, 1.0)),
        # skips the clock of the merge
        Problem(1, (16, 16), every=8, fragments=2, overlap=3, mix=0.5, share=(0.25, 1.0)),
        Problem(2, (16, 16), every=4, overlap=2, mix=0.5, share=(1.0, 0.3)),
    ],
    ids=str,
)
def test_slow_worker_takes_fraction_of_steps(problem: Problem) -> None:
    run = problem.run(faults=FAULTS)
    check(run, Reference(problem), run.results)
    steps = [len(reads) - 1 for reads in run.results]
    assert min(steps) < 16 and max(steps) == 16, run.describe(f"steps: {steps}")


@pytest.mark.parametrize("seed", range(3))
def test_single_fragment_without_overlap_matches_diloco_bitwise(seed: int) -> None:
    problem = Problem(seed, (10, 10), every=4)
    run = problem.run()
    diloco = simulate(
        problem.train, seed=seed, workers=2, consistency=f"local:every=4,local_lr={LR}",
        optimizer=f"nesterov:lr={OUTER},decay={MU}",
    )  # fmt: skip
    assert_bitwise_equal(run, run.final(), diloco.final(), "servers")


# ---- restarts -------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(("overlap", "crash_clock", "servers"), sampled_product(3, [0, 1], [2, 5, 7, 8], [1, 2, 3]))
def test_restarted_worker_resumes_from_last_exchange(overlap: int, crash_clock: int, servers: int) -> None:
    """The worker's local steps in all unfinished rounds are lost, because no server has them."""
    problem = Problem(crash_clock, (12, 12, 12), every=8, fragments=4, overlap=overlap, mix=0.5 * overlap)
    sims: list[Simulator] = []
    starts: list[int] = []
    seen: list[dict[int, Values]] = [{} for _ in range(3)]

    def train(client: Client) -> None:
        starts.append(client.rank)
        client.register(problem.initial())
        while client.clock < 12:
            seen[client.rank][client.clock] = values = client.pull()
            if (client.rank, client.clock, starts.count(1)) == (1, crash_clock, 1):
                client.spend(1.0)  # let all sent messages arrive
                restart(sims[0], 1, train, at=0.0)
                client.spend(10.0)
            client.push(problem.gradients(client.rank, values), weight=problem.weight(client.rank, client.clock))
            client.tick()
        seen[client.rank][client.clock] = client.pull()

    run = simulate(
        train, seed=crash_clock, servers=servers, consistency=problem.consistency, on_worker_loss="wait",
        plan=sims.append, optimizer=f"nesterov:lr={OUTER},decay={MU}", faults=LinkFaults(reorder=0.3),
    )  # fmt: skip
    check(run, Reference(problem, restarted=(1, crash_clock - crash_clock % problem.stretch)), seen)


# ---- bytes ----------------------------------------------------------------------------------------------------------


def test_fragments_reduce_peak_traffic_but_not_total() -> None:
    sizes, peaks = {}, {}

    def train(client: Client) -> list[int]:
        names = [f"w{i}" for i in range(8)]
        client.register({name: np.zeros(64) for name in names})
        sent = [0]
        for _ in range(16):
            client.pull()
            client.push({name: np.ones(64) for name in names})
            client.tick()
            sent.append(client.metrics.snapshot().total("push_bytes"))
        return np.diff(sent).tolist()

    for fragments in (1, 2, 4, 8):
        run = simulate(
            train, seed=1, workers=2, servers=2, consistency=f"local:every=8,local_lr=0.1,fragments={fragments}",
            faults=LinkFaults(), resend_s=10.0,
        )  # fmt: skip
        for per_clock in run.results:
            sizes[fragments], peaks[fragments] = sum(per_clock[8:]), max(per_clock)
    assert sizes == dict.fromkeys((1, 2, 4, 8), 8 * 64 * 8), f"bytes of a round by fragments: {sizes}"
    assert peaks == {1: 4096, 2: 2048, 4: 1024, 8: 512}, f"bytes of a clock by fragments: {peaks}"
