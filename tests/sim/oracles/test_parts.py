"""Replicas of several workers, each with a part of the model, against one process that has all of it."""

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
from ps.sim.links import LinkFaults
from ps.sim.loop import Simulator
from ps.types import Array
from tests.sim.helpers import ROUGH, restart, simulate

CLOCKS, ROWS, MICRO = 12, 6, 3
RATE = 0.05


def batch(clock: int, replica: int) -> tuple[Array, Array]:
    rng = np.random.default_rng((clock, replica))
    x = rng.standard_normal((ROWS, 4))
    return x, x[:, :2] * 2 - 1


def initial(part: int) -> dict[str, Array]:
    shape = ((4, 5), (5, 3), (3, 2))[part]
    return {f"layer{part}": np.random.default_rng(part).standard_normal(shape) / 2}


def train(client: Client, clocks: int = CLOCKS) -> dict[str, Array]:
    """Three layers without anything between them, so that all is plain to see; micro-batches go through in a row."""
    name, last = f"layer{client.part}", client.config.parts - 1
    own = client.register(initial(client.part))
    while client.clock < clocks:
        x, y = batch(client.clock, client.data_rank)
        inputs, grad = [], np.zeros_like(own[name])
        for rows in np.split(np.arange(ROWS), MICRO):
            inputs.append(client.receive("on") if client.part else x[rows])
            out = inputs[-1] @ own[name]
            if client.part < last:
                client.send("on", out, client.part + 1)
            else:
                grad += inputs[-1].T @ (error := (out - y[rows]) / ROWS)
                client.send("back", error @ own[name].T, client.part - 1)
        for x_in in inputs if client.part < last else []:
            error = client.receive("back")
            grad += x_in.T @ error
            if client.part:
                client.send("back", error @ own[name].T, client.part - 1)
        own = client.push_pull({name: grad})
    return own


def alone(replicas: int, clocks: int = CLOCKS) -> dict[str, Array]:
    """The whole model in one process, with the mean gradient of all replicas."""
    layers = [initial(part)[f"layer{part}"] for part in range(3)]
    for clock in range(clocks):
        total = [np.zeros_like(layer) for layer in layers]
        for replica in range(replicas):
            x, y = batch(clock, replica)
            h, g = x @ layers[0], x @ layers[0] @ layers[1]
            error = (g @ layers[2] - y) / ROWS
            total[2] += g.T @ error
            total[1] += h.T @ (error @ layers[2].T)
            total[0] += x.T @ (error @ layers[2].T @ layers[1].T)
        layers = [layer - RATE * one / replicas for layer, one in zip(layers, total, strict=True)]
    return {f"layer{part}": layer for part, layer in enumerate(layers)}


def assert_same(got: dict[str, Array], expected: dict[str, Array], what: str) -> None:
    assert got.keys() == expected.keys(), what
    for name, want in expected.items():
        np.testing.assert_allclose(got[name], want, rtol=1e-11, atol=1e-12, err_msg=f"{what}: {name}")


@pytest.mark.parametrize("faults", [LinkFaults(), ROUGH], ids=["calm", "rough"])
@pytest.mark.parametrize("replicas", [1, 2])
def test_a_cut_model_learns_as_the_whole_one(replicas: int, faults: LinkFaults) -> None:
    for seed in range(3):
        run = simulate(train, seed=seed, workers=3 * replicas, parts=3, optimizer=f"sgd:lr={RATE}", faults=faults)
        assert_same(run.final(), alone(replicas), run.say("values"))
        for rank, own in enumerate(run.results):
            assert list(own) == [f"layer{rank % 3}"]


@pytest.mark.parametrize("rank", [0, 1, 2, 4])
def test_a_part_that_dies_and_comes_back_changes_nothing(rank: int) -> None:
    """Whenever it dies: what it had been sent in its clock it is sent again, and what it sends again counts once."""
    for seed in range(8):
        options = {"parts": 3, "on_worker_loss": "wait", "optimizer": f"sgd:lr={RATE}"}
        at = 0.02 + 0.03 * seed
        run = simulate(train, seed=seed, workers=6, plan=partial(restart, rank=rank, train=train, at=at), **options)
        assert_same(run.final(), alone(2), run.say(f"values, with worker {rank} killed at {at:g} s"))


@pytest.mark.parametrize(
    ("consistency", "lr"), [("local:every=4,local_lr=0.05", 1), ("downpour:push_every=2,pull_every=2", RATE)]
)
def test_a_part_that_comes_back_between_two_exchanges_does_its_steps_again(consistency: str, lr: float) -> None:
    """It begins where the servers know it to be, and the others have kept its mail since then."""
    options = {"parts": 3, "on_worker_loss": "wait", "consistency": consistency, "optimizer": f"sgd:lr={lr}"}
    expected = simulate(train, seed=0, workers=3, **options).final()
    for seed in range(8):
        again = partial(restart, rank=seed % 3, train=train, at=0.02 + 0.03 * seed)
        run = simulate(train, seed=seed, workers=3, plan=again, **options)
        assert_same(run.final(), expected, run.say("values"))


