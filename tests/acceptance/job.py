"""A simulated job that spans several launches, and the disturbances that can happen to it."""

from __future__ import annotations

import random
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any

import numpy as np
import torch

import ps
from ps.client.reader import Reader
from ps.config import RunConfig
from ps.controller.resume import resolve_resume
from ps.controller.status import status
from ps.errors import StoppedError
from ps.sim.simulator import JOB, Simulator
from ps.types import PeerId
from tests.acceptance.journal import PROBE_RULE, RECORDER, Batch, Recorder
from tests.acceptance.scripts import Script

STEP_S = 0.2  # virtual compute time of a step
LAUNCH_MAX_S = 300.0  # virtual time after which a launch counts as hung
DILOCO = "nesterov:lr=0.7,decay=0.5"


@dataclass(frozen=True)
class Model:
    """A consistency model with the run options that go with it."""

    consistency: str
    optimizer: str | None = None
    compression: str | None = None
    deterministic: bool = True
    averages_each_clock: bool = False


MODELS = {
    "bsp": Model("bsp", averages_each_clock=True),
    "ssp": Model("ssp:staleness=2", deterministic=False),
    "async": Model("async", deterministic=False),
    "quorum": Model("quorum:n=4"),  # no job has more workers, so no push is refused
    "diloco": Model("local:every=4", DILOCO),
    "streaming": Model("local:every=4,fragments=2,overlap=1", DILOCO),
    "onebit": Model("bsp", compression="onebit", averages_each_clock=True),
}


class HarnessError(Exception):
    """The job hung, or never reached the situation that a cell is meant to test."""


@dataclass
class Worker:
    """One worker process of the current launch."""

    process: Any = None
    client: ps.Client | None = None
    ended_as_chief: bool = False


class Job:
    """One script with its checkpoint directory and journal. It starts with two workers and two servers."""

    def __init__(self, script: Script, model: Model, seed: int, folder: str, on_worker_loss: str) -> None:
        self.script, self.size, self.batch = script, 2, 4
        self.journal: dict[int, Batch] = {}
        self.workers: dict[int, Worker] = {}
        self._processes: list[Any] = []
        local_lr = f",local_lr={script.local_lr}" if script.local_lr and model.optimizer else ""
        self._options = dict(
            servers=2,
            consistency=model.consistency + local_lr,
            optimizer=model.optimizer,
            compression=model.compression,
            parameters=[PROBE_RULE],
            seed=seed,
            compute_s=STEP_S,
            on_worker_loss=on_worker_loss,
            checkpoint_dir=folder,
            checkpoint_every="4clocks",
        )
        self.sim: Any = None

    def launch(self, resume: str) -> None:
        """Kill all processes of the current launch without warning, and run the command again."""
        self.close()
        config = RunConfig.check({**self._options, "workers": self.size, "resume": resume})
        config, _ = resolve_resume(config, records=False)
        self.sim, self.workers = Simulator(config, seed=config.seed), {}
        for rank in range(self.size):
            self.start_worker(rank)

    def start_worker(self, rank: int) -> None:
        worker = self.workers[rank] = Worker()
        entropy = len(self._processes)

        def main(client):
            worker.client = client
            RECORDER.set(Recorder(client, self.journal))
            _isolate_generators(worker.process, entropy)
            result = self.script.train(client, self.batch)
            worker.ended_as_chief = client.is_chief
            return result

        worker.process = self.sim.run_worker(rank, main)
        self._processes.append(worker.process)

    def join_worker(self) -> None:
        """Start a worker with the rank that the controller gives to one that asks for none."""
        self.start_worker(self.sim.controller.core.members.next_free_rank())

    @property
    def live(self) -> dict[int, Worker]:
        return {r: w for r, w in sorted(self.workers.items()) if not (w.process.is_over or w.process.is_killed)}

    @property
    def clock(self) -> int:
        """The clock of the fastest live worker."""
        return max((worker.client.clock for worker in self.live.values() if worker.client), default=0)

    def run_to_clock(self, clock: int) -> None:
        self._run(lambda: self.clock >= clock)
        if self.clock < clock:
            raise HarnessError(f"The job ended before clock {clock}.")

    def run_for(self, seconds: float) -> None:
        end = self.sim.now + seconds
        self.sim.at(end, lambda: None)
        self.sim.run(lambda: self.sim.now >= end)

    def run_to_end(self) -> None:
        self._run(lambda: False)
        if self.live:
            raise HarnessError(f"Workers {list(self.live)} are blocked forever at clock {self.clock}.")

    def _run(self, until: Callable[[], bool]) -> None:
        sim = self.sim
        sim.run(lambda: sim.is_finished or sim.now > LAUNCH_MAX_S or until())
        errors = [w.process.error for w in self.workers.values() if w.process.error and not w.process.is_killed]
        if errors:
            raise min(errors, key=lambda error: isinstance(error, StoppedError))  # the cause, not its echo
        if sim.now > LAUNCH_MAX_S:
            raise HarnessError(f"Workers {list(self.live)} hang at clock {self.clock}.")

    def data_summary(self) -> list[dict[str, Any]]:
        return status(self.sim.controller.core, self.sim.servers)["data"]

    def state_dict(self) -> dict[str, np.ndarray]:
        """Return the model as `--save` would write it."""

        def read(driver):
            with Reader(driver, JOB, self.sim.config.timeout_s) as reader:
                return reader.state_dict()

        process = self.sim.spawn(PeerId("reader:1"), read)
        self.sim.run(lambda: process.is_over)
        if process.error is not None:
            raise process.error
        return process.result

    def close(self) -> None:
        if self.sim is not None:
            for process in [*self._processes, *self.sim.scripts.values()]:
                process.kill()
            self.sim.close()


