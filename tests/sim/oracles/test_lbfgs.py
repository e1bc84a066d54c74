"""`client.minimize` compared with single-machine L-BFGS, under lossy links, stragglers and restarts."""

from __future__ import annotations

from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import numpy as np
import pytest

import ps
from ps.server.lbfgs import LbfgsVectors
from ps.sim.link_faults import LinkFaults
from ps.sim.simulator import Simulator
from ps.transport.base import Message
from ps.types import Array, PeerId
from tests.lbfgs_reference import ROWS, SHAPES, SIZE, Loss, flatten, logistic, reference_lbfgs, unflatten
from tests.sim.helpers import HEAVY_FAULTS, Plan, SimulationResult, restart, simulate

FROZEN = {"frozen": ps.Options(frozen=True)}


@dataclass
class Workload:
    """An L-BFGS workload that records every evaluated point in order."""

    loss: Loss
    options: dict[str, Any]
    slow: int = -1  # this rank takes fifty times as long
    points: dict[bytes, Array] = field(default_factory=dict)

    def train(self, client: ps.Client) -> tuple[Any, Array]:
        def gradient(values: dict[str, Array], rows: Array) -> tuple[float, dict[str, Array]]:
            client.spend(0.5 if client.rank == self.slow else 0.01)
            point = flatten(values)
            self.points.setdefault(point.tobytes(), point)
            total, grad = self.loss(point, rows)
            return total, unflatten(grad)

        client.register(unflatten(np.zeros(SIZE)), dict.fromkeys(SHAPES, ps.Options(slice_elements=1024)))
        minimum = client.minimise(gradient, ROWS, **self.options)
        return minimum, flatten(client.pull())


def run(
    seed: int, slow: int = -1, options: dict[str, Any] | None = None, **sim_options: Any
) -> tuple[SimulationResult, Workload]:
    workload = Workload(
        logistic(seed), {"steps": 12, "tolerance": 0.0, "portion": 17, "memory": 4, **(options or {})}, slow
    )
    return simulate(workload.train, seed=seed, **sim_options), workload


@pytest.mark.parametrize(("servers", "workers", "slow"), [(1, 1, -1), (3, 1, -1), (1, 4, -1), (3, 4, -1), (3, 4, 1)])
def test_iterates_match_single_machine_reference(servers: int, workers: int, slow: int) -> None:
    result, workload = run(3, slow, servers=servers, workers=workers)
    points, losses = reference_lbfgs(workload.loss, 12, 4)
    assert len(workload.points) == len(points) > 13, "the problem must trigger backtracking"
    for actual, expected in zip(workload.points.values(), points, strict=True):
        np.testing.assert_allclose(actual, expected, rtol=1e-6, atol=1e-9)
    for minimum, pulled in result.results:
        assert (minimum.steps, minimum.passes, minimum.why) == (12, len(points), "reached the limit of 12 steps")
        assert minimum.loss == pytest.approx(losses[-1], rel=1e-12)
        np.testing.assert_allclose(pulled, points[-1], rtol=1e-6, atol=1e-9)


def test_result_is_bitwise_independent_of_work_assignment() -> None:
    """Covers duplicated messages and work items, and workers that fail, restart or join."""

    def kill(sim: Simulator) -> None:
        sim.at(1.0, lambda: sim.kill_worker(2))

    def restart_worker(sim: Simulator) -> None:
        restart(sim, 2, workload.train, at=1.0, after=0.1)

    def join(sim: Simulator) -> None:
        sim.at(1.0, lambda: sim.run_worker(3, workload.train))

    short = {"steps": 6}
    baseline, workload = run(5, options=short)
    cases: list[tuple[Plan | None, dict[str, Any]]] = [
        (None, {"faults": HEAVY_FAULTS}), (None, {"slow": 0}), (None, {"workers": 1}),
        (kill, {}), (restart_worker, {}), (restart_worker, {"on_worker_loss": "wait"}), (join, {}),
    ]  # fmt: skip
    for plan, sim_options in cases:
        result, workload = run(5, options=short, plan=plan, **sim_options)
        (minimum, pulled), (first, expected) = result.results[0], baseline.results[0]
        assert result.sim.now > 1.2 or plan is None, "the run ended before the planned event"
        assert (minimum, pulled.tobytes()) == (first, expected.tobytes()), result.describe(f"{plan}, {sim_options}")


