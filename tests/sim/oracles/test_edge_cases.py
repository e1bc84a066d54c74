"""Edge cases of synchronization schedules, restarts and shutdown."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial

import numpy as np
import pytest

from ps.client.client import Client
from ps.errors import PeerError, StoppedError
from ps.keyspace import Options
from ps.sim.link_faults import LinkFaults
from ps.sim.script_threads import Script
from ps.sim.simulator import Simulator
from ps.types import Array, PeerId
from tests.cases import sampled_product
from tests.sim.helpers import SimulationResult, restart, simulate

ONE = np.ones(3, np.float32)
LOCAL2 = "local:every=2,local_lr=1"
LOCAL3 = "local:every=3,local_lr=1"
DOWNPOUR2 = "downpour:push_every=2,pull_every=2"


def run_single_worker(body: Callable[[Client, int], None], clocks: int, model: str) -> dict[str, float]:
    """Run one worker that calls `body` and ticks at each clock, and return the final values. The learning rate is 1."""

    def train(client: Client) -> None:
        client.register({"a": 0 * ONE, "b": 0 * ONE}, {"b": Options(weight_decay=0.0)})  # two slices
        for clock in range(clocks):
            body(client, clock)
            client.tick()
        client.pull()

    run = simulate(train, seed=1, workers=1, consistency=model, optimizer="sgd:lr=1", faults=LinkFaults())
    return {name: float(value[0]) for name, value in run.final().items()}


@pytest.mark.parametrize("model", [LOCAL2, DOWNPOUR2])
def test_accumulated_parameter_is_sent_when_last_push_omits_it(model: str) -> None:
    def body(client: Client, clock: int) -> None:
        client.pull()
        client.push({"a": ONE, "b": ONE} if clock % 2 == 0 else {"a": ONE})

    assert run_single_worker(body, 4, model) == {"a": -4, "b": -2}, f"seed 1, {model}"


@pytest.mark.parametrize("model", [LOCAL2, DOWNPOUR2])
def test_exchange_happens_in_clock_without_push(model: str) -> None:
    def body(client: Client, clock: int) -> None:
        client.pull()
        if clock % 2 == 0:
            client.push({"a": ONE})

    assert run_single_worker(body, 4, model)["a"] == -2, f"seed 1, {model}"


def test_two_pushes_in_exchange_clock_form_one_delta() -> None:
    def body(client: Client, clock: int) -> None:
        client.pull()
        client.push({"a": ONE})
        client.push({"a": ONE})

    assert run_single_worker(body, 4, LOCAL2)["a"] == -8, "seed 1"


def test_local_steps_count_once_when_pulls_are_skipped() -> None:
    def body(client: Client, clock: int) -> None:
        if clock % 2 == 0:
            client.pull()
        client.push({"a": ONE})

    assert run_single_worker(body, 6, LOCAL3)["a"] == -6, "seed 1"


def test_second_pull_in_clock_preserves_local_step() -> None:
    def body(client: Client, clock: int) -> None:
        client.pull()
        client.push({"a": ONE})
        client.pull()

    assert run_single_worker(body, 4, LOCAL2)["a"] == -4, "seed 1"


def test_close_flushes_accumulated_gradients() -> None:
    def body(client: Client, clock: int) -> None:
        client.pull()
        client.push({"a": ONE})

    assert run_single_worker(body, 3, DOWNPOUR2)["a"] == -3, "seed 1"


@pytest.mark.filterwarnings("ignore:overflow encountered")
@pytest.mark.parametrize("model", ["easgd:alpha=0.5,every=1", "local:every=2,mix=0.5", "local:every=2,overlap=1"])
def test_overflowed_cache_is_reset_to_server_values(model: str) -> None:
    def train(client: Client) -> float:
        client.register({"a": ONE})
        for clock in range(4):
            client.pull()
            client.push({"a": np.full(3, -3e38 if clock == 1 else 0, np.float32)})
            client.tick()
        return float(client.pull()["a"].max())

    run = simulate(train, seed=1, workers=1, consistency=f"{model},local_lr=10", optimizer="sgd:lr=1")
    assert run.results == [1.0] and (run.final()["a"] == 1).all(), run.describe(f"{run.results}, {run.final()}")


@pytest.mark.filterwarnings("ignore:overflow encountered")
@pytest.mark.parametrize("model", ["local:every=2,local_lr=10", DOWNPOUR2])
def test_overflowed_accumulation_is_dropped_without_fencing(model: str) -> None:
    def body(client: Client, clock: int) -> None:
        client.pull()
        client.push({"a": np.full(3, 3e38, np.float32)})

    assert np.isfinite(run_single_worker(body, 4, model)["a"]), f"seed 1, {model}"


def make_train(clocks: int, after_tick: Callable[[Client, int], object]) -> Callable[[Client], int]:
    """Return a training function that calls `after_tick` at the end of every clock."""

    def train(client: Client) -> int:
        client.register({"a": 0 * ONE})
        for clock in range(client.clock, clocks):
            client.pull()
            client.spend(0.05)
            client.push({"a": ONE})
            client.tick()
            after_tick(client, clock)
        return client.clock

    return train


def test_barriers_open_after_a_restart() -> None:
    train = make_train(8, lambda client, clock: client.barrier())
    run = simulate(
        train, seed=1, on_worker_loss="wait", faults=LinkFaults(), timeout_s=20.0,
        plan=lambda sim: restart(sim, 1, train, at=0.3),
    )  # fmt: skip
    assert run.results == [8, 8, 8], run.describe(f"clocks {run.results}")


def test_quorum_barrier_does_not_starve_slow_worker() -> None:
    """The two fast workers wait at the barrier, while the slow one would need a second worker for each commit."""
    train = make_train(15, lambda client, clock: client.barrier() if clock % 5 == 4 else None)

    def slow(client: Client) -> int:
        return make_train(15, lambda client, clock: client.barrier() if clock % 5 == 4 else client.spend(0.3))(client)

    run = simulate({0: train, 1: train, 2: slow}, seed=1, consistency="quorum:n=2", faults=LinkFaults(), timeout_s=20.0)
    assert run.results == [15] * 3, run.describe(f"clocks {run.results}")


def test_late_joiner_learns_finished_epochs() -> None:
    ended: dict[int, bool] = {}

    def train(client: Client) -> None:
        client.register({"a": 0 * ONE})
        if client.rank < 3:
            client.epoch_done(0)
        client.spend(1.0)
        ended[client.rank] = client.epoch_ended(0)

    def join(sim: Simulator, script: Script) -> None:
        script.spend(0.5)
        sim.run_worker(3, train)

    run = simulate(train, seed=1, faults=LinkFaults(), plan=lambda sim: sim.spawn(PeerId("plan:0"), partial(join, sim)))
    assert ended == dict.fromkeys(range(4), True), run.describe(f"epoch 0 has ended for {ended}")


@pytest.mark.parametrize("seed", range(3))
def test_set_lr_defaults_to_callers_clock(seed: int) -> None:
    """The round waits for the caller's tick, so the change always arrives in time."""

    def train(client: Client) -> None:
        client.register({"a": 0 * ONE})
        for clock in range(6):
            client.pull()
            if (client.rank, clock) == (0, 3):
                client.set_lr(0.5)
            client.push({"a": ONE})
            client.tick()

    run = simulate(train, seed=seed, faults=LinkFaults())
    rates = [commit.lr for commit in run.commits(0)]
    assert rates == [0.1] * 3 + [0.5] * 3, run.describe(f"rates {rates}")


