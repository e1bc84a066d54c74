"""Pipeline parallelism, compared with a single process that holds the entire model."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress
from functools import partial
from typing import Any

import numpy as np
import pytest

from ps.client.client import Client
from ps.data import shard
from ps.errors import ConfigError, StoppedError
from ps.sim.link_faults import LinkFaults
from ps.sim.simulator import Simulator
from ps.types import Array
from tests.sim.helpers import HEAVY_FAULTS, restart, simulate

CLOCKS, ROWS, MICRO = 12, 6, 3
LR = 0.05


def batch(clock: int, pipeline: int) -> tuple[Array, Array]:
    rng = np.random.default_rng((clock, pipeline))
    x = rng.standard_normal((ROWS, 4))
    return x, x[:, :2] * 2 - 1


def initial(stage: int) -> dict[str, Array]:
    shape = ((4, 5), (5, 3), (3, 2))[stage]
    return {f"layer{stage}": np.random.default_rng(stage).standard_normal(shape) / 2}


def train(client: Client, clocks: int = CLOCKS) -> dict[str, Array]:
    """Train one stage of a three-layer linear model, processing micro-batches in order."""
    name, last = f"layer{client.part}", client.config.parts - 1
    params = client.register(initial(client.part))
    while client.clock < clocks:
        x, y = batch(client.clock, client.data_rank)
        inputs, grad = [], np.zeros_like(params[name])
        for rows in np.split(np.arange(ROWS), MICRO):
            inputs.append(client.receive("forward") if client.part else x[rows])
            out = inputs[-1] @ params[name]
            if client.part < last:
                client.send("forward", out, client.part + 1)
            else:
                grad += inputs[-1].T @ (error := (out - y[rows]) / ROWS)
                client.send("backward", error @ params[name].T, client.part - 1)
        for x_in in inputs if client.part < last else []:
            error = client.receive("backward")
            grad += x_in.T @ error
            if client.part:
                client.send("backward", error @ params[name].T, client.part - 1)
        params = client.push_pull({name: grad})
    return params


def reference(pipelines: int, clocks: int = CLOCKS) -> dict[str, Array]:
    """Train the entire model in one process on the mean gradient of all pipelines."""
    layers = [initial(stage)[f"layer{stage}"] for stage in range(3)]
    for clock in range(clocks):
        total = [np.zeros_like(layer) for layer in layers]
        for pipeline in range(pipelines):
            x, y = batch(clock, pipeline)
            h, g = x @ layers[0], x @ layers[0] @ layers[1]
            error = (g @ layers[2] - y) / ROWS
            total[2] += g.T @ error
            total[1] += h.T @ (error @ layers[2].T)
            total[0] += x.T @ (error @ layers[2].T @ layers[1].T)
        layers = [layer - LR * grad / pipelines for layer, grad in zip(layers, total, strict=True)]
    return {f"layer{stage}": layer for stage, layer in enumerate(layers)}


def assert_same(got: dict[str, Array], expected: dict[str, Array], label: str) -> None:
    assert got.keys() == expected.keys(), label
    for name, want in expected.items():
        np.testing.assert_allclose(got[name], want, rtol=1e-11, atol=1e-12, err_msg=f"{label}: {name}")


@pytest.mark.parametrize("faults", [LinkFaults(), HEAVY_FAULTS], ids=["calm", "rough"])
@pytest.mark.parametrize("pipelines", [1, 2])
def test_pipeline_matches_single_process(pipelines: int, faults: LinkFaults) -> None:
    for seed in range(3):
        run = simulate(train, seed=seed, workers=3 * pipelines, parts=3, optimizer=f"sgd:lr={LR}", faults=faults)
        assert_same(run.final(), reference(pipelines), run.describe("values"))
        for rank, params in enumerate(run.results):
            assert list(params) == [f"layer{rank % 3}"]


@pytest.mark.parametrize("rank", [0, 1, 2, 4])
def test_stage_restart_does_not_change_result(rank: int) -> None:
    """Peers resend the messages of the interrupted clock, and discard the stage's duplicates."""
    for seed in range(8):
        options = {"parts": 3, "on_worker_loss": "wait", "optimizer": f"sgd:lr={LR}"}
        at = 0.02 + 0.03 * seed
        run = simulate(train, seed=seed, workers=6, plan=partial(restart, rank=rank, train=train, at=at), **options)
        assert_same(run.final(), reference(2), run.describe(f"values, with worker {rank} killed at {at:g} s"))


