"""Random control-connection losses, controller restarts, checkpoints and stops, checked by counting every update."""

from __future__ import annotations

import math
import os
from functools import partial
from random import Random

import numpy as np
import pytest

import ps
from ps.checkpoint.numbered_checkpoints import CheckpointSeries
from ps.checkpoint.store import CheckpointStore
from ps.config import RunConfig
from ps.controller.core.checkpoint import CheckpointCoordinator
from ps.controller.core.controller import Controller
from ps.controller.core.exit_checkpoint import ExitCheckpoint
from ps.controller.resume import resolve_resume
from ps.controller.rpc import router, snapshot
from ps.controller.rpc.reconnect import Reconnect
from ps.controller.status import job_status
from ps.errors import StoppedError
from ps.messages import Done
from ps.server.core.checkpoint_cut import CheckpointTracker
from ps.sim.simulator import Simulator
from ps.types import PeerId
from tests.sim.schedules.control_plane import ControlPlaneSimulator, ServerPeer, WorkerPeer
from tests.sim.schedules.test_outages import MODELS, end, read

WORKERS, EXAMPLES, NAMES, SIZE = 3, 120, "ab", 1024
STEP_S, FAULTS_END_S = 0.8, 8.0  # a job takes about twice as long as its faults
EVENTS_MAX = 30_000  # several times as many as a job takes
LOADERS = [ps.data.shard, ps.data.leased]
SEEDS = [seed if seed < 12 else pytest.param(seed, marks=pytest.mark.soak) for seed in range(400)]


@pytest.fixture(autouse=True)
def no_fsync(monkeypatch):
    monkeypatch.setattr(os, "fsync", lambda handle: None)


def count(loader, client):
    """Add 1 to the element of each example."""
    random = np.random.default_rng([client.seed, client.rank])
    client.register({name: np.zeros(SIZE, np.float32) for name in NAMES})
    client.barrier()
    for (indices,) in loader((np.arange(EXAMPLES),), client, batch=2, epochs=1):
        client.pull()
        client.spend(STEP_S * random.uniform(0.5, 1.5))
        client.push(dict.fromkeys(NAMES, np.bincount(indices, minlength=SIZE).astype(np.float32)))
        client.tick()


