"""Settings may change when a job resumes: each change applies and is printed, or is refused with a remedy."""

from __future__ import annotations

import os
from functools import partial

import numpy as np
import pytest

import ps
from tests.cases import sampled_product
from tests.sim.helpers import restart, simulate
from tests.sim.oracles.test_consistent_cut import CLOCKS, SIZE, manifests, run

pytestmark = pytest.mark.usefixtures("killed_at_end")

LOCAL = "local:every=5,local_lr=1"
STREAMING = "local:every=8,local_lr=1,fragments=4"
LOCKSTEP = ["bsp", LOCAL, "local:every=9,local_lr=1,fragments=3"]
OTHERS = ["ssp:staleness=0", "async", "downpour:push_every=4", "async_local:every=7,local_lr=1", "quorum:n=3"]
CHANGES = [
    *((old, new) for old in ("bsp", "local:every=3,local_lr=1") for new in LOCKSTEP + OTHERS),
    *((STREAMING, new) for new in LOCKSTEP + OTHERS if "local" in new),
    *((old, new) for old in ("ssp:staleness=4", "async_local:every=3,local_lr=1", "quorum:n=3") for new in OTHERS),
]
QUICK = [("bsp", LOCKSTEP[2]), (STREAMING, LOCAL), ("local:every=3,local_lr=1", "bsp"), ("ssp:staleness=4", OTHERS[0])]


@pytest.fixture(autouse=True)
def no_fsync(monkeypatch):
    monkeypatch.setattr(os, "fsync", lambda handle: None)


def count(client, until=CLOCKS):
    """Add 1 to an element per step. A local step subtracts its gradient, and the servers add the difference."""
    client.register({name: np.zeros(SIZE, np.float32) for name in "abcd"})
    client.barrier()
    while client.clock < until:
        client.spend(0.1 if client.rank == 0 else 0.05)
        client.push_pull(dict.fromkeys("abcd", np.eye(1, SIZE, client.rank * CLOCKS + client.clock, np.float32)[0]))


@pytest.mark.parametrize(
    ("old", "new"), [pytest.param(*pair, marks=() if pair in QUICK else pytest.mark.soak) for pair in CHANGES]
)
def test_each_step_counts_once_across_a_change_of_consistency(old, new, tmp_path, capsys):
    run(count, tmp_path, workers=3, consistency=old, checkpoint_every="10clocks")
    options = {"workers": 3, "servers": 3, "consistency": new, "replicas": 2}
    first, _ = run(count, tmp_path, resume="1", checkpoint_every="4clocks", **options)
    assert old == new or f"Changed on resume: consistency: {old} -> {new}" in capsys.readouterr().err
    assert manifests(tmp_path)[-1].config["consistency"] == new
    second, _ = run(count, tmp_path, **options)
    for array in [*first.values(), *second.values()]:
        np.testing.assert_array_equal(array, np.arange(SIZE) < 3 * CLOCKS)


def test_worker_restarted_in_the_first_round_repeats_nothing_from_before_the_change(tmp_path):
    run(partial(count, until=13), tmp_path, workers=3, checkpoint_every="12clocks")
    options = {"checkpoint_dir": str(tmp_path), "resume": "1", "on_worker_loss": "wait", "slice_elements": SIZE}
    result = simulate(count, seed=1, consistency="local:every=10,local_lr=1", optimizer="add", **options,
                      plan=lambda sim: restart(sim, 0, count, at=0.6, after=0.1))  # fmt: skip
    assert result.sim.controller.core.members[0].incarnation == 2
    np.testing.assert_array_equal(result.final()["a"], np.arange(SIZE) < 3 * CLOCKS)


def descend(client, until, optimizer="", frozen=""):
    """Push a gradient of 1 for every parameter that is not frozen."""
    values = {name: np.zeros(2) for name in "ab"}
    client.register(values, dict.fromkeys(frozen, ps.Options(frozen=True)), optimizer=optimizer)
    while client.clock < until:
        client.spend(0.1)
        client.push_pull({name: np.ones(2) for bundle in client.bundles for name in bundle})


def momentum_path(*phases):
    """Return the distance that heavy-ball momentum covers on a gradient of 1, given (steps, lr) phases."""
    velocity = distance = 0.0
    for lr in (lr for steps, lr in phases for _ in range(steps)):
        velocity = 0.5 * velocity + 1
        distance += lr * velocity
    return distance


def test_script_changes_hyperparameters_and_keeps_state_through_resume_and_failover(tmp_path, capsys):
    options = {"optimizer": None, "workers": 2, "checkpoint_every": "4clocks"}
    run(partial(descend, until=5, optimizer="momentum:lr=1,decay=0.5"), tmp_path, **options)
    train = partial(descend, optimizer="momentum:lr=0.25,decay=0.5")
    with ps.LocalCluster(
        1, seed=1, replicas=2, slice_elements=SIZE, checkpoint_dir=str(tmp_path), **options
    ) as cluster:
        cluster.start(partial(train, until=21))
        while min(worker["clock"] for worker in cluster.status()["workers"]) < 7:
            pass
        cluster.kill("server:0")
        cluster.results()
    assert "optimizer: momentum:lr=1,decay=0.5 -> momentum:lr=0.25,decay=0.5" in capsys.readouterr().err
    values, _ = run(partial(train, until=24), tmp_path, **options)
    assert "script's" not in capsys.readouterr().err
    np.testing.assert_allclose(values["a"], -momentum_path((4, 1), (20, 0.25)))


