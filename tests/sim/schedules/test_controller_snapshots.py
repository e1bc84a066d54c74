"""A controller that is restarted from its state file sends the same messages as one that never restarts."""

from __future__ import annotations

import math
from dataclasses import replace
from functools import partial
from random import Random

import numpy as np
import pytest

import ps
from ps.config import RunConfig
from ps.controller.core.barriers import Barriers
from ps.controller.core.lbfgs.coordinator import LbfgsCoordinator
from ps.controller.core.state_relay import StateRelay
from ps.controller.rpc import router, snapshot, wal
from ps.controller.rpc.recovery import Recovery
from ps.messages import ProgressReport
from tests.sim.schedules.control_plane import ControlPlaneSimulator, WorkerPeer

MODELS = ["bsp", "async", "ssp:staleness=2", "quorum:n=2", "local:every=2,local_lr=0.1"]
SEEDS = [seed if seed in range(0, 15, 2) else pytest.param(seed, marks=pytest.mark.soak) for seed in range(200)]


def load_data(loader, client):
    random, steps = np.random.default_rng([client.seed, client.rank]), []
    client.register({"a": np.zeros(2048, np.float32), "b": np.zeros((2, 3), np.float32)})
    client.register_state("steps", lambda: len(steps), lambda _: None, replicated=True)
    client.barrier()
    client.set_lr(0.5, 1000)
    for name in ("first", "second"):
        for _ in loader((np.arange(48),), client, batch=2, epochs=1, name=name):
            client.pull()
            client.spend(0.1 + random.exponential(0.1))
            client.push({"a": np.ones(2048, np.float32)})
            client.tick()
            steps.append(name)


def minimize(client):
    rows_ND = np.random.default_rng(client.seed).normal(size=(12, 4))
    client.register({"w": np.ones(4)})

    def gradient(values, rows):
        client.spend(0.1)
        residual_R = rows_ND[rows] @ values["w"] - 3
        return float((residual_R**4).sum()), {"w": 4 * rows_ND[rows].T @ residual_R**3}

    client.minimize(gradient, 12, portion=4, steps=8, memory=2)


SCRIPTS = [partial(load_data, ps.data.shard), partial(load_data, ps.data.leased), minimize]


def run_schedule(seed, state, restarts):
    """Return the messages that each peer has received, with their times, and the job's outcome."""
    rng, train = Random(seed), SCRIPTS[seed % 3]
    options = {"workers": 3, "servers": 2, "replicas": rng.choice((1, 2)), "seed": seed, "resend_s": 0.2}
    options |= {"consistency": "bsp" if train is minimize else MODELS[seed // 3 % 5], "slice_elements": 1024}
    config = RunConfig.check(options | {"on_worker_loss": rng.choice(("drop", "wait"))})
    with ControlPlaneSimulator(config, state, rng.choice((100, 1000, math.inf))) as sim:
        workers = [WorkerPeer(sim, rank, train) for rank in range(3)]
        victim, killed_at = rng.choice(workers), rng.uniform(0.5, 2)
        sim.at(killed_at, victim.kill)
        sim.at(killed_at + rng.uniform(0.1, 0.5), lambda: WorkerPeer(sim, victim.rank, train))
        if config.replicas > 1:
            sim.at(rng.uniform(0.5, 2), sim.peers[1].kill)
        swaps = 0
        for at in sorted(rng.uniform(0, 0.2) if rng.random() < 0.2 else rng.uniform(0, 4) for _ in range(restarts)):
            sim.at(at, lambda: None)
            sim.run(lambda at=at: sim.is_finished or (sim.now >= at and is_settled(sim)))
            if sim.router.outcome is None:
                assert not sim.router._recovery.error
                sim.swap_controller()
                swaps += 1
        sim.run(lambda: sim.is_finished or sim.now > 40, events_max=30_000)
        assert swaps >= min(restarts, 2)
        return {pid: list(map(describe, peer.received)) for pid, peer in sim.peers.items()}, sim.router.outcome


def is_settled(sim):
    """Return whether every connection that the controller knows has a live, admitted peer."""
    streams, connections = sim.process.streams, sim.router.connections.by_number
    return len(streams) == len(connections) and all(s.peer.is_connected and not s.is_broken for s in streams)


def describe(received):
    time, body = received
    return round(time, 6), repr(replace(body, silent_s=0) if hasattr(body, "silent_s") else body)


def check(seed, folder):
    expected, outcome = run_schedule(seed, folder / f"{seed} undisturbed", 0)
    assert outcome == ("all workers are done", False)
    assert run_schedule(seed, folder / f"{seed} restarted", 20) == (expected, outcome)


@pytest.mark.parametrize("seed", SEEDS)
def test_restarts_change_no_message(seed, tmp_path):
    check(seed, tmp_path)


def omit(cls, field):
    return snapshot, "TRANSIENT", snapshot.TRANSIENT | {cls: (*snapshot.TRANSIENT.get(cls, ()), field)}


PLANTED_BUGS = {
    "snapshots omit the barrier count": omit(Barriers, "opened"),
    "snapshots omit the donors": omit(StateRelay, "_donors"),
    "snapshots omit the sequence numbers": omit(Recovery, "_events"),
    "snapshots omit the work items": omit(LbfgsCoordinator, "_queue"),
    "the log omits progress": (router, "UNLOGGED_MESSAGES", (*router.UNLOGGED_MESSAGES, ProgressReport)),
}


@pytest.mark.soak
@pytest.mark.parametrize("bug", PLANTED_BUGS)
def test_planted_bug_is_caught(bug, monkeypatch, tmp_path):
    monkeypatch.setattr(*PLANTED_BUGS[bug])
    with pytest.raises(AssertionError):
        list(map(partial(check, folder=tmp_path), range(30)))


def test_state_file_does_not_grow_with_barriers_and_leases(tmp_path, monkeypatch):
    def train(client):
        client.register({"a": np.zeros(1, np.float32)})
        for _ in ps.data.leased(8, client, batch=1, epochs=25, lease=1):
            client.spend(0.1)
            client.push_pull({"a": np.ones(1, np.float32)})
            client.barrier()
            sizes.append(state.stat().st_size)

    monkeypatch.setattr(wal, "COMPACT_BYTES", 0)
    sizes, state = [], tmp_path / "state"
    with ControlPlaneSimulator(RunConfig.check({"workers": 1, "seed": 0}), state) as sim:
        WorkerPeer(sim, 0, train)
        sim.run()
    assert len(sizes) == 200 and max(sizes[100:]) < 1.1 * max(sizes[:100])