def test_controller_receives_no_vectors() -> None:
    sizes = list[int]()

    def listen(sim: Simulator) -> None:
        receive = sim.controller.receive

        def recording_receive(sender: PeerId, message: Message, now: float) -> None:
            sizes.append(message.nbytes)
            receive(sender, message, now)

        sim.controller.receive = recording_receive  # type: ignore[method-assign]

    run(1, servers=3, plan=listen)
    assert len(sizes) > 100
    assert max(sizes) < 500 < 8 * SIZE / 3, "every message should be smaller than one shard of a vector"


def test_straggler_does_not_delay_single_work_item() -> None:
    """The straggler is assigned each pass's only work item first, and needs half a second for it."""
    result, workload = run(6, slow=0, faults=LinkFaults(), options={"portion": ROWS, "steps": 25}, resend_s=1.0)
    assert result.sim.now < 0.1 * len(workload.points)


def test_worker_fetches_each_point_once(monkeypatch: pytest.MonkeyPatch) -> None:
    sent, send = list[tuple[PeerId, int, int]](), LbfgsVectors._send

    def recording_send(self: LbfgsVectors, to: PeerId, point: int) -> None:
        sent.append((to, point, self._shard))
        send(self, to, point)

    monkeypatch.setattr(LbfgsVectors, "_send", recording_send)
    _, workload = run(1, faults=LinkFaults(), options={"portion": 5})
    assert len(set(sent)) == len(sent) > 2 * len(workload.points)


def test_minimize_interleaves_with_ordinary_steps() -> None:
    def train(client: ps.Client) -> list[float]:
        """The mean of (w - row)^2 / 2 has its minimum at the mean row, 4.5."""
        client.register({"w": np.full(2, 100.0, np.float32), "frozen": np.ones(1), "count": np.arange(3)}, FROZEN)
        client.push_pull({"w": np.ones(2, np.float32)})
        seen = [float(client.pull()["w"][0])]
        for _ in range(2):
            minimum = client.minimise(square, 10)
            assert minimum.loss == pytest.approx(4.125) and client.pull()["frozen"] == 1
            seen.append(float(client.pull()["w"][0]))
        client.push_pull({"w": np.ones(2, np.float32)})
        return [*seen, float(client.pull()["w"][1]), client.clock]

    def square(values: dict[str, Array], rows: Array) -> tuple[float, dict[str, Array]]:
        assert values["w"].dtype == np.float32 and values["count"][2] == 2
        residual = values["w"].astype(np.float64) - rows[:, None]
        return float((residual**2).sum() / 4), {"w": residual.sum(0) / 2}

    result = simulate(train, seed=2)
    assert result.results == [[pytest.approx(value, abs=1e-4) for value in (99.9, 4.5, 4.5, 4.4, 4)]] * 3


def test_overflowing_loss_shortens_step() -> None:
    def steep(values: dict[str, Array], rows: Array) -> tuple[float, dict[str, Array]]:
        w = values["w"]
        with np.errstate(over="ignore"):
            return len(rows) * float(np.exp(1000 * w[0]) - w[0]), {"w": len(rows) * (1000 * np.exp(1000 * w) - 1)}

    def train(client: ps.Client) -> Any:
        client.register({"w": np.full(1, -1.0)})
        return client.minimise(steep, 7, tolerance=1e-6), client.pull()["w"]

    for minimum, w in simulate(train, seed=2).results:
        assert w == pytest.approx(-np.log(1000) / 1000, rel=1e-6) and minimum.passes > minimum.steps + 1


def test_stopped_run_keeps_best_point() -> None:
    def stop(sim: Simulator) -> None:
        sim.at(1.5, lambda: sim.stop("enough", failed=False))

    result, workload = run(4, options={"steps": 1000}, plan=stop)
    points, losses = reference_lbfgs(workload.loss, 12, 4)
    for minimum, pulled in result.results:
        assert minimum.why == "the run was stopped" and 0 < minimum.steps < 12
        assert minimum.loss == pytest.approx(losses[minimum.steps])
        assert min(np.abs(pulled - point).max() for point in points) < 1e-9
        assert workload.loss(pulled, np.arange(ROWS))[0] / ROWS == pytest.approx(minimum.loss)


