"""The worker files and the server files of a checkpoint describe the same updates under every consistency model.

Each step of each worker adds 1 to an element of its own, so the parameters count every step.
"""

from __future__ import annotations

import os
from functools import partial

import numpy as np
import pytest

import ps
from ps.checkpoint.numbered_checkpoints import CheckpointSeries
from ps.checkpoint.store import CheckpointStore
from tests.sim.helpers import simulate

CLOCKS, SIZE, NAMES = 24, 1024, "abcd"
STREAMING = "local:every=8,local_lr=1,fragments=4"
MODELS = [
    "async",
    "ssp:staleness=1",
    "downpour:push_every=2,pull_every=3",
    "async_local:every=3,local_lr=1",
    "quorum:n=4",
    "quorum:n=3",
    STREAMING,
]
SEEDS = [0, *(pytest.param(seed, marks=pytest.mark.soak) for seed in range(1, 12))]


@pytest.fixture(autouse=True)
def no_fsync(monkeypatch):
    monkeypatch.setattr(os, "fsync", lambda handle: None)


def count(client, until=CLOCKS, barrier_every=0):
    random = np.random.default_rng([client.seed, client.rank, client.clock])
    names = [f"{name}{client.rank % client.config.parts}" for name in NAMES]
    client.register({name: np.zeros(SIZE, np.float32) for name in names})
    client.barrier()
    while client.clock < until:
        client.spend(random.exponential(0.05) * (2 if client.rank == 0 else 1))
        step = dict.fromkeys(names, np.eye(1, SIZE, client.rank * CLOCKS + client.clock, np.float32)[0])
        if client.rank % 2:
            client.push_pull(step)
        else:
            client.push(step)
            client.tick()
            client.pull()
        if barrier_every and client.clock % barrier_every == 0:
            client.barrier()


def run(train, folder, **options):
    """Return the final parameters, and what the workers returned."""
    defaults = {"servers": 2, "workers": 4, "seed": 0, "optimizer": "add", "slice_elements": SIZE}
    defaults |= {"checkpoint_dir": str(folder), "checkpoint_every": "1h"}
    with ps.LocalCluster(**defaults | options) as cluster:
        results = cluster.run(train)
        return cluster.pull(), results


def manifests(folder):
    series = CheckpointSeries(CheckpointStore(str(folder)))
    found = [series.open(number) for number in series.numbers()]
    assert found
    return found


def steps_before(manifest):
    """Return the mask of the steps that a checkpoint claims. A worker that it lacks had finished."""
    mask = np.zeros(SIZE, np.float32)
    for rank in range(manifest.config["workers"]):
        mask[rank * CLOCKS : rank * CLOCKS + manifest.clocks.get(rank, CLOCKS)] = 1
    return mask


def assert_cuts_are_exact(folder, final, **options):
    """Resume each checkpoint only to send what is unsent. The result has the claimed steps of the first run."""
    for manifest in manifests(folder):
        values, _ = run(partial(count, until=0), folder, resume=str(manifest.number), **options)
        for name, array in values.items():
            np.testing.assert_allclose(array, final[name] * steps_before(manifest), atol=1e-6, err_msg=name)


@pytest.mark.parametrize("seed", SEEDS)
@pytest.mark.parametrize("model", MODELS)
def test_checkpoint_has_exactly_the_steps_that_its_workers_finished(model, seed, tmp_path):
    options = {"consistency": model, "seed": seed, "servers": 1 + (seed + 1) % 3, "replicas": 1 + seed % 2}
    final, _ = run(partial(count, barrier_every=8 * (seed % 4 == 3)), tmp_path, checkpoint_every="7clocks", **options)
    if model != "quorum:n=3":  # which refuses late pushes
        assert all(np.abs(array).sum() == 4 * CLOCKS for array in final.values())
    assert_cuts_are_exact(tmp_path, final, **options | {"servers": 2, "workers": [3, 4, 1, 5][seed % 4]})


@pytest.mark.parametrize("model", ["ssp:staleness=1", *(pytest.param(m, marks=pytest.mark.soak) for m in MODELS[::3])])
def test_cut_is_exact_with_pipeline_stages(model, tmp_path):
    options = {"consistency": model, "pipeline_stages": 2}

    def train(client):  # the stages of a pipeline finish together
        count(client, barrier_every=CLOCKS)

    final, _ = run(train, tmp_path, checkpoint_every="7clocks", **options)
    assert_cuts_are_exact(tmp_path, final, **options, workers=2)


@pytest.mark.parametrize("model", [STREAMING, "quorum:n=4"])
@pytest.mark.usefixtures("killed_at_end")
def test_worker_that_finished_early_loses_and_repeats_nothing(model, tmp_path):
    def train(client):
        count(client, until=9 if client.rank == 3 else CLOCKS)

    final, _ = run(train, tmp_path, consistency=model, checkpoint_every="12clocks")
    assert 3 not in manifests(tmp_path)[-1].clocks
    values, _ = run(train, tmp_path, consistency=model, resume="1")
    for name, array in values.items():
        np.testing.assert_array_equal(array, final[name])


