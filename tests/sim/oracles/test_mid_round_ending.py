"""A job that ends within a long round of local steps writes its checkpoint promptly, and skips or repeats no step."""

from __future__ import annotations

from functools import partial

import numpy as np
import pytest

import ps
from ps.controller.core.shutdown import ROUND_WAIT_S, STOP_WAIT_S
from tests.sim.oracles import test_final_checkpoint
from tests.sim.oracles.test_final_checkpoint import (
    CLIENTS,
    NAMES,
    assert_same,
    kill_workers,
    manifests,
    no_fsync,  # noqa: F401
    noisy,
    signal_workers,
    signal_workers_and_servers,
    stop,
    tracked,
)

LOCAL = "local:every=16,local_lr=1"
LONG_ROUNDS = [
    LOCAL,
    f"{LOCAL},fragments=2",
    "downpour:push_every=16,pull_every=16,local_lr=0",
]
PACES = {"equal": (2.0, 2.0, 2.0), "unequal": (8.0, 9.0, 10.0), "straggler": (1.0, 12.0, 3.0)}  # seconds per step


def sample(fast, others):
    """Return parameters of which only `fast` run outside `make soak`."""
    return [*fast, *(pytest.param(value, marks=pytest.mark.soak) for value in others if value not in fast)]


# Retransmission timers would dominate the cost of simulating such long steps.
launch = partial(test_final_checkpoint.launch, resend_s=30)
finish = partial(test_final_checkpoint.finish, resend_s=30)


def one_hot_steps(client, until, pace=PACES["unequal"]):
    """Add 1 to the element of each (clock, rank). The clock alone drives the loop."""
    client.register({name: np.zeros(1024, np.float32) for name in NAMES})
    client.barrier()
    while client.clock < until and not client.should_stop:
        client.pull()
        client.spend(pace[client.rank])
        client.push(dict.fromkeys(NAMES, np.eye(1, 1024, 3 * client.clock + client.rank, np.float32)[0]))
        client.tick()


def assert_each_step_once(values, until):
    for name in NAMES:
        np.testing.assert_array_equal(np.abs(values[name]), np.arange(1024) < 3 * until)


def stop_from_script(sim):
    CLIENTS[-1].stop("enough")


@pytest.mark.parametrize("pace", sample(["straggler"], PACES))
@pytest.mark.parametrize("ending", [stop, signal_workers, signal_workers_and_servers, stop_from_script, None])
@pytest.mark.parametrize("model", LONG_ROUNDS)
def test_job_that_ends_in_mid_round_skips_no_clock(model, ending, pace, tmp_path):
    """Without another ending, the script finishes and is then asked for more."""
    options, train = {"consistency": model}, partial(one_hot_steps, pace=PACES[pace])
    launch(tracked(partial(train, until=40 if ending else 20)), tmp_path, ending, 18 * max(PACES[pace]), **options)
    [manifest] = manifests(tmp_path)
    assert 16 < manifest.clock <= 40
    for until in (38, 38, 44):
        values = finish(partial(train, until=until), tmp_path, **options)
    assert_each_step_once(values, 44)


@pytest.mark.parametrize("pace", PACES)
@pytest.mark.parametrize("model", [*LONG_ROUNDS[:2], f"{LOCAL},overlap=2"])
def test_preempted_job_does_not_wait_for_the_end_of_its_round(model, pace, tmp_path):
    signal_at, step_s = 16.5 * max(PACES[pace]), max(PACES[pace])
    train = tracked(partial(one_hot_steps, until=64, pace=PACES[pace]))
    sim = launch(train, tmp_path, signal_workers_and_servers, signal_at, consistency=model)
    assert manifests(tmp_path)[-1].clock > 16 and sim.now - signal_at < ROUND_WAIT_S + STOP_WAIT_S + 2 * step_s


@pytest.mark.parametrize("compression", ["none", "onebit:min_elements=0"])
@pytest.mark.parametrize("model", LONG_ROUNDS[:2])
def test_cut_in_mid_round_resumes_bitwise(model, compression, tmp_path):
    options = {"consistency": model, "optimizer": "momentum:lr=0.7,decay=0.5", "compression": compression}
    train = partial(noisy, step_s=1.5, until=48)
    launch(train, tmp_path / "a", stop, 37.0, **options)
    [manifest] = manifests(tmp_path / "a")
    assert manifest.has_unsent_steps
    assert_same(finish(train, tmp_path / "a", **options), finish(train, tmp_path / "b", **options))


@pytest.mark.parametrize("pace", ["equal", "straggler"])
@pytest.mark.parametrize(
    "options",
    [{"consistency": "local:every=5,local_lr=1"}, {"on_worker_loss": "wait"}, {"replicas": 2, "servers": 1}],
    ids=["interval", "retained versions", "replicas"],
)
def test_settings_may_change_after_an_ending_in_mid_round(options, pace, tmp_path):
    train = partial(one_hot_steps, until=40, pace=PACES[pace])
    launch(train, tmp_path, stop, 18 * max(PACES[pace]), consistency=LOCAL)
    assert_each_step_once(finish(train, tmp_path, **{"consistency": LOCAL} | options), 40)


def test_bsp_continues_workers_that_are_apart_but_refuses_unsent_steps(tmp_path):
    for pace in ("straggler", "equal"):
        train = partial(one_hot_steps, until=40, pace=PACES[pace])
        launch(train, tmp_path / pace, stop, 18 * max(PACES[pace]), consistency=LOCAL)
    assert_each_step_once(finish(train, tmp_path / "straggler", consistency="bsp"), 40)
    with pytest.raises(ps.ConfigError, match="stopped in mid-round"):
        finish(train, tmp_path / "equal", consistency="bsp")


