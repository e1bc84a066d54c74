"""Every ending writes a final checkpoint, from which the job continues without losing or repeating an example."""

from __future__ import annotations

import os
from functools import partial

import numpy as np
import pytest

import ps
from ps.checkpoint.numbered_checkpoints import CheckpointSeries
from ps.checkpoint.store import CheckpointStore
from ps.config import RunConfig
from ps.controller.core.checkpoint import CheckpointCoordinator
from ps.controller.core.shutdown import FINALIZE_POLL_S
from ps.controller.resume import afresh_if_finished, resolve_resume
from ps.controller.status import job_status
from ps.sim.simulator import Simulator

EXAMPLES, NAMES = 96, "ab"
STREAMING = "local:every=4,local_lr=1,fragments=2"
MODELS = ["bsp", "async", "ssp:staleness=1", "quorum:n=3", "local:every=4,local_lr=1", STREAMING]
SEEDS = [0, *(pytest.param(seed, marks=pytest.mark.soak) for seed in range(1, 8))]


@pytest.fixture(autouse=True)
def no_fsync(monkeypatch):
    monkeypatch.setattr(os, "fsync", lambda handle: None)


def launch(train, folder, disturb=None, at=0.0, **options):
    """Run a job to its end and return the simulator. `disturb(sim)` is called at virtual time `at`."""
    defaults = {"servers": 2, "workers": 3, "seed": 0, "optimizer": "add", "slice_elements": 1024}
    config, _ = resolve_resume(RunConfig.check(defaults | {"checkpoint_dir": str(folder)} | options))
    sim = Simulator(config, seed=config.seed, failover=config.replicas > 1)
    for rank in range(config.workers):
        sim.run_worker(rank, train)
    if disturb is not None:
        sim.at(at, lambda: disturb(sim))
    sim.run(lambda: sim.is_finished and job_status(sim.controller.core)["final_checkpoint"] not in (None, "pending"))
    for script in sim.scripts.values():
        script.kill()
    return sim


def finish(train, folder, **options):
    """Run the job to its end and return its parameters."""
    defaults = {"servers": 2, "workers": 3, "seed": 0, "optimizer": "add", "slice_elements": 1024}
    with ps.LocalCluster(**defaults | {"checkpoint_dir": str(folder)} | options) as cluster:
        cluster.run(train)
        return cluster.pull()


def manifests(folder):
    series = CheckpointSeries(CheckpointStore(str(folder)))
    return [series.open(number) for number in series.numbers()]


def count(client, loader=ps.data.shard, epochs=2, fails_at=None):
    """Add 1 to the element of each example."""
    random = np.random.default_rng([client.seed, client.rank, client.clock])
    client.register({name: np.zeros(1024, np.float32) for name in NAMES})
    for (indices,) in loader((np.arange(EXAMPLES),), client, batch=2, epochs=epochs):
        client.pull()
        client.spend(random.exponential(0.05))
        if (client.rank, client.clock) == fails_at:
            raise RuntimeError("a bug")
        client.push(dict.fromkeys(NAMES, np.bincount(indices, minlength=1024).astype(np.float32)))
        client.tick()


def noisy(client, until=32, step_s=0.05, fails_at=None, is_stateful=True):
    """Train with gradients that depend on the parameters and, if `is_stateful`, on a registered generator."""
    random = np.random.default_rng(client.rank)
    values = client.register({name: np.ones(1024, np.float32) for name in NAMES})
    if is_stateful:
        client.register_state(
            "random", lambda: random.bit_generator.state, partial(setattr, random.bit_generator, "state")
        )
    while client.clock < until and not client.should_stop:
        noise = random.normal(size=1024) if is_stateful else client.rank + client.clock
        client.spend(step_s * (1 + client.rank / 4))
        if (client.rank, client.clock) == fails_at:
            raise RuntimeError("a bug")
        values = client.push_pull({name: (noise - array) / 8 for name, array in values.items()})
    if client.clock < until:
        random.random()  # code after an interrupted loop must not affect the checkpoint


def stop(sim):
    sim.stop("stopped", failed=False)


def signal_workers(sim):
    for client in CLIENTS[-sim.config.workers :]:
        client._worker.checkpointer.leave_unless_job_stops()


def signal_workers_and_servers(sim):
    signal_workers(sim)
    sim.at(
        sim.now + 0.5, lambda: sim.perform_controller_actions(sim.controller.core.server_leaving(0, "SIGTERM", sim.now))
    )


def kill_workers(sim):
    for rank in range(sim.config.workers):
        sim.kill_worker(rank)


CLIENTS = []


def tracked(train):
    def main(client):
        CLIENTS.append(client)
        try:
            train(client)
        finally:
            CLIENTS.remove(client)

    return main


def assert_same(values, expected):
    for name in NAMES:
        np.testing.assert_array_equal(values[name], expected[name])


