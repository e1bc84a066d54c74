"""`client.minimise` against L-BFGS on one machine, on lossy links, with workers that are slow, die and come back."""

from __future__ import annotations

from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import numpy as np
import pytest

import ps
from ps.server.lbfgs import Vectors
from ps.sim.links import LinkFaults
from ps.sim.loop import Simulator
from ps.transport.base import Message
from ps.types import Array, PeerId
from tests.minimising import ROWS, SHAPES, SIZE, Loss, by_name, flat, logistic, reference
from tests.sim.helpers import ROUGH, Plan, Run, restart, simulate

FROZEN = {"frozen": ps.Options(frozen=True)}


@dataclass
class Call:
    """What workers run, and every point that they have computed at, in order."""

    loss: Loss
    options: dict[str, Any]
    slow: int = -1  # this rank takes fifty times as long
    points: dict[bytes, Array] = field(default_factory=dict)

    def train(self, client: ps.Client) -> tuple[Any, Array]:
        def gradient(values: dict[str, Array], rows: Array) -> tuple[float, dict[str, Array]]:
            client.spend(0.5 if client.rank == self.slow else 0.01)
            point = flat(values)
            self.points.setdefault(point.tobytes(), point)
            total, grad = self.loss(point, rows)
            return total, by_name(grad)

        client.register(by_name(np.zeros(SIZE)), dict.fromkeys(SHAPES, ps.Options(slice_elements=1024)))
        found = client.minimise(gradient, ROWS, **self.options)
        return found, flat(client.pull())


def run(seed: int, slow: int = -1, options: dict[str, Any] | None = None, **more: Any) -> tuple[Run, Call]:
    call = Call(logistic(seed), {"steps": 12, "tolerance": 0.0, "portion": 17, "memory": 4, **(options or {})}, slow)
    return simulate(call.train, seed=seed, **more), call


@pytest.mark.parametrize(("servers", "workers", "slow"), [(1, 1, -1), (3, 1, -1), (1, 4, -1), (3, 4, -1), (3, 4, 1)])
def test_every_point_and_loss_is_that_of_one_machine(servers: int, workers: int, slow: int) -> None:
    done, call = run(3, slow, servers=servers, workers=workers)
    tried, taken = reference(call.loss, 12, 4)
    assert len(call.points) == len(tried) > 13, "no step was too long: backtracking is not tested"
    for mine, theirs in zip(call.points.values(), tried, strict=True):
        np.testing.assert_allclose(mine, theirs, rtol=1e-6, atol=1e-9)
    for found, pulled in done.results:
        assert (found.steps, found.passes, found.why) == (12, len(tried), "all 12 steps are made")
        assert found.loss == pytest.approx(taken[-1], rel=1e-12)
        np.testing.assert_allclose(pulled, tried[-1], rtol=1e-6, atol=1e-9)


def test_no_bit_depends_on_who_computes_what_and_how_often() -> None:
    """Messages that come twice, portions that two compute, a worker that dies, one that comes back, one more."""

    def kill(sim: Simulator) -> None:
        sim.at(1.0, lambda: sim.kill_worker(2))

    def swap(sim: Simulator) -> None:
        restart(sim, 2, call.train, at=1.0, after=0.1)

    def join(sim: Simulator) -> None:
        sim.at(1.0, lambda: sim.run_worker(3, call.train))

    short = {"steps": 6}
    calm, call = run(5, options=short)
    cases: list[tuple[Plan | None, dict[str, Any]]] = [
        (None, {"faults": ROUGH}), (None, {"slow": 0}), (None, {"workers": 1}),
        (kill, {}), (swap, {}), (swap, {"on_worker_loss": "wait"}), (join, {}),
    ]  # fmt: skip
    for plan, more in cases:
        done, call = run(5, options=short, plan=plan, **more)
        (found, pulled), (first, expected) = done.results[0], calm.results[0]
        assert done.sim.now > 1.2 or plan is None, "it was over before anybody died"
        assert (found, pulled.tobytes()) == (first, expected.tobytes()), done.say(f"{plan}, {more}")