@pytest.mark.parametrize("pace", ["equal", "straggler"])
@pytest.mark.parametrize("model", LONG_ROUNDS[:2])
def test_workers_killed_before_their_first_exchange_leave_the_checkpoint_in_place(model, pace, tmp_path):
    train = partial(one_hot_steps, until=48, pace=PACES[pace])
    launch(train, tmp_path, stop, 16.5 * max(PACES[pace]), consistency=model)
    launch(train, tmp_path, kill_workers, 2.5, consistency=model)
    assert_each_step_once(finish(train, tmp_path, consistency=model), 48)


def test_worker_restarted_in_the_resumed_round_delivers_the_saved_steps(tmp_path):
    train, options = partial(one_hot_steps, until=48, pace=PACES["equal"]), {"consistency": LOCAL}
    launch(train, tmp_path, stop, 36.0, **options)

    def restart(sim):
        sim.kill_worker(1)
        sim.run_worker(1, train)

    launch(train, tmp_path, restart, 5.0, on_worker_loss="wait", **options)
    assert_each_step_once(finish(train, tmp_path, **options), 48)


def epochs_with_barriers(client, log, pace):
    """Count each example, and log which batch is trained at which clock."""
    client.register({name: np.zeros(1024, np.float32) for name in NAMES})
    for (indices,) in ps.data.shard((np.arange(120),), client, batch=2, epochs=3):
        client.pull()
        client.spend(pace[client.rank % 3])
        log[client.rank, client.clock] = indices.tolist()
        client.push(dict.fromkeys(NAMES, np.bincount(indices, minlength=1024).astype(np.float32)))
        client.tick()
        if client.clock % 20 == 0:
            client.barrier()


@pytest.mark.parametrize("workers", sample([2, 3], [4]))
@pytest.mark.parametrize("pace", sample(["equal", "straggler"], PACES))
@pytest.mark.parametrize("ending", [stop, signal_workers])
@pytest.mark.parametrize("model", sample([LOCAL], LONG_ROUNDS[:2]))
def test_each_example_is_trained_once_after_an_ending_in_mid_round(model, ending, pace, workers, tmp_path):
    log, undisturbed = {}, {}
    train = partial(epochs_with_barriers, pace=PACES[pace])
    launch(tracked(partial(train, log=log)), tmp_path / "a", ending, 22.5 * max(PACES[pace]), consistency=model)
    values = finish(partial(train, log=log), tmp_path / "a", consistency=model, workers=workers)
    for name in NAMES:
        np.testing.assert_allclose(np.abs(values[name]), 3 * (np.arange(1024) < 120), atol=1e-5)
    if ending is stop and workers == 3:
        finish(partial(train, log=undisturbed), tmp_path / "b", consistency=model)
        assert log == undisturbed


@pytest.mark.parametrize("model", [LOCAL, "ssp:staleness=4"])
def test_slow_worker_does_not_wait_at_a_barrier_that_a_fast_one_had_passed(model, tmp_path):
    train = partial(epochs_with_barriers, log={}, pace=PACES["straggler"])
    launch(train, tmp_path, stop, 16.5 * 12, consistency=model)
    assert min(manifests(tmp_path)[-1].clocks.values()) < 20 <= max(manifests(tmp_path)[-1].clocks.values())
    assert set(np.abs(finish(train, tmp_path, consistency=model)["a"][:120])) == {3}


@pytest.mark.parametrize(
    ("workers", "lost", "stops"), [(3, 1, 1), (3, 1, 2), (2, 0, 1), (2, 0, 2), (2, 1, 1), (4, 1, 1)]
)
def test_others_repeat_the_saved_steps_of_a_worker_that_is_dropped_in_the_resumed_round(workers, lost, stops, tmp_path):
    """With 2 workers, rank 0 also holds the steps of the removed rank."""
    train = partial(epochs_with_barriers, log={}, pace=PACES["equal"])
    launch(train, tmp_path, stop, 36.0, consistency=LOCAL)
    if stops == 2:
        launch(train, tmp_path, stop, 2.5, consistency=LOCAL, workers=workers)
    assert len(manifests(tmp_path)) == stops and all(manifest.has_unsent_steps for manifest in manifests(tmp_path))
    launch(train, tmp_path, lambda sim: sim.kill_worker(lost), 1.0, consistency=LOCAL, workers=workers)
    assert set(np.abs(finish(train, tmp_path, consistency=LOCAL)["a"][:120])) == {3}


def test_pipeline_that_is_dropped_in_the_resumed_round_loses_no_example(tmp_path):
    def train(client):
        name = NAMES[client.part]
        client.register({name: np.zeros(1024, np.float32)})
        for (indices,) in ps.data.shard((np.arange(120),), client, batch=2, epochs=2):
            client.pull([name])
            client.spend(2.0)
            client.push({name: np.bincount(indices, minlength=1024).astype(np.float32)})
            client.tick()

    options = {"consistency": LOCAL, "workers": 4, "parts": 2}
    launch(train, tmp_path, stop, 36.0, **options)
    assert manifests(tmp_path)[-1].has_unsent_steps
    launch(train, tmp_path, lambda sim: sim.kill_worker(3), 1.0, **options)
    assert set(np.abs(finish(train, tmp_path, **options)[NAMES[1]][:120])) == {2}
