"""Local SGD, DiLoCo, elastic averaging and Downpour, compared with NumPy reference formulas."""

from __future__ import annotations

import math
from dataclasses import dataclass, field

import numpy as np
import pytest

from ps import keyspace
from ps.client.client import Client
from ps.sim.link_faults import LinkFaults
from ps.types import Array
from ps.worker.ops.push_future import Accumulated
from tests.sim.helpers import APPLY_S, FAULTS, SimulationResult, assert_bitwise_equal, relative_error, simulate
from tests.sim.oracles.problem import BUNDLE, DOUBLE, ROW_SPLIT, SLICE_ELEMENTS, Values, combine, make_step

SHAPES = {**BUNDLE, **ROW_SPLIT, **DOUBLE}


@pytest.fixture(autouse=True)
def _small_slices(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(keyspace, "SLICE_ELEMENTS_MAX", SLICE_ELEMENTS)


@dataclass
class Problem:
    """A fixed quadratic loss per worker. With `exact`, the initial gradients are multiples of 1/32."""

    seed: int
    workers: int
    clocks: int
    exact: bool = False
    weights: list[float] = field(default_factory=list)

    def __post_init__(self) -> None:
        rng = np.random.default_rng(self.seed)
        self.weights = self.weights or rng.choice([1.0, 2.0, 0.3, 7.7], self.workers).tolist()
        self.initial = {name: self._draw(rng, name, shape) for name, shape in SHAPES.items()}
        self.targets = [
            {name: self._draw(rng, name, shape) for name, shape in SHAPES.items()} for _ in range(self.workers)
        ]

    def _draw(self, rng: np.random.Generator, name: str, shape: tuple[int, ...]) -> Array:
        values = rng.integers(-32, 32, shape) / 32 if self.exact else rng.standard_normal(shape)
        return np.asarray(values, np.float64 if name in DOUBLE else np.float32)

    def gradient(self, rank: int, name: str, value: Array) -> Array:
        """Return the gradient of |value - target|^2 / 2."""
        return np.asarray(value - self.targets[rank][name])

    def train(self, client: Client) -> list[Values]:
        """Pull, push and tick at every clock, and return the result of every pull."""
        client.register(self.initial)
        read = []
        for _ in range(client.clock, self.clocks):
            values = client.pull()
            read.append(values)
            grads = {name: self.gradient(client.rank, name, value) for name, value in values.items()}
            client.push(grads, weight=self.weights[client.rank])
            client.tick()
        return [*read, client.pull()]

    def rounds(self, every: int, local_lr: float, outer: str) -> list[list[Values]]:
        """Return the expected pulls by rank and clock.

        Each round takes `every` local steps and then an outer step on the weighted mean of theta - theta_k.
        """
        theta = self.initial
        steps = {name: make_step(outer, value) for name, value in theta.items()}
        reads: list[list[Values]] = [[] for _ in range(self.workers)]
        for _ in range(0, self.clocks, every):
            local_models = []
            for rank in range(self.workers):
                local_model = theta
                for _ in range(every):
                    reads[rank].append(local_model)
                    local_model = {
                        name: np.asarray(value - self.gradient(rank, name, value) * value.dtype.type(local_lr))
                        for name, value in local_model.items()
                    }
                local_models.append(local_model)
            deltas = {
                name: combine([(w, theta[name] - r[name]) for w, r in zip(self.weights, local_models, strict=True)])
                for name in theta
            }
            theta = {name: steps[name](theta[name], deltas[name], 1.0) for name in theta}
        for read in reads:
            read.append(theta)
        return reads


def check_reads(run: SimulationResult, expected: list[list[Values]]) -> None:
    for rank, (got, wanted) in enumerate(zip(run.results, expected, strict=True)):
        for clock, (values, want) in enumerate(zip(got, wanted, strict=True)):
            assert_bitwise_equal(run, values, want, f"worker {rank} at clock {clock}")


@pytest.mark.parametrize("outer", ["sgd:lr=1", "nesterov:lr=0.7,decay=0.9", "adam:lr=0.1", "momentum:lr=1,decay=0.5"])
@pytest.mark.parametrize(
    ("seed", "workers", "every"), [(0, 1, 1), (1, 2, 1), (2, 3, 2), (3, 5, 4), (4, 2, 8), (5, 4, 3)]
)
def test_local_sgd_matches_reference_bitwise(seed: int, workers: int, every: int, outer: str) -> None:
    """sgd:lr=1 is model averaging (SparkNet), and nesterov:lr=0.7,decay=0.9 is DiLoCo. The links are faulty."""
    problem = Problem(seed, workers, clocks=every * 3)
    run = simulate(
        problem.train, seed=seed, workers=workers, servers=1 + seed % 3, optimizer=outer,
        consistency=f"local:every={every},local_lr=0.125", apply_s=APPLY_S if seed % 2 else 0.0,
    )  # fmt: skip
    check_reads(run, problem.rounds(every, 0.125, outer))
    assert all(len(run.commits(slice_id)) == 3 for slice_id in range(run.slices)), run.describe("one commit per round")


def slice_values(run: SimulationResult, slice_id: int, values: Values) -> Array:
    """Return the elements of `values` that belong to a slice."""
    keyspace = run.sim.controller.core.registry.keyspace
    pieces = keyspace.slices[slice_id].pieces
    return np.concatenate([values[keyspace.parameters[p.parameter].name].reshape(-1)[p.start : p.stop] for p in pieces])


@pytest.mark.parametrize(
    "outer", ["sgd:lr=1", "nesterov:lr=0.7", "delayed_nesterov:lr=0.7,period=3", "delayed_nesterov:lr=1,period=2,c=0.2"]
)
@pytest.mark.parametrize(("seed", "workers", "every"), [(0, 1, 2), (1, 2, 1), (2, 3, 3), (3, 4, 2)])
def test_async_local_sgd_matches_reference_in_log_order(seed: int, workers: int, every: int, outer: str) -> None:
    """Each commit applies one worker's delta from the version it pulled, at the learning rate divided by `workers`."""
    problem, local_lr = Problem(seed, workers, clocks=every * 4), 0.125

    def train(client: Client) -> None:
        client.register(problem.initial)
        for _ in range(problem.clocks):
            values = client.pull()
            client.spend(0.003 * (1 + 2 * client.rank))
            client.push({name: problem.gradient(client.rank, name, value) for name, value in values.items()})
            client.tick()
        client.barrier()  # leaving early would raise the other workers' learning rate

    run = simulate(
        train, seed=seed, workers=workers, servers=1 + seed % 2, optimizer=outer,
        consistency=f"async_local:every={every},local_lr={local_lr}",
    )  # fmt: skip
    lr, stale = float(outer.partition("lr=")[2].partition(",")[0]), 0
    for slice_id in range(run.slices):
        history = [slice_values(run, slice_id, problem.initial)]
        step = make_step(outer, history[0])
        for commit in run.commits(slice_id):
            (push,) = commit.contributions
            base = local_model = history[commit.version - 1 - commit.staleness]
            target = slice_values(run, slice_id, problem.targets[push.worker])
            for _ in range(every):
                local_model = local_model - (local_model - target) * base.dtype.type(local_lr)
            assert commit.lr == pytest.approx(lr / workers, rel=1e-15)
            history.append(step(history[-1], np.asarray(base - local_model), commit.lr / lr))
            stale += commit.staleness
        assert len(history) == 1 + workers * 4, run.describe("one commit per worker and round")
        assert_bitwise_equal(
            run, {"": slice_values(run, slice_id, run.final())}, {"": history[-1]}, f"slice {slice_id}"
        )
    assert stale or workers == 1, run.describe("expected at least one stale commit")


@pytest.mark.parametrize(("seed", "workers", "every"), [(0, 1, 2), (1, 2, 1), (2, 3, 3), (3, 4, 2)])
def test_elastic_averaging_matches_reference_in_log_order(seed: int, workers: int, every: int) -> None:
    """Each exchange moves d = alpha * (w_k - w) from w_k to w, using the pulled w. It never resets w_k to w."""
    problem, alpha, local_lr = Problem(seed, workers, clocks=every * 4), 0.3, 0.125

    def train(client: Client) -> Values:
        client.register(problem.initial)
        client.pull()
        client.barrier()  # all start from the initial values
        for _ in range(problem.clocks):
            values = client.pull()
            client.spend(0.003 * (1 + 2 * client.rank))
            grads = {name: problem.gradient(client.rank, name, value) for name, value in values.items()}
            client.push(grads, weight=problem.weights[client.rank])
            client.tick()
        return client.pull()

    run = simulate(
        train, seed=seed, workers=workers, servers=1 + seed % 2, optimizer="add",
        consistency=f"easgd:alpha={alpha},every={every},local_lr={local_lr}",
    )  # fmt: skip
    stale = 0
    for slice_id in range(run.slices):
        history = [slice_values(run, slice_id, problem.initial)]
        local_models = [history[0]] * workers
        for commit in run.commits(slice_id):
            (push,) = commit.contributions
            w, base = local_models[push.worker], history[commit.version - 1 - commit.staleness]
            for _ in range(every):
                w = w - (w - slice_values(run, slice_id, problem.targets[push.worker])) * w.dtype.type(local_lr)
            d = (w - base) * w.dtype.type(alpha)
            local_models[push.worker] = w - d
            history.append(history[-1] + d)
            stale += commit.staleness
        assert len(history) == 1 + workers * 4, run.describe("one exchange per worker and round")
        assert_bitwise_equal(
            run, {"": slice_values(run, slice_id, run.final())}, {"": history[-1]}, f"slice {slice_id}"
        )
        for rank, values in enumerate(run.results):
            assert_bitwise_equal(
                run,
                {"": slice_values(run, slice_id, values)},
                {"": local_models[rank]},
                f"slice {slice_id} of worker {rank}",
            )
    assert stale or workers == 1, run.describe("expected at least one stale commit")


@pytest.mark.parametrize("seed", range(3))
def test_averaging_yields_weighted_mean_of_models(seed: int) -> None:
    """theta - mean(theta - theta_k) equals mean(theta_k) up to rounding."""
    problem = Problem(seed, workers=3, clocks=4)
    run = simulate(problem.train, seed=seed, consistency="local:every=4,local_lr=0.25", optimizer="sgd:lr=1")
    for name, start in problem.initial.items():
        models = []
        for rank in range(3):
            w = start.astype(np.float64)
            for _ in range(4):
                w = w - 0.25 * problem.gradient(rank, name, w)
            models.append(w)
        mean = np.average(models, axis=0, weights=problem.weights)
        error = relative_error(run.final()[name], mean) if start.size else 0.0
        assert error < 1e-6, run.describe(f"{name}: off by {error:g}")


@pytest.mark.parametrize("seed", range(4))
def test_single_local_step_matches_bsp_bitwise_with_exact_arithmetic(seed: int) -> None:
    """Learning rates and weights are powers of two and gradients are short binary fractions, so nothing is rounded."""
    workers = 2 ** (1 + seed % 3)
    problem = Problem(seed, workers, clocks=3, exact=True, weights=[0.5] * workers)
    bsp = simulate(problem.train, seed=seed, workers=workers, optimizer="sgd:lr=0.25")
    local = simulate(
        problem.train, seed=seed, workers=workers, optimizer="sgd:lr=1", consistency="local:every=1,local_lr=0.25"
    )
    assert_bitwise_equal(local, local.final(), bsp.final(), "local, every=1, and bsp")


@pytest.mark.parametrize("seed", range(4))
def test_single_local_step_approximates_bsp(seed: int) -> None:
    problem = Problem(seed, workers=3, clocks=8)
    bsp = simulate(problem.train, seed=seed, optimizer="sgd:lr=0.1")
    local = simulate(problem.train, seed=seed, optimizer="sgd:lr=1", consistency="local:every=1,local_lr=0.1")
    for name, want in bsp.final().items():
        error = relative_error(local.final()[name], want) if want.size else 0.0
        assert error < 1e-6, local.describe(f"{name}: off by {error:g}")


@pytest.mark.parametrize("seed", range(3))
def test_local_sgd_sends_one_push_and_one_pull_per_round(seed: int) -> None:
    problem = Problem(seed, workers=2, clocks=12)
    sent = {}
    for every in (1, 4):
        run = simulate(
            problem.train, seed=seed, workers=2, servers=1, optimizer="sgd:lr=1", faults=LinkFaults(), resend_s=10.0,
            consistency=f"local:every={every},local_lr=0.1",
        )  # fmt: skip
        sent[every] = (run.counter_total("push_messages"), run.counter_total("pull_messages"))
    assert sent == {1: (24, 26), 4: (6, 8)}, f"seed {seed}: messages by H: {sent}"


@pytest.mark.parametrize(
    # local_lr=None uses the server optimizer if its steps are additive
    ("seed", "push_every", "pull_every", "local_lr", "outer"),
    [
        (0, 1, 1, 0.0, "sgd:lr=0.1"),
        (1, 2, 2, 0.05, "sgd:lr=0.1"),
        (2, 3, 1, 0.05, "momentum:lr=0.1,decay=0.8"),
        (3, 1, 4, 0.1, "sgd:lr=0.1"),
        (4, 2, 3, 0.1, "adagrad:lr=0.1,eps=1e-6"),
        (5, 4, 2, 0.02, "adam:lr=0.03"),
        (6, 3, 5, 0.02, "sgd:lr=0.1"),
        (7, 3, 3, None, "sgd:lr=0.1"),
        (8, 2, 4, None, "nesterov:lr=0.05,decay=0.75"),
        (9, 4, 4, None, "adam:lr=0.03"),
    ],
)
def test_single_worker_downpour_matches_reference_bitwise(
    seed: int, push_every: int, pull_every: int, local_lr: float | None, outer: str
) -> None:
    """The reference step is g = grad(w); acc += g; w -= local_lr * g, with periodic pulls of w and pushes of acc.

    The pushed gradient is sum(weight * g) / mean(weight), which is sum(g) for equal weights.
    """
    problem = Problem(seed, workers=1, clocks=12)
    spec = f"downpour:push_every={push_every},pull_every={pull_every}"
    spec += "" if local_lr is None else f",local_lr={local_lr}"
    run = simulate(problem.train, seed=seed, workers=1, servers=1 + seed % 3, consistency=spec, optimizer=outer)
    servers = problem.initial
    steps = {name: make_step(outer, value) for name, value in servers.items()}
    # the worker has its own optimizer state
    local_steps = {name: make_step(outer, value) for name, value in servers.items()}
    w, weight = servers, problem.weights[0]
    summed = {name: np.zeros_like(value) for name, value in servers.items()}
    for clock in range(12):
        if clock % pull_every == 0:
            w = servers
        assert_bitwise_equal(run, run.results[0][clock], w, f"read at clock {clock}")
        for name, value in w.items():
            scale, grad = value.dtype.type, problem.gradient(0, name, value)
            if push_every == 1:
                servers = {**servers, name: steps[name](servers[name], grad, 1.0)}
            else:
                summed[name] = np.asarray(summed[name] + grad * scale(weight))
                if (clock + 1) % push_every == 0:
                    mean_weight = scale(math.fsum([weight] * push_every) / push_every)
                    servers = {**servers, name: steps[name](servers[name], summed[name] / mean_weight, 1.0)}
                    summed[name] = np.zeros_like(value)
        if local_lr is not None:
            w = {n: np.asarray(v - problem.gradient(0, n, v) * v.dtype.type(local_lr)) for n, v in w.items()}
        elif not outer.startswith("adam"):
            w = {n: local_steps[n](v, problem.gradient(0, n, v), 1.0) for n, v in w.items()}
    assert_bitwise_equal(run, run.final(), servers, "servers")


@pytest.mark.parametrize("seed", range(3))
def test_downpour_loses_no_gradient(seed: int) -> None:
    """Each (worker, clock) increments its own element, which must end at exactly 1."""
    workers, clocks = 3, 12

    def train(client: Client) -> list[bool]:
        client.register({"w": np.zeros((workers, clocks), np.float32)})
        local = []
        for clock in range(clocks):
            client.pull()
            one_hot = np.zeros((workers, clocks), np.float32)
            one_hot[client.rank, clock] = 1
            future = client.push({"w": one_hot}, weight=1.0)
            client.tick()
            local.append(future.verdicts() == {"": Accumulated()})
        client.barrier()
        return local

    run = simulate(
        train, seed=seed, faults=FAULTS, consistency="downpour:push_every=3,pull_every=4,local_lr=0.1", optimizer="add"
    )
    assert (run.final()["w"] == 1).all(), run.describe(f"updates: {run.final()['w']}")
    for local in run.results:
        assert all(local), run.describe(f"accumulated at clocks: {local}")


def test_downpour_warm_start_runs_first_worker_alone() -> None:
    def train(client: Client) -> int:
        client.register({"w": np.zeros(3, np.float32)})
        client.pull()
        first = int(client._worker.session.base_S[0])
        for _ in range(10):
            client.push({"w": np.ones(3, np.float32)})
            client.tick()
            client.spend(0.01)
            client.pull()
        return first

    run = simulate(train, seed=1, consistency="downpour:warm_start=6")
    assert run.results[0] == 0 and min(run.results[1:]) >= 6, run.describe(f"first versions read: {run.results}")