def test_the_controller_sees_no_vector() -> None:
    sizes = list[int]()

    def listen(sim: Simulator) -> None:
        receive = sim.controller.receive

        def heard(sender: PeerId, message: Message, now: float) -> None:
            sizes.append(message.nbytes)
            receive(sender, message, now)

        sim.controller.receive = heard  # type: ignore[method-assign]

    run(1, servers=3, plan=listen)
    assert len(sizes) > 100
    assert max(sizes) < 500 < 8 * SIZE / 3, "the smallest part of a vector is larger than any message"


def test_nobody_waits_for_a_slow_worker_where_portions_are_few() -> None:
    """It gets the one portion of each pass first, and takes half a second for it."""
    done, call = run(6, slow=0, faults=LinkFaults(), options={"portion": ROWS, "steps": 25}, resend_s=1.0)
    assert done.sim.now < 0.1 * len(call.points)


def test_a_worker_fetches_each_point_once(monkeypatch: pytest.MonkeyPatch) -> None:
    sent, send = list[tuple[PeerId, int, int]](), Vectors._send

    def counted(self: Vectors, to: PeerId, point: int) -> None:
        sent.append((to, point, self._shard))
        send(self, to, point)

    monkeypatch.setattr(Vectors, "_send", counted)
    _, call = run(1, faults=LinkFaults(), options={"portion": 5})
    assert len(set(sent)) == len(sent) > 2 * len(call.points)


def test_steps_before_and_behind_it_go_on_from_the_same_values() -> None:
    def train(client: ps.Client) -> list[float]:
        """The mean of (w - row)^2 / 2 has its minimum at the mean row, 4.5."""
        client.register({"w": np.full(2, 100.0, np.float32), "frozen": np.ones(1), "count": np.arange(3)}, FROZEN)
        client.push_pull({"w": np.ones(2, np.float32)})
        seen = [float(client.pull()["w"][0])]
        for _ in range(2):
            found = client.minimise(square, 10)
            assert found.loss == pytest.approx(4.125) and client.pull()["frozen"] == 1
            seen.append(float(client.pull()["w"][0]))
        client.push_pull({"w": np.ones(2, np.float32)})
        return [*seen, float(client.pull()["w"][1]), client.clock]

    def square(values: dict[str, Array], rows: Array) -> tuple[float, dict[str, Array]]:
        assert values["w"].dtype == np.float32 and values["count"][2] == 2
        off = values["w"].astype(np.float64) - rows[:, None]
        return float((off**2).sum() / 4), {"w": off.sum(0) / 2}

    done = simulate(train, seed=2)
    assert done.results == [[pytest.approx(one, abs=1e-4) for one in (99.9, 4.5, 4.5, 4.4, 4)]] * 3


def test_a_loss_that_overflows_makes_the_step_shorter() -> None:
    def steep(values: dict[str, Array], rows: Array) -> tuple[float, dict[str, Array]]:
        w = values["w"]
        with np.errstate(over="ignore"):
            return len(rows) * float(np.exp(1000 * w[0]) - w[0]), {"w": len(rows) * (1000 * np.exp(1000 * w) - 1)}

    def train(client: ps.Client) -> Any:
        client.register({"w": np.full(1, -1.0)})
        return client.minimise(steep, 7, tolerance=1e-6), client.pull()["w"]

    for found, w in simulate(train, seed=2).results:
        assert w == pytest.approx(-np.log(1000) / 1000, rel=1e-6) and found.passes > found.steps + 1


def test_a_stopped_run_keeps_the_best_point() -> None:
    def stop(sim: Simulator) -> None:
        sim.at(1.5, lambda: sim.stop("enough", failed=False))

    done, call = run(4, options={"steps": 1000}, plan=stop)
    tried, taken = reference(call.loss, 12, 4)
    for found, pulled in done.results:
        assert found.why == "the run was stopped" and 0 < found.steps < 12
        assert found.loss == pytest.approx(taken[found.steps])
        assert min(np.abs(pulled - one).max() for one in tried) < 1e-9
        assert call.loss(pulled, np.arange(ROWS))[0] / ROWS == pytest.approx(found.loss)