def _isolate_generators(process: Any, entropy: int) -> None:
    """Give a simulated process its own global random generators, which its thread would otherwise share."""
    torch.manual_seed(1000 + entropy)
    np.random.seed(entropy)
    random.seed(entropy)
    yield_until = process._yield_until

    def yield_and_restore(*args, **kwargs):
        states = torch.get_rng_state(), np.random.get_state(), random.getstate()
        yield_until(*args, **kwargs)
        torch.set_rng_state(states[0])
        np.random.set_state(states[1])
        random.setstate(states[2])

    process._yield_until = yield_and_restore


# Disturbances. Each gets the job at the clock of the disturbance, and a generator seeded by the cell.


def resume(job: Job, _: random.Random) -> None:
    job.size = len(job.live)
    job.launch("must")


def restart(job: Job, _: random.Random) -> None:
    rank = min(job.live)
    job.sim.kill_worker(rank)
    job.run_for(STEP_S / 2)
    job.start_worker(rank)


def replace(job: Job, rng: random.Random) -> None:
    job.sim.kill_worker(rng.choice(list(job.live)))
    job.run_to_clock(job.clock + 2)
    job.join_worker()


def outage(job: Job, rng: random.Random) -> None:
    """Cut a worker off for long enough that the others continue without it, unless the job has to wait."""
    rank = rng.choice(list(job.live))

    def restart_in_place(*_):
        job.sim.kill_worker(rank)
        job.sim.at(job.sim.now + STEP_S / 2, lambda: job.start_worker(rank))

    job.workers[rank].process.restart_process = restart_in_place
    job.sim.isolate_worker(rank, 3 * STEP_S, STEP_S / 2)
    job.run_for(4 * STEP_S)


def add(job: Job, _: random.Random) -> None:
    job.join_worker()


def resize(job: Job, _: random.Random) -> None:
    job.size, job.batch = (3, 2) if len(job.live) == 2 else (1, 6)
    job.launch("must")


def rerun(job: Job, _: random.Random) -> None:
    job.size = len(job.live)
    job.run_to_end()
    job.launch("must")


DISTURBANCES = {function.__name__: function for function in (resume, restart, replace, outage, add, resize, rerun)}
KEEP_MEMBERSHIP = {"resume", "rerun"}
KILL_ONE_WORKER = {"restart", "replace", "outage"}
