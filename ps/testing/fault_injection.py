"""Randomized fault testing for consistency models: `check_schedule(draw_schedule(seed, spec), spec)`.

A schedule describes a cluster and its faults. It runs on the simulator, observed by an `InvariantChecker`. A failing
schedule is shrunk for as long as it still fails the same check. The error includes the seed and the shrunk schedule,
ready to paste into a regression test.
"""

from __future__ import annotations

import traceback
from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass, replace
from random import Random
from typing import Any

import numpy as np

from ps.client.client import Client
from ps.client.validation import Gradients
from ps.compression.factors import Factors
from ps.config import RunConfig
from ps.keyspace import Options
from ps.sim.link_faults import LinkFaults
from ps.sim.script_threads import Script
from ps.sim.simulator import Simulator
from ps.testing.fault_schedules import (
    Crash,
    EarlyExit,
    Fault,
    FaultSchedule,
    LateStart,
    Lossy,
    Partition,
    Reordering,
    Repeating,
    ServerCrash,
    SlowApply,
    SlowWorker,
    draw_schedule,
)
from ps.testing.final_state import check_final_state
from ps.testing.invariants import InvariantChecker, RegisteredArrays, Violation
from ps.testing.worker_model import WorkerModel
from ps.transport.base import Message
from ps.types import Array, PeerId, worker_peer

__all__ = [
    "Crash", "Partition", "Fault", "ServerCrash", "LateStart", "EarlyExit",
    "Lossy", "Reordering", "Repeating", "SlowApply", "SlowWorker",
    "ScheduleReport", "FaultSchedule", "check_schedule", "check_schedules", "draw_schedule", "run_schedule", "shrink",
]  # fmt: skip

TIMEOUT_S = 200.0  # virtual seconds; more than ten times the longest wait in any schedule
EVENTS_MAX = 100_000  # a typical run has a few hundred
ENCODED_ELEMENTS = 45  # slice size at which codecs produce smaller frames
MATRIX = (6, 8)  # the shape of the parameter that is pushed as factors
SHRINK_RUNS_MAX = 300  # maximum number of runs spent on shrinking


# ---- running ------------------------------------------------------------------------------------------------------


@dataclass(frozen=True)
class ScheduleReport:
    """The statistics and invariant violations of one schedule run."""

    schedule: FaultSchedule
    model: str
    violations: tuple[Violation, ...]
    counts: dict[str, int]  # pushes, non-empty commits, late pushes and reads, each counted per slice
    seconds: float  # virtual

    @property
    def check(self) -> str | None:
        """The name of the first check that failed, or None."""
        return self.violations[0].check if self.violations else None


class WatchedSimulator(Simulator):
    """A simulator that remembers every message with a release callback, for leak detection."""

    lent: list[Message]

    def send(self, sender: PeerId, to: PeerId, message: Message, replica_id: int = 0) -> None:
        if message.on_release is not None:
            self.__dict__.setdefault("lent", []).append(message)
        super().send(sender, to, message, replica_id)


def parameters(grow: bool, elements: int, factors: bool = False) -> list[RegisteredArrays]:
    """Return the test registrations: two float dtypes and an integer buffer, with options that give each a slice."""
    first: RegisteredArrays = {
        "a": (np.arange(48, dtype=np.float32).reshape(MATRIX), Options())
        if factors
        else (np.arange(elements, dtype=np.float32), Options()),
        "b": (np.ones((2, 2), np.float64), Options(lr_scale=2.0)),
        "c": (np.zeros(1, np.float32), Options(lr_scale=0.5)),
        "n": (np.array([7, 8]), Options()),
    }
    return [first, {"d": (np.full(elements - 1, 5, np.float32), Options())}] if grow else [first]