@pytest.mark.parametrize("in_script", [False, True])
def test_changed_rate_scales_an_earlier_set_lr(in_script, tmp_path):
    def train(client, until, spec):
        client.register({"a": np.zeros(2)}, optimizer=spec if in_script else "")
        if client.clock == 0:
            client.set_lr(0.5)
        while client.clock < until:
            client.spend(0.1)
            client.push_pull({"a": np.ones(2)})

    for until, spec in [(5, "sgd:lr=1"), (9, "sgd:lr=0.25"), (12, "sgd:lr=0.25")]:
        options = {"optimizer": None if in_script else spec, "workers": 1, "checkpoint_every": "4clocks"}
        values, _ = run(partial(train, until=until, spec=spec), tmp_path, **options)
    np.testing.assert_allclose(values["a"], -(4 * 0.5 + 8 * 0.125))


def test_tables_follow_the_changed_rate(tmp_path):
    def train(client, until, lr):
        client.register({"t": ps.Table(2, init="zeros")}, optimizer=f"sgd:lr={lr}")
        while client.clock < until:
            client.spend(0.1)
            client.push_pull({"t": ps.Rows(np.array([7]), np.ones((1, 2), np.float32))})
        return client.pull([], rows={"t": [7]})["t"]

    options = {"optimizer": None, "workers": 1, "checkpoint_every": "4clocks"}
    run(partial(train, until=5, lr=1), tmp_path, **options)
    _, [rows] = run(partial(train, until=8, lr=0.25), tmp_path, **options)
    assert rows.tolist() == [[-5, -5]]


def test_outer_optimizer_starts_fresh_after_warm_up_and_back(tmp_path, capsys):
    def warm_up(client):
        client.register({name: np.zeros(2) for name in "ab"}, optimizer="adam:lr=1")
        client.set_lr(0.5)
        client.step_by(["a"], "sgd:lr=1", 2.0)
        while client.clock < 7:
            client.spend(0.1)
            client.push_pull({"a": np.ones(2)})

    options = {"workers": 2, "checkpoint_every": "6clocks", "replicas": 2}
    run(warm_up, tmp_path, optimizer=None, **options)
    diloco = {"consistency": "local:every=4,local_lr=1", "optimizer": "momentum:lr=1,decay=0.5"}
    values, _ = run(partial(descend, until=12), tmp_path, **diloco, **options)
    assert "fresh optimizer state" in capsys.readouterr().err
    after_diloco = -6 - 2 - (0.5 * 2 + 4)  # the first round has only clocks 6 and 7
    np.testing.assert_allclose(values["a"], after_diloco)
    train = partial(descend, until=15, optimizer="momentum:lr=2,decay=0.5")
    values, _ = run(train, tmp_path, optimizer=None, **options)
    np.testing.assert_allclose(values["a"], after_diloco - momentum_path((3, 2)))


@pytest.mark.parametrize(
    ("model", "frozen"), sampled_product(2, ["bsp", "async", "async_local:every=1,local_lr=1"], ["ab", "ba"])
)
def test_parameters_change_between_frozen_and_trained(model, frozen, tmp_path, capsys):
    first, second = frozen
    options = {
        "workers": 1,
        "consistency": model,
        "optimizer": "momentum:lr=1,decay=0.5",
        "checkpoint_every": "4clocks",
    }
    run(partial(descend, until=7, frozen=first), tmp_path, **options)
    switch = manifests(tmp_path)[-1].clock
    run(partial(descend, until=14, frozen=second), tmp_path, **options)
    errors = capsys.readouterr().err
    assert f"'{first}': frozen -> trained" in errors and f"'{second}': trained -> frozen" in errors
    assert manifests(tmp_path)[-1].clock > switch
    values, _ = run(partial(descend, until=16, frozen=second), tmp_path, **options)
    np.testing.assert_allclose(values[first], -momentum_path((16 - switch, 1)))
    np.testing.assert_allclose(values[second], -momentum_path((switch, 1)))


@pytest.mark.parametrize(
    ("old", "new", "message"),
    [(STREAMING, "bsp", "Resume with fragments=1 first"), ("async", "bsp", "use a model without a common clock")],
)
def test_change_that_would_lose_steps_is_refused(old, new, message, tmp_path):
    run(count, tmp_path, workers=2, consistency=old, checkpoint_every="6clocks")
    with pytest.raises(ps.ConfigError, match=message):
        run(count, tmp_path, workers=2, consistency=new)


def test_script_cannot_change_the_kind_of_optimizer(tmp_path):
    options = {"optimizer": None, "workers": 1, "checkpoint_every": "4clocks"}
    run(partial(descend, until=5, optimizer="adam:lr=1"), tmp_path, **options)
    with pytest.raises(
        ps.ConfigError, match=r"register: optimizer: expected adam as in checkpoint 1, got sgd.*--export"
    ):
        run(partial(descend, until=8, optimizer="sgd:lr=1"), tmp_path, **options)