def test_another_worker_initializes_when_rank_zero_dies() -> None:
    """Rank 0 is killed at every stage of its startup."""
    train = make_train(3, lambda client, clock: None)
    for step in range(30):
        run = simulate(
            train, seed=step, servers=1, faults=LinkFaults(), timeout_s=5.0,
            plan=lambda sim, at=step * 5e-4: sim.at(at, lambda: sim.kill_worker(0)),  # type: ignore[misc]
        )  # fmt: skip
        assert run.results[1:] == [3, 3], run.describe(f"clocks {run.results}")


def test_fenced_worker_stops_job_even_if_error_is_caught() -> None:
    """Otherwise the other workers would wait for it until they time out."""

    def train(client: Client) -> None:
        client.register({"a": 0 * ONE})
        for clock in range(5):
            client.pull()
            if (client.rank, clock) == (1, 2):
                client._worker.pusher.push({"a": np.nan * ONE}, 1.0, True, 1.0)
                client.tick()
                with pytest.raises(PeerError):
                    client.pull()
                return
            client.push({"a": ONE})
            client.tick()

    run: SimulationResult = simulate(train, seed=1, faults=LinkFaults(), timeout_s=5.0, fails=True)
    errors: list[BaseException | None] = [run.scripts[rank].error for rank in (0, 2)]
    assert all(isinstance(error, StoppedError) for error in errors), run.describe(f"{errors}")
    values: Array = run.final()["a"]
    assert np.isfinite(values).all(), run.describe(f"{values}")


def test_restart_during_enrollment_gets_new_incarnation() -> None:
    def train(client: Client) -> None:
        client.register({"a": ONE})
        client.pull()

    def plan(sim: Simulator) -> None:
        restart(sim, 0, train, at=0.0005)

    simulate(train, seed=1, workers=1, on_worker_loss="wait", faults=LinkFaults(), plan=plan)


@pytest.mark.parametrize(
    ("seed", "model"), sampled_product(3, range(8), ["async", "ssp:staleness=1", "downpour:push_every=2"])
)
def test_restarted_worker_applies_each_clock_once(seed: int, model: str) -> None:
    """Includes a crash between an applied push and its tick. Each clock increments a separate element."""
    clocks = 6

    def train(client: Client) -> None:
        values = {"a": np.zeros((3, clocks), np.float32), "b": np.zeros((3, 2 * clocks), np.float32)}
        client.register(values, {"b": Options(weight_decay=0.0)})  # two slices
        for clock in range(client.clock, clocks):
            client.pull()
            grad_a = np.zeros((3, clocks), np.float32)
            grad_a[client.rank, clock] = 1
            grad_b = np.zeros((3, 2 * clocks), np.float32)
            grad_b[client.rank, 2 * clock] = 1
            client.push({"a": grad_a, "b": grad_b})
            client.push({"b": np.roll(grad_b, 1)})  # second push in the same clock
            client.tick()

    def plan(sim: Simulator) -> None:
        for number in range(3):
            restart(sim, 1, train, at=0.03 + sim.random.random() * 0.3 + 0.3 * number)

    run = simulate(train, seed=seed, optimizer="add", consistency=model, on_worker_loss="wait", plan=plan)
    for name, value in run.final().items():
        assert (value == 1).all(), run.describe(f"{name}: clocks counted {value.tolist()}")