class ScheduleRun:
    """One simulated run of a schedule, which starts, kills and restarts workers at the scheduled times."""

    def __init__(self, schedule: FaultSchedule, model: str) -> None:
        self.schedule, self.model = schedule, model
        shared_fields = ("servers", "workers", "optimizer", "on_worker_loss", "lease_s", "seed")
        options = {name: getattr(schedule, name) for name in shared_fields}
        options |= dict(push_compression=schedule.push, pull_compression=schedule.pull)
        options |= dict(consistency=model, resend_s=0.05, timeout_s=TIMEOUT_S, restart_s=TIMEOUT_S)
        config = RunConfig.check({**options, "factors": "workers" if schedule.between else "server"})
        encoded = config.codecs().is_enabled
        elements = ENCODED_ELEMENTS if encoded else 3
        self.batches = parameters(schedule.grow_at is not None, elements, schedule.factors)
        fails_over = schedule.find_fault(ServerCrash, None) is not None
        self.checker = InvariantChecker(config, self.batches, fails_over)
        shares = {name: schedule.find_fault(kind, kind(0.0)).share for name, kind in LINKS.items()}
        apply_s = schedule.find_fault(SlowApply, SlowApply(0.0)).seconds
        links, on_record = LinkFaults(**shares), self.checker.on_record
        sim_options = dict(seed=schedule.seed, apply_s=apply_s, followers=not fails_over, failover=fails_over)
        self.sim = WatchedSimulator(config, links, **sim_options, watch=on_record)
        self.worker_models: dict[Script, WorkerModel] = {}
        self.scripts: list[Script] = []
        self.dead: set[int] = set()  # ranks that wait for their restart
        self.pending = 0  # scheduled starts that have not happened yet
        # deltas are relative to a pull, so none may be skipped
        self.deltas = self.checker.model.cadence.carries == "delta"

    def run(self) -> None:
        """Run until all scripts have ended and all messages have arrived, then check the final state."""
        for rank in range(self.schedule.workers):
            if self.schedule.find_worker_fault(LateStart, rank) is None:
                self.start(rank)
        for fault in self.schedule.faults:
            self._plan(fault)
        try:
            self.sim.run(self._is_over, EVENTS_MAX)
        except AssertionError as error:
            self.checker.expect(False, "liveness", error)
        except Exception as error:  # an exception in a core would crash its server
            frame = traceback.extract_tb(error.__traceback__)[-1]
            self.checker.expect(False, "liveness", f"{frame.filename}:{frame.lineno} raised {error!r}")
        else:
            check_final_state(self.checker, self.sim, self.scripts, self.worker_models)
        finally:
            for script in self.scripts:
                if not script.is_over and script._thread.is_alive():
                    script.is_killed = True
                    script.resume()

    def _is_over(self) -> bool:
        """Return whether no worker start, message or lease expiry is outstanding."""
        sim = self.sim
        if self.pending or not sim.is_finished or (sim._heap and sim._heap[0][0] <= sim.now):
            return False
        controller = sim.controller.core
        leases_active = self.schedule.lease_s < float("inf") and controller.stopped is None
        return not leases_active or all(member.state != "running" for member in controller.members.values())

    def start(self, rank: int) -> None:
        """Start the worker with this rank."""
        self.scripts.append(self.sim.run_worker(rank, lambda client: self._train(client)))

    def _plan(self, fault: Fault) -> None:
        sim = self.sim
        match fault:
            case Crash(rank, at):
                self.pending += fault.back_s is not None
                sim.at(at, lambda: self._crash(fault))
            case LateStart(rank, at):
                self.pending += 1
                sim.at(at, lambda: self._start_pending(rank))
            case ServerCrash(shard, at):
                sim.at(at, lambda: sim.kill_server(shard))
            case Partition(peer, at, seconds):
                sim.at(at, lambda: sim.links.cut(peer))
                sim.at(at + seconds, lambda: sim.links.mend(peer))

    def _start_pending(self, rank: int) -> None:
        self.pending -= 1
        self.dead.discard(rank)
        self.start(rank)

    def _crash(self, crash: Crash) -> None:
        script = self.sim.scripts.get(worker_peer(crash.rank))
        restarts = crash.back_s is not None
        if script is None or script.is_over or script.is_killed or crash.rank in self.dead:
            self.pending -= restarts
            return
        if not self._may_crash(crash):
            self.sim.at(self.sim.now + 0.005, lambda: self._crash(crash))
            return
        self.sim.kill_worker(crash.rank, crash.notice)
        if crash.back_s is not None:
            self.dead.add(crash.rank)
            self.sim.at(self.sim.now + crash.back_s, lambda: self._start_pending(crash.rank))

    def _may_crash(self, crash: Crash) -> bool:
        """Return whether a worker may crash now: it has joined a shard, and no initial values would be lost.

        If it crashed earlier, its next incarnation could mistake a late Enroll reply for its own. For the limitation on
        initial values, see `ps.testing.fault_schedules`.
        """
        starts = sum(script.address == worker_peer(crash.rank) for script in self.scripts)
        if all(seen.incarnation.get(crash.rank) != starts for seen in self.checker.shards):
            return False
        return crash.back_s is not None or len(self.checker.history) == len(self.checker.initial)

    # ---- the script -------------------------------------------------------------------------------------------------

    def _train(self, client: Client) -> None:
        """Run a training loop that pulls, computes, pushes and ticks, randomly skipping calls and parameters."""
        schedule, rank = self.schedule, client.rank
        worker_model = WorkerModel(self.checker, client)
        self.worker_models[self.sim.scripts[worker_peer(rank)]] = worker_model
        slow, leaves = schedule.find_worker_fault(SlowWorker, rank), schedule.find_worker_fault(EarlyExit, rank)
        clocks = schedule.clocks if leaves is None else min(schedule.clocks, leaves.clocks)
        batches, names, futures = list(self.batches), list[str](), []
        while not names or client.clock < clocks:
            fresh = not names
            rng = Random(f"{schedule.seed} {rank} {client.clock}")
            while batches and (not names or client.clock >= (schedule.grow_at or 0)):
                batch, fresh = batches.pop(0), True
                client.register({n: v for n, (v, _) in batch.items()}, {n: o for n, (_, o) in batch.items()})
                names += batch
            if client.clock >= clocks:
                break
            if fresh or self.deltas or rng.random() < 0.85:
                worker_model.pull(
                    names if fresh or self.deltas or self.checker.by_version else _random_subset(rng, names)
                )
            if slow is not None:
                client.spend(slow.seconds * (0.5 + rng.random()))
            pushes = rng.choice([0, 1, 1, 1, 2])
            for _ in range(pushes or client.clock == 0):  # ensures that every run has pushes
                subset = _random_subset(rng, [name for name in names if name != "n"])
                futures.append(worker_model.push(self._grads(rng, subset), 2.0 ** (rank % 3)))
            worker_model.tick()
        if Random(f"{schedule.seed} {rank}").random() < 0.5:
            # a late worker must continue instead of waiting
            for future in futures if not self.checker.by_version else ():
                future.result()
            worker_model.pull(names)

    def _grads(self, rng: Random, names: list[str]) -> Gradients:
        """Return gradients of small positive integers, so that every push (except empty factors) changes the sum."""
        arrays = {name: values for batch in self.batches for name, (values, _) in batch.items()}
        grads: dict[str, Array | Factors] = {}
        for name in names:
            template = arrays[name]
            if self.schedule.factors and name == "a" and rng.random() < 0.9:
                k = rng.choice([0, 1, 1, 2, 3])
                u, v = ([[rng.randint(1, 9) for _ in range(n)] for _ in range(k)] for n in MATRIX)
                grads[name] = Factors(np.reshape(u, (k, MATRIX[0])), np.reshape(v, (k, MATRIX[1])))
                continue
            grads[name] = np.array([rng.randint(1, 99) for _ in range(template.size)], template.dtype).reshape(
                template.shape
            )
        return grads