class Schedule:
    """One seed's job and faults."""

    def __init__(self, seed, folder):
        self.rng = rng = Random(seed)
        self.train, self.state = partial(count, LOADERS[seed // 6 % 2]), folder / f"{seed}.state"
        self.options = {"workers": WORKERS, "servers": 2, "seed": seed, "consistency": MODELS[seed % 6]}
        self.options |= {"optimizer": "add", "slice_elements": SIZE, "resend_s": 1.0, "replicas": rng.choice((1, 2))}
        self.options |= {"checkpoint_dir": str(folder / str(seed)), "checkpoint_every": rng.choice(("4clocks", "3s"))}
        self.options |= {"checkpoint_keep": 100, "on_worker_loss": rng.choice(("drop", "wait"))}
        self.series = CheckpointSeries(CheckpointStore(self.options["checkpoint_dir"]))
        self.faults = []  # for the report of a failure

    def run(self):
        """Run the job to its end, and return the numbers of its checkpoints."""
        rng, config = self.rng, resolve_resume(RunConfig.check(self.options))[0]
        with ControlPlaneSimulator(
            config, self.state, rng.choice((400, 3000, math.inf)), rng.random() < 0.5
        ) as self.sim:
            sim = self.sim
            self.workers = [WorkerPeer(sim, rank, self.train) for rank in range(WORKERS)]
            self.add_faults()
            is_stopped = rng.random() < 0.4
            if is_stopped:
                self.when(partial(self.is_after, rng.uniform(1, FAULTS_END_S)), self.stop)
            if rng.random() < 0.7:
                self.when(lambda: sim.router.core.shutdown.is_ending, self.crash, delay_s=rng.expovariate(3))
            sim.run(lambda: sim.is_finished or sim.now > 90, EVENTS_MAX)
            errors = [script.error for script in sim.scripts.values() if script.error]
            errors = [error for error in errors if not (is_stopped and isinstance(error, StoppedError))]
            assert not errors and sim.is_finished, f"liveness: {errors}, {sim.router.outcome}"
            assert sim.router.outcome == ("stopped" if is_stopped else "all workers are done", False), "outcome"
            assert sim.router.core.shutdown.final_checkpoint in ("written", "unchanged"), "final checkpoint"
            assert not sim.router._recovery.error, "compaction"
        return self.series.numbers()

    def add_faults(self):
        rng, faults = self.rng, [self.crash, self.crash_during_checkpoint, self.cut, self.cut]
        loss = rng.choice([self.isolate_worker, self.kill_worker, self.kill_server][: 1 + self.options["replicas"]])
        self.cuts_servers = loss != self.kill_server  # an evicted follower could not take over
        for fault in [self.crash, *rng.choices(faults, k=4), loss]:
            self.sim.at(rng.uniform(0, FAULTS_END_S) if rng.random() < 0.9 else rng.uniform(0, 0.1), fault)

    def is_after(self, seconds):
        return self.sim.now > seconds and self.sim.process.is_alive

    def when(self, condition, fault, delay_s=0.0, until=math.inf):
        """Inject a fault after a condition has become true."""
        if condition():
            self.sim.at(self.sim.now + delay_s, fault)
        elif self.sim.now < until:
            self.sim.at(self.sim.now + 0.02, partial(self.when, condition, fault, delay_s, until))

    def note(self, fault):
        self.faults.append(f"{self.sim.now:.3f} s: {fault}")

    def stop(self):
        if self.sim.process.is_alive:
            self.note("stop")
            self.sim.process.call(self.sim.router.stop, "stopped", False)
        else:
            self.when(partial(self.is_after, 0), self.stop)

    def crash(self):
        self.note(f"controller down for {(seconds := self.rng.expovariate(2)):.3f} s")
        self.sim.crash_controller(seconds)

    def crash_during_checkpoint(self):
        def is_writing():
            checkpoints = self.sim.router.core.checkpoints
            return checkpoints.is_finalizing or (checkpoints._attempt is not None and checkpoints._attempt.clocks)

        self.when(is_writing, self.crash, until=FAULTS_END_S)

    def cut(self):
        peers = [peer for peer in self.sim.peers.values() if self.cuts_servers or isinstance(peer, WorkerPeer)]
        peer, seconds = self.rng.choice(peers), self.rng.expovariate(1.0)
        self.note(f"{peer.hello.role} process {peer.pid} loses the controller for {seconds:.3f} s")
        peer.cut(seconds, is_reset=self.rng.random() < 0.5)

    def isolate_worker(self):
        worker, seconds = self.rng.choice(self.workers), self.rng.uniform(1, 7)
        self.note(f"worker {worker.rank} isolated for {seconds:.3f} s")
        worker.isolate(seconds)

    def kill_server(self):
        def kill():
            [primary] = [p for p in peers if isinstance(p, ServerPeer) and p.is_primary and p.welcome.shard == shard]
            self.note(f"server {shard} killed")
            primary.kill()

        peers, shard = self.sim.peers.values(), self.rng.randrange(2)
        self.when(lambda: shard in self.sim.router.core.replicas.synced, kill, until=FAULTS_END_S)

    def kill_worker(self):
        sim, worker = self.sim, self.rng.choice(self.workers)
        if worker.script is not None and worker.script.error is None and sim.now > 1:
            self.note(f"worker {worker.rank} killed")
            worker.kill()
            self.when(lambda: sim.process.is_alive, partial(self.restart_worker, worker.rank), self.rng.uniform(0.1, 1))

    def restart_worker(self, rank):
        if not self.sim.router.core.shutdown.is_ending:
            self.workers[rank] = WorkerPeer(self.sim, rank, self.train)

    def check_series(self, manifests):
        """Check that checkpoints have continued after the faults, and that the last one is up to date."""
        clocks, sim = [max(manifest.clocks.values()) for manifest in manifests], self.sim
        reached = max(member.clock for member in sim.router.core.members.values())
        assert max(clocks, default=0) > reached - sim.config.model().cadence.stretch, f"final checkpoint: {clocks}"
        if sim.router.outcome[0] != "stopped":
            assert len(clocks) > 1 and manifests[-2].clock >= manifests[-1].clock - 10, f"periodic: {clocks}"
        if len(clocks) > 1 and (ending := manifests[-1].job.get("ending")):
            assert ending["previous"] == manifests[-2].number, f"lineage: {ending}"

    def resume(self, number):
        """Finish the job from a checkpoint without faults. Check that each example counts once or is reported."""
        config, _ = resolve_resume(RunConfig.check(self.options | {"resume": str(number), "replicas": 1}))
        sim = Simulator(config.model_copy(update={"checkpoint_every": "1000clocks"}), seed=config.seed)
        scripts = [sim.run_worker(rank, self.train) for rank in range(WORKERS)]
        sim.run(lambda: sim.is_finished or sim.now > 90, EVENTS_MAX)
        is_finished, reader = sim.is_finished, sim.spawn(PeerId("reader:1"), read)
        sim.run(lambda: reader.is_over)
        repeated = sum(data["repeated"] for data in job_status(sim.controller.core)["data"])
        end(sim)
        assert is_finished and not (errors := [script.error for script in scripts if script.error]), f"resume: {errors}"
        counts = np.abs([reader.result[name][:EXAMPLES] for name in NAMES])
        is_exact = counts.min() == 1 and (counts - 1).sum(axis=1).max() <= repeated
        assert is_exact, f"exactly once: checkpoint {number}: {np.unique(counts, return_counts=True)}, {repeated}"


def check(seed, folder):
    schedule = Schedule(seed, folder)
    try:
        numbers = schedule.run()
        schedule.check_series([schedule.series.open(number) for number in numbers])
        for number in {*numbers[-1:], *schedule.rng.sample(numbers, min(len(numbers), 1))}:
            schedule.resume(number)
    except Exception as error:
        error.add_note("\n".join([f"seed {seed}: {schedule.options}", *schedule.faults]))
        raise


@pytest.mark.parametrize("seed", SEEDS)
def test_job_survives_and_every_checkpoint_resumes_exactly(seed, tmp_path):
    check(seed, tmp_path)


def resume_without_resending(self, new, *args, resume=Reconnect.resume):
    is_resumed = resume(self, new, *args)
    new.resend_buffer.acknowledge(math.inf)
    return is_resumed


def ignore(*_):
    return []


KEEPS_FINALIZER = snapshot.TRANSIENT | {CheckpointCoordinator: ("is_suspended", "_hold")}
PLANTED_BUGS = {  # each with the first seed to try
    "missed messages are not resent": (0, Reconnect, "resume", resume_without_resending),
    "the log omits exits": (0, router, "UNLOGGED_MESSAGES", (*router.UNLOGGED_MESSAGES, Done)),
    "a returning peer misses the checkpoint": (0, Controller, "peer_returned", ignore),
    "snapshots wait for the old manifest thread": (0, snapshot, "TRANSIENT", KEEPS_FINALIZER),
    "returning peers use up the final attempts": (61, ExitCheckpoint, "on_peer_returned", ignore),
    "a quorum hold outlasts its controller": (9, CheckpointTracker, "on_pull", ignore),
    "earlier checkpoints are forgotten": (61, CheckpointSeries, "first_reserved_by", CheckpointSeries.last_reserved_by),
}


@pytest.mark.soak
@pytest.mark.parametrize("bug", PLANTED_BUGS)
def test_planted_bug_is_caught(bug, monkeypatch, tmp_path):
    first, *planted = PLANTED_BUGS[bug]
    monkeypatch.setattr(*planted)
    with pytest.raises(AssertionError):
        list(map(partial(check, folder=tmp_path), range(first, 400)))
