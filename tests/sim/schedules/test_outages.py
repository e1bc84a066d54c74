"""Random outages of workers, with checkpoints and a crash of the whole job, checked by counting every update."""

from __future__ import annotations

import os
import tempfile
from itertools import islice
from random import Random

import numpy as np
import pytest

import ps
from ps.config import RunConfig
from ps.controller.resume import resolve_resume
from ps.controller.status import job_status
from ps.errors import PeerError
from ps.sim.simulator import JOB, Simulator
from ps.types import PeerId
from ps.worker.core.clocks_and_versions import WorkerProgress
from ps.worker.ops import rejoin
from ps.worker.ops.dataset_cursor import DatasetStream

WORKERS, STEPS, EXAMPLES, NAMES, SIZE = 3, 40, 240, "ab", 1024
MODELS = [
    "bsp",
    "async",
    "ssp:staleness=2",
    "quorum:n=3",
    "downpour:push_every=2,local_lr=0",
    "local:every=3,local_lr=1",
]
LOADERS = [ps.data.shard, ps.data.leased, None]
SEEDS = [*range(18), *(pytest.param(seed, marks=pytest.mark.soak) for seed in range(18, 900))]


@pytest.fixture(autouse=True)
def no_fsync(monkeypatch):
    monkeypatch.setattr(os, "fsync", lambda handle: None)


def count(client, loader):
    """Add 1 to the element of each example. Without a loader, each worker counts its own steps."""
    random = np.random.default_rng([client.seed, client.rank])
    client.register({name: np.zeros(SIZE, np.float32) for name in NAMES})
    own = (([WORKERS * step + client.rank],) for step in range(STEPS))
    for (indices,) in own if loader is None else loader((np.arange(EXAMPLES),), client, batch=2, epochs=1):
        client.pull()
        client.spend(0.05 + random.exponential(0.05))
        client.push(dict.fromkeys(NAMES, np.bincount(indices, minlength=SIZE).astype(np.float32)))
        client.tick()


def launch(options, loader):
    config, _ = resolve_resume(RunConfig.check(options))
    sim = Simulator(config, seed=config.seed, failover=config.replicas > 1)
    for rank in range(WORKERS):
        sim.run_worker(rank, lambda client: count(client, loader))
    return sim


def read(driver):
    with ps.Reader(driver, JOB, 60.0) as reader:
        return reader.pull()


def end(sim):
    for script in sim.scripts.values():
        script.kill()
    sim.close()