def _random_subset(rng: Random, names: list[str]) -> list[str]:
    """Return all names most of the time, and otherwise a random non-empty subset."""
    return names if rng.random() < 0.7 else sorted(rng.sample(names, rng.randint(1, len(names))))


LINKS: dict[str, type[Any]] = {"drop": Lossy, "repeat": Repeating, "reorder": Reordering}


def run_schedule(schedule: FaultSchedule, model: str) -> ScheduleReport:
    """Run one schedule under the consistency model with spec string `model`, and report any violations."""
    run = ScheduleRun(schedule, model)
    run.run()
    checker = run.checker
    return ScheduleReport(schedule, model, tuple(checker.violations), dict(checker.counts), run.sim.now)


def check_schedule(schedule: FaultSchedule, model: str) -> ScheduleReport:
    """Run one schedule and, on a violation, raise an AssertionError with the seed and a shrunk schedule."""
    report = run_schedule(schedule, model)
    if not report.violations:
        return report
    short = run_schedule(
        shrink(schedule, lambda candidate: run_schedule(candidate, model).check == report.check), model
    )
    lines = [f"{model}: seed {schedule.seed}: {report.check}: {report.violations[0].text}", f"in full: {schedule}"]
    lines += [f"shortened: {short.schedule}", *(f"  {check}: {text}" for check, text in short.violations[:6])]
    raise AssertionError("\n".join(lines))


def check_schedules(model: str, seeds: Iterable[int], **draw_options: Any) -> None:
    """Generate and check one schedule per seed. `draw_options` are passed to `draw_schedule`."""
    for seed in seeds:
        check_schedule(draw_schedule(seed, model, **draw_options), model)


# ---- shrinking ----


def shrink(schedule: FaultSchedule, fails: Callable[[FaultSchedule], bool]) -> FaultSchedule:
    """Greedily remove faults, clocks, servers and workers from a schedule while `fails` remains true."""
    runs_left = SHRINK_RUNS_MAX
    improved = True
    while improved:
        improved = False
        for smaller in _shrink_candidates(schedule):
            runs_left -= 1
            if runs_left < 0:
                return schedule
            if fails(smaller):
                schedule, improved = smaller, True
                break
    return schedule


def _shrink_candidates(schedule: FaultSchedule) -> Iterator[FaultSchedule]:
    faults = schedule.faults
    for position in range(len(faults)):
        yield replace(schedule, faults=(*faults[:position], *faults[position + 1 :]))
    for clocks in {schedule.clocks // 2, schedule.clocks - 1} - {0}:
        yield replace(schedule, clocks=clocks)
    if schedule.grow_at is not None:
        yield replace(schedule, grow_at=None)
    if schedule.factors:
        yield replace(schedule, factors=False, between=False)
    if schedule.servers > 1:
        yield replace(schedule, servers=schedule.servers - 1)
    if schedule.workers > 1 and not any(getattr(fault, "rank", 0) >= schedule.workers - 1 for fault in faults):
        yield replace(schedule, workers=schedule.workers - 1)