@pytest.mark.parametrize(
    ("consistency", "lr"), [("local:every=4,local_lr=0.05", 1), ("downpour:push_every=2,pull_every=2", LR)]
)
def test_stage_restarted_between_exchanges_repeats_local_steps(consistency: str, lr: float) -> None:
    """The stage resumes at its last exchange, and its peers have retained all messages since then."""
    options = {"parts": 3, "on_worker_loss": "wait", "consistency": consistency, "optimizer": f"sgd:lr={lr}"}
    expected = simulate(train, seed=0, workers=3, **options).final()
    for seed in range(8):
        plan = partial(restart, rank=seed % 3, train=train, at=0.02 + 0.03 * seed)
        run = simulate(train, seed=seed, workers=3, plan=plan, **options)
        assert_same(run.final(), expected, run.describe("values"))


@pytest.mark.parametrize("loss", ["wait", "drop"])
def test_slow_stage_does_not_time_out(loss: str) -> None:
    """The stage acknowledges nothing while it computes, so its peer must wait to tick and to close."""

    def slow(client: Client) -> int:
        params = client.register({f"p{client.part}": np.zeros(2)})
        for _ in range(2):
            if client.part == 0:
                client.send("forward", np.ones(2), 1)
            else:
                client.spend(100.0)
                client.receive("forward")
            client.push(params)
            client.tick()
        return client.clock

    run = simulate(slow, seed=1, workers=2, parts=2, consistency="async", on_worker_loss=loss, timeout_s=10.0)
    assert run.results == [2, 2]