def test_a_call_that_was_given_up_can_be_made_again() -> None:
    """What the worker had got then comes to it a second time."""

    def train(client: ps.Client) -> Any:
        portions = list[int]()

        def gradient(values: dict[str, Array], rows: Array) -> tuple[float, dict[str, Array]]:
            portions.append(int(rows[0]))
            if len(portions) == 20:
                raise InterruptedError
            total, grad = loss(flat(values), rows)
            return total, by_name(grad)

        loss = logistic(2)
        client.register(by_name(np.zeros(SIZE)))
        with pytest.raises(InterruptedError):
            client.minimise(gradient, ROWS, steps=3, portion=17, tolerance=0)
        found = client.minimise(gradient, ROWS, steps=3, portion=17, tolerance=0)
        return found.loss

    _, taken = reference(logistic(2), 3, 10)
    assert simulate(train, seed=3, workers=1).results == [pytest.approx(taken[-1])]


def test_a_worker_that_is_asked_to_leave_does_and_the_others_go_on() -> None:
    def leave(sim: Simulator) -> None:
        sim.at(1.0, lambda: setattr(clients[1]._worker, "leaves", True))  # what a SIGTERM does

    def train(client: ps.Client) -> Any:
        clients[client.rank] = client
        return call.train(client)

    clients, call = dict[int, ps.Client](), Call(logistic(5), {"steps": 6, "tolerance": 0.0, "portion": 17})
    done = simulate(train, seed=5, plan=leave)
    _, taken = reference(call.loss, 6, 10)
    assert [found.why for found, _ in done.results] == [
        "all 6 steps are made", "this worker was asked to leave", "all 6 steps are made",
    ]  # fmt: skip
    assert done.results[0][0].loss == pytest.approx(taken[-1])


@pytest.mark.parametrize("workers", [1, 3])
def test_without_a_controller_the_call_ends_and_says_so(workers: int) -> None:
    def hang(sim: Simulator) -> None:
        sim.at(1.0, lambda: setattr(sim.controller, "receive", lambda sender, message, now: message.release()))

    done, _ = run(4, plan=hang, fails=True, workers=workers, options={"steps": 100})
    assert {type(script.error) for script in done.scripts.values()} == {ps.DeadlineError}
    assert "minimize: " in str(done.scripts[0].error) and done.sim.now < 200


def test_without_any_worker_the_run_ends_and_says_so() -> None:
    def kill(sim: Simulator) -> None:
        for rank in range(3):
            sim.at(1.0 + rank / 100, lambda rank=rank: sim.kill_worker(rank))  # type: ignore[misc]

    done, _ = run(4, plan=kill, fails=True)
    stopped = done.sim.controller.core.stopped
    assert stopped is not None and stopped.failed and "and no other is left" in stopped.reason


def test_what_is_under_way_is_in_no_checkpoint_and_begins_anew(tmp_path: Path) -> None:
    def train(client: ps.Client, points_max: int = 1000) -> tuple[Any, bytes]:
        client.register(by_name(np.zeros(SIZE)))
        while client.clock < 3:
            client.push_pull(by_name(np.full(SIZE, 0.01)))
        points = set[bytes]()

        def gradient(values: dict[str, Array], rows: Array) -> tuple[float, dict[str, Array]]:
            client.spend(0.01)
            points.add(flat(values).tobytes())
            if len(points) > points_max:
                raise InterruptedError
            total, grad = loss(flat(values), rows)
            return total, by_name(grad)

        loss = logistic(1)
        found = client.minimise(gradient, ROWS, steps=6, portion=20)
        client.push_pull(by_name(np.zeros(SIZE)))
        return found, flat(client.pull()).tobytes()

    options: dict[str, Any] = {"workers": 2, "seed": 1, "checkpoint_every": "1clock"}
    with ps.LocalCluster(**options, checkpoint_dir=str(tmp_path / "one")) as cluster:
        expected = cluster.run(train)
    options["checkpoint_dir"] = str(tmp_path / "two")
    with ps.LocalCluster(**options) as cluster, pytest.raises(InterruptedError):
        cluster.run(lambda client: train(client, 4))
    with ps.LocalCluster(**options, resume="must") as cluster:
        assert cluster.run(train) == expected