@pytest.mark.parametrize("loss", ["wait", "drop"])
def test_a_part_that_computes_for_long_is_waited_for(loss: str) -> None:
    """It takes nothing in meanwhile: the others end their clock, and their training, once it has."""

    def slow(client: Client) -> int:
        own = client.register({f"p{client.part}": np.zeros(2)})
        for _ in range(2):
            if client.part == 0:
                client.send("on", np.ones(2), 1)
            else:
                client.spend(100.0)
                client.receive("on")
            client.push(own)
            client.tick()
        return client.clock

    run = simulate(slow, seed=1, workers=2, parts=2, consistency="async", on_worker_loss=loss, timeout_s=10.0)
    assert run.results == [2, 2]


def test_what_nobody_receives_takes_no_room(monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture) -> None:
    monkeypatch.setattr("ps.client.p2p.MAIL_BYTES_MAX", 100)

    def careless(client: Client) -> int:
        own = client.register({f"p{client.part}": np.zeros(2)})
        for _ in range(8):
            if client.part == 0:
                client.send("never received", np.ones(4), 1)
                client.send("on", np.ones(1), 1)
            else:
                client.receive("on")
            client.push_pull(own)
        return client.clock

    assert simulate(careless, seed=1, workers=2, parts=2, faults=LinkFaults()).results == [8, 8]
    assert "discarded an unread array in mailbox 'never received' (clock 0, index 0)" in caplog.text


@pytest.mark.parametrize("loss", ["wait", "drop"])
def test_what_was_sent_is_let_go_though_answers_are_lost(loss: str) -> None:
    def kept(client: Client) -> tuple[int, int]:
        train(client, 40)
        mail = client._worker.mail
        return sum(map(len, mail._sent.values())), sum(mail.waiting_bytes.values())

    for seed in range(3):
        run = simulate(kept, seed=seed, workers=3, parts=3, on_worker_loss=loss, faults=ROUGH)
        letters, nbytes = np.max(run.results, axis=0)
        assert letters <= 4 * MICRO and nbytes <= 4 * MICRO * 80, run.say(f"{letters} arrays, {nbytes} bytes kept")


def shares(client: Client) -> int:
    """All parts have the same batch in the same clock."""
    own = client.register({f"p{client.part}": np.zeros(2)})
    for (indices,) in shard((np.arange(24),), client, batch=4, epochs=3):
        client.spend(0.1)
        if client.part == 0:
            client.send("on", indices, 1)
            client.receive("back")
        else:
            np.testing.assert_array_equal(client.receive("on"), indices)
            client.send("back", indices, 0)
        client.push_pull(own)
    return client.clock


@pytest.mark.parametrize("rank", [0, 1])
@pytest.mark.parametrize("consistency", ["bsp", "local:every=4,local_lr=0.1"])
def test_a_part_that_does_clocks_again_has_the_batches_of_the_others(consistency: str, rank: int) -> None:
    """Also those of an epoch that all have been through, itself in its first life, too."""
    for at in np.arange(0.1, 2.0, 0.2):
        again = partial(restart, rank=rank, train=shares, at=at)
        options = {"consistency": consistency, "parts": 2, "on_worker_loss": "wait", "optimizer": "sgd:lr=1"}
        run = simulate(shares, seed=1, workers=4, plan=again, **options)
        assert min(run.results) == 9, run.say(f"clocks {run.results}, with worker {rank} killed at {at:g} s")


def one_way(client: Client, evaluates: bool) -> int:
    """The first part waits for nobody, and is through long before the last one."""
    own = client.register({f"p{client.part}": np.zeros(2)})
    while client.clock < 3:
        if client.part == 0:
            client.send("on", np.ones(2), 1)
        else:
            own[f"p{client.part}"] = client.receive("on")
            client.spend(1.0)
        client.push(own)
        client.tick()
    if evaluates and client.part == 0:  # behind the last clock, which nobody ends
        client.send("scores", np.ones(2), 1)
    elif evaluates:
        client.receive("scores")
    return client.clock


@pytest.mark.parametrize("evaluates", [False, True])
@pytest.mark.parametrize("at", [0.5, 1.5, 2.5, 3.1])
def test_a_part_that_is_through_stays_until_the_others_need_nothing_again(at: float, evaluates: bool) -> None:
    train = partial(one_way, evaluates=evaluates)
    for consistency in ("async", "bsp", "local:every=2,local_lr=0.1"):
        options = {"consistency": consistency, "parts": 2, "on_worker_loss": "wait"}
        again = partial(restart, rank=1, train=train, at=at)
        assert simulate(train, seed=1, workers=2, plan=again, **options).results == [3, 3]


def test_a_new_process_hears_of_parts_that_are_through() -> None:
    """Nothing comes from them: the run ends soon, and says why."""

    def uneven(client: Client) -> None:
        own = client.register({f"p{client.part}": np.zeros(2)})
        if client.part == 1:
            client.spend(2.0)
            client.receive("what nobody sends")
        client.push_pull(own)

    options = {"consistency": "async", "parts": 2, "on_worker_loss": "wait"}
    again = partial(restart, rank=1, train=uneven, at=1.0)
    run = simulate(uneven, seed=1, workers=2, plan=again, fails=True, **options)
    assert "worker 0: its training has ended at clock 1" in str(run.scripts[1].error), run.say(f"{run.sim.now} s")