def test_unread_arrays_are_discarded_with_warning(
    monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr("ps.client.pipeline_p2p.UNCONSUMED_BYTES_MAX", 100)

    def leave_unread(client: Client) -> int:
        params = client.register({f"p{client.part}": np.zeros(2)})
        for _ in range(8):
            if client.part == 0:
                client.send("never received", np.ones(4), 1)
                client.send("forward", np.ones(1), 1)
            else:
                client.receive("forward")
            client.push_pull(params)
        return client.clock

    assert simulate(leave_unread, seed=1, workers=2, parts=2, faults=LinkFaults()).results == [8, 8]
    assert "discarded an unread array in mailbox 'never received' (clock 0, index 0)" in caplog.text


@pytest.mark.parametrize("loss", ["wait", "drop"])
def test_sent_arrays_are_released_despite_lost_acks(loss: str) -> None:
    def count_retained(client: Client) -> tuple[int, int]:
        train(client, 40)
        p2p = client._worker.p2p
        return sum(map(len, p2p._sent.values())), sum(p2p.unconsumed_bytes.values())

    for seed in range(3):
        run = simulate(count_retained, seed=seed, workers=3, parts=3, on_worker_loss=loss, faults=HEAVY_FAULTS)
        messages, nbytes = np.max(run.results, axis=0)
        assert messages <= 4 * MICRO and nbytes <= 4 * MICRO * 80, run.describe(
            f"{messages} arrays, {nbytes} bytes kept"
        )


def train_on_shards(client: Client) -> int:
    """Train on sharded data, and assert that all stages get the same batch in each clock."""
    params = client.register({f"p{client.part}": np.zeros(2)})
    for (indices,) in shard((np.arange(24),), client, batch=4, epochs=3):
        client.spend(0.1)
        if client.part == 0:
            client.send("forward", indices, 1)
            client.receive("backward")
        else:
            np.testing.assert_array_equal(client.receive("forward"), indices)
            client.send("backward", indices, 0)
        client.push_pull(params)
    return client.clock


@pytest.mark.parametrize("rank", [0, 1])
@pytest.mark.parametrize("consistency", ["bsp", "local:every=4,local_lr=0.1"])
def test_restarted_stage_gets_same_batches_as_peers(consistency: str, rank: int) -> None:
    """This includes batches of an epoch that every worker had finished before the restart."""
    for at in np.arange(0.1, 2.0, 0.2):
        plan = partial(restart, rank=rank, train=train_on_shards, at=at)
        options = {"consistency": consistency, "parts": 2, "on_worker_loss": "wait", "optimizer": "sgd:lr=1"}
        run = simulate(train_on_shards, seed=1, workers=4, plan=plan, **options)
        assert min(run.results) == 9, run.describe(f"clocks {run.results}, with worker {rank} killed at {at:g} s")


def forward_only(client: Client, evaluates: bool) -> int:
    """Run a forward-only pipeline, whose first stage never blocks and finishes long before the last."""
    params = client.register({f"p{client.part}": np.zeros(2)})
    while client.clock < 3:
        if client.part == 0:
            client.send("forward", np.ones(2), 1)
        else:
            params[f"p{client.part}"] = client.receive("forward")
            client.spend(1.0)
        client.push(params)
        client.tick()
    if evaluates and client.part == 0:  # sent after the last tick, in a clock that never ends
        client.send("scores", np.ones(2), 1)
    elif evaluates:
        client.receive("scores")
    return client.clock


@pytest.mark.parametrize("evaluates", [False, True])
@pytest.mark.parametrize("at", [0.5, 1.5, 2.5, 3.1])
def test_finished_stage_lingers_for_peer_restart(at: float, evaluates: bool) -> None:
    train = partial(forward_only, evaluates=evaluates)
    for consistency in ("async", "bsp", "local:every=2,local_lr=0.1"):
        options = {"consistency": consistency, "parts": 2, "on_worker_loss": "wait"}
        plan = partial(restart, rank=1, train=train, at=at)
        assert simulate(train, seed=1, workers=2, plan=plan, **options).results == [3, 3]


def test_restarted_stage_learns_of_finished_peers() -> None:
    """A receive from a finished stage fails promptly with the reason."""

    def uneven(client: Client) -> None:
        params = client.register({f"p{client.part}": np.zeros(2)})
        if client.part == 1:
            client.spend(2.0)
            client.receive("never sent")
        client.push_pull(params)

    options = {"consistency": "async", "parts": 2, "on_worker_loss": "wait"}
    plan = partial(restart, rank=1, train=uneven, at=1.0)
    run = simulate(uneven, seed=1, workers=2, plan=plan, fails=True, **options)
    assert "worker 0: it finished training at clock 1" in str(run.scripts[1].error), run.describe(f"{run.sim.now} s")


def train_until_stopped(client: Client) -> int:
    with suppress(StoppedError):
        train(client)
        return client.clock
    return client.clock if client.should_stop else -1


@pytest.mark.parametrize("rank", [3, 4])
def test_permanent_stage_loss_ends_its_pipeline_only(rank: int) -> None:
    for seed in range(4):

        def plan(sim) -> None:
            sim.at(0.1, lambda: sim.kill_worker(rank))

        run = simulate(train_until_stopped, seed=seed, workers=6, parts=3, plan=plan)
        clocks = run.results
        assert clocks[:3] == [CLOCKS] * 3 and clocks[rank] is None, run.describe(f"clocks {clocks}")
        assert all(clock is None or clock < CLOCKS for clock in clocks[3:]), run.describe(f"clocks {clocks}")


def test_leaving_stage_finishes_its_clock() -> None:
    """Otherwise peers would wait for messages that the next incarnation, which starts after that clock, never sends."""

    def leave_mid_clock(client: Client) -> list[float]:
        client.register(initial(client.part))
        if client.part == 0:
            client.spend(1.0)
            client.send("forward", np.ones(2), 1)
            return []
        client._worker.is_leaving = True  # as the SIGTERM handler does
        return client.receive("forward").tolist()

    assert simulate(leave_mid_clock, seed=1, workers=2, parts=2).results == [[], [1.0, 1.0]]


def test_stage_loss_during_registration_is_reported() -> None:
    for at in np.arange(0.0, 0.1, 0.01):  # registration takes about 0.05 s

        def plan(sim: Simulator, at: float = at) -> None:
            sim.at(at, lambda: sim.kill_worker(1))

        run = simulate(train_until_stopped, seed=1, workers=3, parts=3, plan=plan, fails=True)
        error = str(run.scripts[0].error or "")
        assert run.sim.now < 5 and ("all workers of pipeline stage 1" in error or not error), run.describe(
            f"{at}: {error}"
        )


def test_mismatched_registration_counts_are_reported() -> None:
    def uneven(client: Client) -> None:
        for call in range(1 + client.part):
            params = client.register({f"p{client.part}.{call}": np.zeros(2)})
        client.push_pull(params)

    run = simulate(uneven, seed=1, workers=2, parts=2, fails=True)
    assert "worker 1: register: registration 2 is waiting for worker 0" in str(run.scripts[1].error)


@pytest.mark.parametrize("to", [0, 2, -1, 1.0, "1", None])
def test_send_rejects_invalid_stage(to: Any) -> None:
    def send(client: Client) -> None:
        if client.part == 0:
            with pytest.raises(ConfigError, match=r"send: to: expected another stage of the pipeline \(1\), got"):
                client.send("forward", np.ones(2), to)

    simulate(send, seed=1, workers=2, parts=2)


def test_stop_in_first_clock_shuts_down_gracefully() -> None:
    """One stage has exited, while the others wait for arrays that depend on it."""

    def stopped(client: Client) -> bool:
        client.register(initial(client.part))
        if client.part == 2:
            client.stop("enough")
            return True
        if client.part == 0:
            client.send("forward", np.ones(2), 1)
        with suppress(StoppedError):
            client.receive("backward" if client.part == 0 else "from the last one")
        return client.should_stop

    run = simulate(stopped, seed=1, workers=3, parts=3)
    assert run.results == [True] * 3 and run.sim.now < 3


def wait_forever(client: Client) -> None:
    client.register({f"p{client.part}": np.zeros(2)})
    client.receive("never sent")


def test_deadlocked_stages_are_reported() -> None:
    run = simulate(wait_forever, seed=1, workers=2, parts=2, fails=True)
    errors: list[Callable[[], str]] = [str(script.error) for script in run.scripts.values()]
    assert all("Deadlock: all workers are blocked" in text and "never sent" in text for text in errors), errors


def send_to_misspelled_mailbox(client: Client) -> None:
    client.register({f"p{client.part}": np.zeros(2)})
    if client.part == 0:
        client.send("hiden", np.ones(2), 1)
        client.receive("backward")
    client.receive("hidden")


def test_misspelled_mailbox_gets_p2p_remedy() -> None:
    run = simulate(send_to_misspelled_mailbox, seed=1, workers=2, parts=2, fails=True)
    text = str(run.scripts[1].error)
    assert "mailbox 'hidden'" in text and "unread arrays in 'hiden'" in text, text
    assert "to the same mailbox" in text and "batches" not in text, text


def test_send_without_pipeline_names_required_option() -> None:
    def send(client: Client) -> None:
        client.send("forward", np.ones(2), 1)

    run = simulate(send, seed=1, workers=2, fails=True)
    assert "only one pipeline stage. Start it with --pipeline-stages N" in str(run.scripts[0].error)
