"""Registered state of restarted workers: where it comes from, and what is reported when it is lost."""

from functools import partial

import numpy as np
import pytest

from ps.messages.state_transfer import STATE_CHUNK_BYTES
from ps.sim.link_faults import LinkFaults
from tests.sim.helpers import restart, simulate

CLOCKS, STEP_S = 20, 0.1


def train(client, *, replicated, size=1):
    client.register({"w": np.zeros(2, np.float32)})
    state = {"steps": 0, "payload": np.zeros(size, np.uint8)}
    client.register_state("counter", state.copy, state.update, replicated=replicated)
    while client.clock < CLOCKS:
        client.spend(STEP_S)
        state["steps"] += 1
        if client.clock == 2:
            state["payload"] = np.arange(size).astype(np.uint8)
        client.push_pull({"w": np.ones(2, np.float32)})
    return state


def run_with_restart(body, **options):
    plan = partial(restart, rank=0, train=body, at=12.5 * STEP_S, after=3 * STEP_S)
    return simulate(body, seed=1, workers=2, on_worker_loss="wait", plan=plan, **options)


@pytest.mark.parametrize("consistency", ["bsp", "ssp:staleness=2", "async", "local:every=4,local_lr=0.1"])
def test_replicated_state_comes_from_a_peer_as_of_the_workers_own_clock(consistency, caplog):
    run = run_with_restart(partial(train, replicated=True), consistency=consistency)
    assert [state["steps"] for state in run.results] == [CLOCKS, CLOCKS]
    assert "counter" not in caplog.text


def test_state_larger_than_a_chunk_arrives_whole():
    size = 2 * STATE_CHUNK_BYTES + 5
    restarted, _ = run_with_restart(partial(train, replicated=True, size=size)).results
    assert restarted["steps"] == CLOCKS
    assert np.array_equal(restarted["payload"], np.arange(size).astype(np.uint8))


def test_per_rank_state_comes_from_the_checkpoint_and_its_age_is_reported(tmp_path, caplog):
    run = run_with_restart(partial(train, replicated=False), checkpoint_dir=str(tmp_path), checkpoint_every="4clocks")
    assert CLOCKS - 4 <= run.results[0]["steps"] <= CLOCKS
    assert "Restored counter from checkpoint" in caplog.text


def test_lost_state_is_named(caplog):
    run = run_with_restart(partial(train, replicated=False))
    assert run.results[0]["steps"] < CLOCKS
    assert "No saved state exists for counter" in caplog.text


@pytest.mark.parametrize(("on_worker_loss", "expected"), [("drop", range(1, 15)), ("wait", range(99, 102))])
def test_short_simulated_steps_are_all_recorded_only_if_the_job_waits_for_restarts(on_worker_loss, expected):
    def count_captures(client):
        captures = []
        client.register({"w": np.zeros(2, np.float32)})
        client.register_state("counter", lambda: captures.append(client.clock), print, replicated=True)
        for _ in range(100):
            client.push_pull({"w": np.ones(2, np.float32)})
        return len(captures)

    run = simulate(count_captures, seed=1, workers=1, servers=1, faults=LinkFaults(), on_worker_loss=on_worker_loss)
    assert run.results[0] in expected