def test_interrupted_call_can_be_retried() -> None:
    """The interrupted work item is assigned to the worker again."""

    def train(client: ps.Client) -> Any:
        work_items = list[int]()

        def gradient(values: dict[str, Array], rows: Array) -> tuple[float, dict[str, Array]]:
            work_items.append(int(rows[0]))
            if len(work_items) == 20:
                raise InterruptedError
            total, grad = loss(flatten(values), rows)
            return total, unflatten(grad)

        loss = logistic(2)
        client.register(unflatten(np.zeros(SIZE)))
        with pytest.raises(InterruptedError):
            client.minimise(gradient, ROWS, steps=3, portion=17, tolerance=0)
        minimum = client.minimise(gradient, ROWS, steps=3, portion=17, tolerance=0)
        return minimum.loss

    _, losses = reference_lbfgs(logistic(2), 3, 10)
    assert simulate(train, seed=3, workers=1).results == [pytest.approx(losses[-1])]


def test_minimization_continues_after_worker_leaves() -> None:
    def leave(sim: Simulator) -> None:
        sim.at(1.0, lambda: setattr(clients[1]._worker, "is_leaving", True))  # as the SIGTERM handler does

    def train(client: ps.Client) -> Any:
        clients[client.rank] = client
        return workload.train(client)

    clients, workload = dict[int, ps.Client](), Workload(logistic(5), {"steps": 6, "tolerance": 0.0, "portion": 17})
    result = simulate(train, seed=5, plan=leave)
    _, losses = reference_lbfgs(workload.loss, 6, 10)
    assert [minimum.why for minimum, _ in result.results] == [
        "reached the limit of 6 steps", "this worker was asked to leave", "reached the limit of 6 steps",
    ]  # fmt: skip
    assert result.results[0][0].loss == pytest.approx(losses[-1])


@pytest.mark.parametrize("workers", [1, 3])
def test_unresponsive_controller_raises_deadline_error(workers: int) -> None:
    def hang(sim: Simulator) -> None:
        sim.at(1.0, lambda: setattr(sim.controller, "receive", lambda sender, message, now: message.release()))

    result, _ = run(4, plan=hang, fails=True, workers=workers, options={"steps": 100})
    assert {type(script.error) for script in result.scripts.values()} == {ps.DeadlineError}
    assert "minimize: " in str(result.scripts[0].error) and result.sim.now < 200


def test_losing_all_workers_fails_job() -> None:
    def kill(sim: Simulator) -> None:
        for rank in range(3):
            sim.at(1.0 + rank / 100, lambda rank=rank: sim.kill_worker(rank))  # type: ignore[misc]

    result, _ = run(4, plan=kill, fails=True)
    stopped = result.sim.controller.core.stopped
    assert stopped is not None and stopped.failed and "and no workers remain" in stopped.reason


def test_resume_restarts_unfinished_minimization(tmp_path: Path) -> None:
    def train(client: ps.Client, points_max: int = 1000) -> tuple[Any, bytes]:
        client.register(unflatten(np.zeros(SIZE)))
        while client.clock < 3:
            client.push_pull(unflatten(np.full(SIZE, 0.01)))
        points = set[bytes]()

        def gradient(values: dict[str, Array], rows: Array) -> tuple[float, dict[str, Array]]:
            client.spend(0.01)
            points.add(flatten(values).tobytes())
            if len(points) > points_max:
                raise InterruptedError
            total, grad = loss(flatten(values), rows)
            return total, unflatten(grad)

        loss = logistic(1)
        minimum = client.minimise(gradient, ROWS, steps=6, portion=20)
        client.push_pull(unflatten(np.zeros(SIZE)))
        return minimum, flatten(client.pull()).tobytes()

    options: dict[str, Any] = {"workers": 2, "seed": 1, "checkpoint_every": "1clock"}
    with ps.LocalCluster(**options, checkpoint_dir=str(tmp_path / "one")) as cluster:
        expected = cluster.run(train)
    options["checkpoint_dir"] = str(tmp_path / "two")
    with ps.LocalCluster(**options) as cluster, pytest.raises(InterruptedError):
        cluster.run(lambda client: train(client, 4))
    with ps.LocalCluster(**options, resume="must") as cluster:
        assert cluster.run(train) == expected