@pytest.mark.parametrize("seed", SEEDS)
@pytest.mark.parametrize("model", MODELS)
@pytest.mark.parametrize("ending", [stop, signal_workers, signal_workers_and_servers, kill_workers, None])
def test_every_ending_keeps_each_example_once(ending, model, seed, tmp_path):
    """Without another ending, the script raises."""
    loader = ps.data.leased if (seed + MODELS.index(model)) % 2 else ps.data.shard
    options = {"consistency": model, "seed": seed, "replicas": 1 + seed // 2 % 2}
    train = partial(count, loader=loader)
    sim = launch(tracked(partial(train, fails_at=None if ending else (1, 13))), tmp_path, ending, 1.0, **options)
    [manifest] = manifests(tmp_path)
    assert 0 < manifest.clock < 32 and job_status(sim.controller.core)["final_checkpoint"] == "written"
    assert not list(tmp_path.glob("exit-*")) or "ending" not in manifest.job
    values = finish(train, tmp_path, **options | {"workers": [3, 2][seed // 4 % 2]})
    may_repeat = ending in (kill_workers, None) and (model == STREAMING or not manifest.clock)
    for name in NAMES:
        counts = np.abs(values[name][:EXAMPLES])
        assert counts.min() == 2 and (may_repeat or counts.max() == 2), counts


@pytest.mark.parametrize("step_s", [0.002, 12.0])
@pytest.mark.parametrize("ending", [stop, signal_workers_and_servers])
@pytest.mark.parametrize(
    "options", [{"compression": "onebit:min_elements=0"}, {"consistency": STREAMING}], ids=["bsp", "local"]
)
def test_stopped_job_resumes_bitwise_from_its_last_step(options, ending, step_s, tmp_path):
    options, clocks = options | {"optimizer": "momentum:lr=0.1,decay=0.5", "resend_s": 30, "servers": 1}, []
    train = partial(noisy, step_s=step_s)

    def recorded(client):
        try:
            train(client)
        finally:
            clocks.append(client.clock)

    launch(tracked(recorded), tmp_path / "a", ending, 0.02 + 10 * step_s, **options)
    [manifest] = manifests(tmp_path / "a")
    assert clocks == [manifest.clock] * 3 and manifest.clock < 32
    assert_same(finish(train, tmp_path / "a", **options), finish(train, tmp_path / "b", **options))


@pytest.mark.parametrize("model", ["bsp", "async", STREAMING])
def test_finished_job_is_unchanged_by_a_rerun_and_continues_with_more_epochs(model, tmp_path, capsys):
    expected = finish(count, tmp_path, consistency=model)
    assert_same(finish(count, tmp_path, consistency=model), expected)
    assert "This job has finished." in capsys.readouterr().err and len(manifests(tmp_path)) == 1
    assert set(np.abs(finish(partial(count, epochs=3), tmp_path, consistency=model)["a"][:EXAMPLES])) == {3}


def test_new_fit_resumes_only_an_unfinished_job(tmp_path):
    options = {"checkpoint_dir": str(tmp_path)}
    launch(count, tmp_path, stop, 1.0)
    assert afresh_if_finished(options) == options
    finish(count, tmp_path)
    assert afresh_if_finished(options)["resume"] == "never"
    assert afresh_if_finished(options | {"resume": "must"})["resume"] == "must"


@pytest.mark.parametrize(
    ("is_stateful", "notice"), [(False, "(clock 13)."), (True, "Skipping checkpoint 2 (clock 13)")]
)
def test_script_error_keeps_resume_bitwise(is_stateful, notice, tmp_path, capsys):
    train, options = partial(noisy, is_stateful=is_stateful), {"checkpoint_every": "10clocks"}
    launch(partial(train, fails_at=(2, 13)), tmp_path / "a", **options)
    assert [manifest.clock for manifest in manifests(tmp_path / "a")] == [10, 13]
    assert_same(finish(train, tmp_path / "a", **options), finish(train, tmp_path / "b", **options))
    assert notice in capsys.readouterr().err


def test_killed_workers_get_their_newest_saved_state(tmp_path, capsys):
    restored = []

    def train(client):
        client.register_state("clock", lambda: client.clock, restored.append)
        noisy(client, is_stateful=False)

    launch(train, tmp_path, kill_workers, 1.2, checkpoint_every="10clocks", on_worker_loss="wait")
    assert 10 < manifests(tmp_path)[-1].clock < 20
    values = finish(train, tmp_path, on_worker_loss="wait")
    assert set(restored) == {10} and "The state of worker 2 is from clock 10" in capsys.readouterr().err
    assert_same(values, finish(train, tmp_path / "undisturbed"))


@pytest.mark.parametrize(("model", "policy", "repeats"), [("bsp", "drop", 0), ("async", "drop", 0), ("bsp", "wait", 1)])
def test_step_that_reached_only_one_server_is_completed(model, policy, repeats, tmp_path):
    def train(client, fails=False):
        client.register({name: np.zeros(1024, np.float32) for name in NAMES})
        while client.clock < 8:
            client.pull()
            if fails and client.clock == 5:
                send = client._worker.outbox._send
                client._worker.outbox._send = lambda to, message, send=send: (
                    None if to == "server:1" else send(to, message)
                )
            client.push(dict.fromkeys(NAMES, np.ones(1024, np.float32)))
            client.tick()
            if fails and client.clock == 6:
                raise RuntimeError("a bug")

    options = {"consistency": model, "workers": 1, "on_worker_loss": policy}
    launch(partial(train, fails=True), tmp_path, **options)
    assert manifests(tmp_path)[-1].clock == 5
    assert {array[0] for array in finish(train, tmp_path, **options).values()} == {8, 8 + repeats}


@pytest.mark.parametrize("gradient", [np.nan, 3e38], ids=["skipped steps", "overflow"])
def test_diverged_job_gets_no_final_checkpoint(gradient, tmp_path):
    def train(client):
        client.register({"w": np.zeros(4, np.float32)})
        for clock in range(19):
            client.spend(0.1)
            client.push_pull({"w": np.full(4, gradient if clock > 11 else 1, np.float32)})

    with np.errstate(over="ignore"):
        launch(train, tmp_path, workers=1, checkpoint_every="10clocks", checkpoint_keep=1, max_skipped_steps=3)
    assert [manifest.clock for manifest in manifests(tmp_path)] == [10]


def test_hung_worker_does_not_prevent_the_final_checkpoint(tmp_path):
    def train(client):
        noisy(client, until=5 if client.rank else 32, is_stateful=False)
        client.spend(1000)

    sim = launch(train, tmp_path, stop, 1.0, consistency="async")
    [manifest] = manifests(tmp_path)
    assert manifest.clocks[1] == 5 and manifest.clocks[0] > 5 and not sim.controller.core.stopped.failed


def test_failed_job_waits_only_briefly_for_a_hung_worker(tmp_path):
    written = []

    def train(client):
        noisy(client, until=32 if client.rank else 3, fails_at=(1, 5), is_stateful=False)
        client.spend(1000)

    launch(train, tmp_path, consistency="async", disturb=lambda sim: written.extend(manifests(tmp_path)), at=15)
    assert [manifest.clocks[0] for manifest in written] == [3]


def test_checkpoint_is_repeated_when_a_server_that_missed_it_returns(tmp_path):
    def disconnect_servers(sim):
        send = sim.controller._send
        sim.controller._send = lambda to, message: None if to.startswith("server") else send(to, message)

        def reconnect():
            sim.controller._send = send
            sim.perform_controller_actions(sim.controller.core.peer_returned(sim.now))

        sim.at(sim.now + 0.6, reconnect)

    launch(noisy, tmp_path, disconnect_servers, 0.5, checkpoint_every="10clocks", checkpoint_keep=9)
    assert [manifest.clock for manifest in manifests(tmp_path)] == [10, 20, 30, 32]


def test_shutdown_polls_after_the_finalizer_thread_has_ended(tmp_path, monkeypatch):
    results, on_finalized = [], CheckpointCoordinator.on_finalized
    monkeypatch.setattr(CheckpointCoordinator, "on_finalized", lambda *args: results.append(args))
    options = {"servers": 1, "workers": 1, "seed": 0, "optimizer": "add", "checkpoint_dir": str(tmp_path)}
    sim = Simulator(resolve_resume(RunConfig.check(options))[0], seed=0)
    sim.run_worker(0, count)
    sim.run(lambda: bool(results))
    on_finalized(*results[0])  # between two events, as a thread would
    assert sim.controller.core.next_timer() <= sim.now + FINALIZE_POLL_S
    sim.close()


def test_job_is_not_finished_when_its_last_and_slowest_worker_leaves(tmp_path):
    def train(client):
        client.register({name: np.zeros(1024, np.float32) for name in NAMES})
        for (indices,) in ps.data.shard((np.arange(EXAMPLES),), client, batch=2, epochs=1):
            client.pull()
            client.spend(1.0 if client.rank == 1 else 0.01)
            client.push(dict.fromkeys(NAMES, np.bincount(indices, minlength=1024).astype(np.float32)))
            client.tick()
            client._worker.is_leaving = is_preempted and (client.rank, client.clock) == (1, 5)

    is_preempted = True
    assert launch(train, tmp_path, consistency="async").controller.core.stopped.failed
    is_preempted = False
    assert set(np.abs(finish(train, tmp_path, consistency="async")["a"][:EXAMPLES])) == {1}