def test_cut_survives_lost_and_repeated_messages(tmp_path):
    for model in ("quorum:n=3", "ssp:staleness=0"):
        options = {"consistency": model, "slice_elements": SIZE, "optimizer": "add", "workers": 4}
        folder = tmp_path / model.partition(":")[0]
        result = simulate(count, seed=2, checkpoint_dir=str(folder), checkpoint_every="9clocks", **options)
        assert_cuts_are_exact(folder, result.final(), **options)


@pytest.mark.parametrize("workers", [3, 5])
def test_open_rounds_keep_their_mean_with_other_workers(workers, tmp_path):
    options = {"consistency": STREAMING, "optimizer": "sgd:lr=1"}
    final, _ = run(count, tmp_path, checkpoint_every="14clocks", **options)
    assert all(array.min() == -0.25 for array in final.values())
    assert_cuts_are_exact(tmp_path, final, **options, workers=workers)


@pytest.mark.parametrize("model", ["bsp", "async"])
def test_residuals_of_removed_workers_are_delivered(model, tmp_path):
    def train(client):
        client.register({"w": np.zeros(SIZE, np.float32)})
        for _ in range(12):
            client.spend(0.1)
            client.push_pull({"w": np.full(SIZE, client.rank + 1.0 if client.clock == 0 else 0.0, np.float32)})
        client.barrier()

    options = {"consistency": model, "push_compression": "topk:ratio=0.125,min_elements=0"}
    run(train, tmp_path, checkpoint_every="4clocks", **options)
    first = manifests(tmp_path)[0]
    assert max(first.clocks.values()) < 8, "some of the gradient is still in the residuals"
    values, _ = run(train, tmp_path, resume=str(first.number), workers=3, **options)
    np.testing.assert_allclose(values["w"], 1 + 2 + 3 + 4, rtol=1e-6)


def test_elastic_averaging_keeps_the_replicas(tmp_path):
    """An exchange conserves the sum of the servers' values and all replicas."""

    def train(client):
        count(client)
        return client.pull()

    options = {"consistency": "easgd:alpha=0.2,every=3,local_lr=1"}
    run(train, tmp_path, checkpoint_every="7clocks", **options)
    first = manifests(tmp_path)[0]
    assert len(first.clocks) == 4
    center, replicas = run(train, tmp_path, resume=str(first.number), **options)
    for name, array in center.items():
        np.testing.assert_allclose((array + sum(replica[name] for replica in replicas))[: 4 * CLOCKS], -1, atol=1e-5)


@pytest.mark.parametrize(
    ("model", "compression"),
    [
        ("every=8,fragments=4", "onebit:min_elements=0"),
        ("every=8,fragments=2,overlap=2", None),
        ("every=4,mix=0.25", None),
        pytest.param("every=4,overlap=3,mix=0", "int8", marks=pytest.mark.soak),
        pytest.param("every=8,fragments=2,overlap=1", "int8", marks=pytest.mark.soak),
    ],
)
def test_streaming_diloco_resumes_bitwise(model, compression, tmp_path):
    def train(client):
        values = client.register({name: np.ones(SIZE, np.float32) for name in "ab"})
        values |= client.register({name: np.ones(SIZE, np.float32) for name in "cd"})
        while client.clock < CLOCKS:
            client.spend(0.05)
            noise = np.random.default_rng([client.rank, client.clock]).normal(size=SIZE)
            values = client.push_pull({name: array + noise for name, array in values.items()}, 1 + client.clock % 3)
        return [array.tobytes() for array in values.values()]

    options = {"consistency": f"local:local_lr=0.1,{model}", "optimizer": "nesterov:lr=0.7", "workers": 2}
    options["compression"] = compression
    expected, expected_replicas = run(train, tmp_path, checkpoint_every="10clocks", **options)
    values, replicas = run(train, tmp_path, resume="1", **options)
    assert replicas == expected_replicas
    assert all(np.array_equal(values[name], expected[name]) for name in expected)


def test_slow_worker_is_named_and_delays_others_only_once(tmp_path):
    errors, stalls = set(), []

    def train(client):
        client.register({"w": np.zeros(3)})
        while client.now < 40:
            before = client.now
            client.spend(20 if (client.rank, client.clock) == (1, 2) else 0.5)
            client.push_pull({"w": np.ones(3)})
            if client.rank == 0:
                stalls.append(client.now - before)
                errors.add(cluster.status()["checkpoint_error"])

    options = {"consistency": "async", "checkpoint_dir": str(tmp_path), "checkpoint_every": "6s", "timeout_s": 3}
    with ps.LocalCluster(1, 2, seed=1, **options) as cluster:
        cluster.run(train)
    assert any("checkpoint 1: worker 1 did not reach its next exchange in time" in error for error in errors)
    assert [stall for stall in stalls if stall > 1.5] == [pytest.approx(3.5, abs=0.1)]
    assert manifests(tmp_path)[-1].clocks[1] > 3