def run_schedule(seed):
    """Return how often each example was counted by each server, and how many the job reports as repeated."""
    rng, model, loader = Random(seed), MODELS[seed % 6], LOADERS[seed // 6 % 3]
    loader = loader or (ps.data.shard if model.startswith("local") else None)  # a late round is discarded
    with tempfile.TemporaryDirectory() as folder:
        options = {"workers": WORKERS, "servers": 2, "seed": seed, "consistency": model, "optimizer": "add"}
        options |= {"slice_elements": SIZE, "checkpoint_dir": folder, "checkpoint_every": "5clocks", "resend_s": 0.2}
        sim = launch(options | {"replicas": rng.choice((1, 2))}, loader)
        for rank in rng.sample(range(WORKERS), 2):  # the outages may overlap, and some end before the drop
            outage = rank, rng.uniform(0.05, 0.7), rng.uniform(0.0, 0.3)
            sim.at(rng.uniform(1.0, 1.8), lambda outage=outage, sim=sim: sim.isolate_worker(*outage))
        crash_at = rng.uniform(1.0, 3.5) if loader and rng.random() < 0.4 else 1e3
        sim.run(lambda: sim.is_finished or sim.now > crash_at)
        errors = [script.error for script in sim.scripts.values() if script.error]
        if not sim.is_finished:
            end(sim)
            sim = launch(options, loader)
            sim.run(lambda: sim.is_finished or sim.now > 1e3)
        errors += [script.error for script in sim.scripts.values() if script.error]
        is_finished, reader = sim.is_finished, sim.spawn(PeerId("reader:1"), read)
        sim.run(lambda: reader.is_over)
        repeated = sum(data["repeated"] for data in job_status(sim.controller.core)["data"])
        end(sim)
    assert is_finished and not errors, errors
    return np.abs([reader.result[name][: EXAMPLES if loader else WORKERS * STEPS] for name in NAMES]), repeated


def check(seed):
    counts, repeated = run_schedule(seed)
    assert counts.min() == 1 and (counts - 1).sum(axis=1).max() <= repeated, (counts, repeated)


@pytest.mark.parametrize("seed", SEEDS)
def test_every_update_counts_once_or_is_reported(seed):
    check(seed)


PLANTED_BUGS = {
    "applied pushes are sent again": (WorkerProgress, "was_received", lambda *_: False),
    "unapplied pushes are forgotten": (WorkerProgress, "was_received", lambda *_: True),
    "the batch in training is kept": (rejoin, "STEP_CLOCKS_MAX", 0),
    "the old batches are kept": (DatasetStream, "reset", lambda _: None),
}


@pytest.mark.soak
@pytest.mark.parametrize("bug", PLANTED_BUGS)
def test_planted_bug_is_caught(bug, monkeypatch):
    monkeypatch.setattr(*PLANTED_BUGS[bug])
    seeds = [seed for seed in range(900) if ("pushes" in bug) == (LOADERS[seed // 6 % 3] is None)]
    with pytest.raises(AssertionError):
        list(map(check, seeds))


def test_loop_that_holds_several_batches_refuses_to_continue():
    def accumulate(client):
        client.register({"a": np.zeros(4, np.float32)})
        for index, _ in enumerate(ps.data.shard((np.arange(EXAMPLES),), client, batch=2, epochs=1)):
            client.spend(0.05)
            if index % 2:
                client.push_pull({"a": np.ones(4, np.float32)})

    sim = Simulator(RunConfig.check({"workers": 2, "seed": 0}), seed=0)
    first, second = (sim.run_worker(rank, accumulate) for rank in range(2))
    sim.at(1.0, lambda: sim.isolate_worker(1, 0.5, 0.1))
    sim.run(lambda: sim.is_finished)
    assert first.error is None and isinstance(second.error, PeerError) and "its data loop" in str(second.error)
    assert job_status(sim.controller.core)["data"][0]["remaining"] == 0
    end(sim)


def run_with_outage(train, at, **options):
    """Run two workers, of which the second is dropped for a while. Return the scripts and the final values."""
    config = {"workers": 2, "seed": 0, "optimizer": "add", "consistency": "async"} | options
    sim = Simulator(RunConfig.check(config), seed=0)
    scripts = [sim.run_worker(rank, train) for rank in range(2)]
    sim.run(lambda: at(sim))
    sim.isolate_worker(1, 0.5, 0.1)
    sim.run(lambda: sim.is_finished)
    reader = sim.spawn(PeerId("reader:1"), read)
    sim.run(lambda: reader.is_over)
    end(sim)
    return scripts, reader.result["a"]


@pytest.mark.parametrize("batches", [3, EXAMPLES], ids=["abandoned", "finished"])
def test_earlier_loop_over_a_dataset_costs_an_own_loop_no_update(batches):
    def train(client):
        client.register({"a": np.zeros(1, np.float32)})
        list(islice(ps.data.shard((np.arange(EXAMPLES),), client, batch=2, epochs=1), batches))
        for _ in range(STEPS):
            client.spend(0.1)
            client.push_pull({"a": np.ones(1, np.float32)})

    assert run_with_outage(train, lambda sim: sim.now > 1.05)[1] == [2 * STEPS]


def test_worker_that_is_dropped_while_it_closes_has_finished():
    finished = []

    def train(client):
        client.register({"a": np.zeros(1, np.float32)})
        for _ in range(5 if client.rank else STEPS):
            client.spend(0.1)
            client.push_pull({"a": np.ones(1, np.float32)})
        finished.append(client.rank)
        client.spend(0.01)

    scripts, values = run_with_outage(train, lambda _: finished, consistency="bsp")
    assert [script.error for script in scripts] == [None, None] and values == [STEPS + 5]


def test_batch_that_outlasts_the_discarding_is_refused():
    def train(client):
        client.register({"a": np.zeros(1, np.float32)})
        for _ in ps.data.shard((np.arange(4),), client, batch=1, epochs=1):
            for _ in range(100):
                client.spend(0.1)
                client.push_pull({"a": np.ones(1, np.float32)})

    [first, second], _ = run_with_outage(train, lambda sim: sim.now > 1.05)
    assert first.error is None and "keeps training on a batch" in str(second.error)