def until_it_ends(client: Client) -> int:
    with suppress(StoppedError):
        train(client)
        return client.clock
    return client.clock if client.should_stop else -1


@pytest.mark.parametrize("rank", [3, 4])
def test_the_rest_of_a_replica_leaves_with_a_part_that_is_lost_for_good(rank: int) -> None:
    for seed in range(4):

        def plan(sim) -> None:
            sim.at(0.1, lambda: sim.kill_worker(rank))

        run = simulate(until_it_ends, seed=seed, workers=6, parts=3, plan=plan)
        clocks = run.results
        assert clocks[:3] == [CLOCKS] * 3 and clocks[rank] is None, run.say(f"clocks {clocks}")
        assert all(clock is None or clock < CLOCKS for clock in clocks[3:]), run.say(f"clocks {clocks}")


def test_a_part_that_is_asked_to_leave_ends_its_clock_first() -> None:
    """Else the others would wait for what its next process, which begins behind that clock, does not send."""

    def asked(client: Client) -> list[float]:
        client.register(initial(client.part))
        if client.part == 0:
            client.spend(1.0)
            client.send("on", np.ones(2), 1)
            return []
        client._worker.leaves = True  # as the handler of SIGTERM does
        return client.receive("on").tolist()

    assert simulate(asked, seed=1, workers=2, parts=2).results == [[], [1.0, 1.0]]


def test_who_waits_for_a_part_that_was_lost_before_it_had_values_is_told_so() -> None:
    for at in np.arange(0.0, 0.1, 0.01):  # of 0.05 s or so that it takes to register

        def plan(sim: Simulator, at: float = at) -> None:
            sim.at(at, lambda: sim.kill_worker(1))

        run = simulate(until_it_ends, seed=1, workers=3, parts=3, plan=plan, fails=True)
        error = str(run.scripts[0].error or "")
        assert run.sim.now < 5 and ("part 1 of the model: all workers" in error or not error), run.say(f"{at}: {error}")


def test_parts_that_register_in_unlike_numbers_of_calls_are_told_so() -> None:
    def uneven(client: Client) -> None:
        for call in range(1 + client.part):
            own = client.register({f"p{client.part}.{call}": np.zeros(2)})
        client.push_pull(own)

    run = simulate(uneven, seed=1, workers=2, parts=2, fails=True)
    assert "worker 1: register: registration 2 is waiting for worker 0" in str(run.scripts[1].error)


@pytest.mark.parametrize("to", [0, 2, -1, 1.0, "1", None])
def test_mail_to_what_is_no_other_part_is_refused(to: Any) -> None:
    def send(client: Client) -> None:
        if client.part == 0:
            with pytest.raises(ConfigError, match=r"send: to: expected another part of the replica \(1\), got"):
                client.send("on", np.ones(2), to)

    simulate(send, seed=1, workers=2, parts=2)


def test_a_job_that_is_stopped_in_its_first_clock_ends_in_order() -> None:
    """One part has left; the others wait for mail that would come from each other, behind it."""

    def stopped(client: Client) -> bool:
        client.register(initial(client.part))
        if client.part == 2:
            client.stop("enough")
            return True
        if client.part == 0:
            client.send("on", np.ones(2), 1)
        with suppress(StoppedError):
            client.receive("back" if client.part == 0 else "from the last one")
        return client.should_stop

    run = simulate(stopped, seed=1, workers=3, parts=3)
    assert run.results == [True] * 3 and run.sim.now < 3


def waits_for_ever(client: Client) -> None:
    client.register({f"p{client.part}": np.zeros(2)})
    client.receive("what nobody sends")


def test_parts_that_wait_for_each_other_are_told_so() -> None:
    run = simulate(waits_for_ever, seed=1, workers=2, parts=2, fails=True)
    errors: list[Callable[[], str]] = [str(script.error) for script in run.scripts.values()]
    assert all("all workers wait for each other" in text and "what nobody sends" in text for text in errors), errors


def sends_to_another_name(client: Client) -> None:
    client.register({f"p{client.part}": np.zeros(2)})
    if client.part == 0:
        client.send("hiden", np.ones(2), 1)
        client.receive("back")
    client.receive("hidden")


def test_a_mailbox_with_a_wrong_name_is_named_and_no_batches_are_blamed() -> None:
    run = simulate(sends_to_another_name, seed=1, workers=2, parts=2, fails=True)
    text = str(run.scripts[1].error)
    assert "mailbox 'hidden'" in text and "unread arrays in 'hiden'" in text, text
    assert "a mailbox of the same name" in text and "batches" not in text, text


def test_mail_in_a_run_without_parts_names_the_option() -> None:
    def send(client: Client) -> None:
        client.send("on", np.ones(2), 1)

    run = simulate(send, seed=1, workers=2, fails=True)
    assert "got parts=1; start it with --parts N" in str(run.scripts[0].error)
