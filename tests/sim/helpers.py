"""Helpers that run a cluster in virtual time and check the invariants shared by all consistency models.

`simulate` verifies that scripts finish without errors, followers are bitwise identical to their primaries, versions and
clocks are monotonic, no push has two results, and no buffer leaks. Every failure message includes the seed.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import dataclass, field, fields
from typing import Any

import numpy as np

from ps.client.client import Client
from ps.config import RunConfig
from ps.server.core.ledger import Ledger
from ps.server.core.log_records import Commit, PushRefused, Record
from ps.server.runtime import Server
from ps.sim.link_faults import LinkFaults
from ps.sim.script_threads import Script
from ps.sim.simulator import Simulator
from ps.types import Array, PeerId, worker_peer

FAULTS = LinkFaults(drop=0.1, repeat=0.1, reorder=0.2)  # default faults on data links
HEAVY_FAULTS = LinkFaults(drop=0.2, repeat=1.0, reorder=0.5, reorder_s=0.1)  # duplicate all messages and drop 20%
APPLY_S = 3e-3  # maximum duration of an optimizer step, comparable to the message latency
MODELS = (
    "bsp",
    "ssp:staleness=0",
    "ssp:staleness=2",
    "async",
    "downpour:push_every=2,pull_every=3,local_lr=0.1",
    "quorum:n=2",
    "local:every=2,local_lr=0.1",
    "async_local:every=2,local_lr=0.1",
    "easgd:alpha=0.3,every=2,local_lr=0.1",
    "local:every=4,local_lr=0.1,fragments=2,overlap=1",
)

Train = Callable[[Client], Any]
Plan = Callable[[Simulator], object]


@dataclass
class SimulationResult:
    """A finished simulation. `log` holds each shard's records in order."""

    sim: Simulator
    log: list[list[Record]] = field(default_factory=list)

    @property
    def seed(self) -> int:
        return self.sim.seed

    @property
    def results(self) -> list[Any]:
        """The return values of `train`, in rank order."""
        return [script.result for _, script in sorted(self.scripts.items())]

    @property
    def scripts(self) -> dict[int, Script]:
        """The latest incarnation of each rank's script."""
        return {int(to[7:]): script for to, script in self.sim.scripts.items() if to.startswith("worker:")}

    @property
    def servers(self) -> list[Server]:
        return [server for _, server in sorted(self.sim.servers.items())]

    def describe(self, label: str) -> str:
        """Prefix a failure message with the seed and configuration that reproduce it."""
        config = self.sim.config
        size = f"{config.workers} workers, {config.servers} servers"
        return f"seed {self.seed}, {size}, {config.consistency}, {config.optimizer}: {label}"

    def commits(self, slice_id: int) -> list[Commit]:
        """Return all commits of a slice in order, given its cluster-wide id."""
        for shard, server in self.sim.servers.items():
            if slice_id in server.shard.ledger.ids_S:
                local_index = server.shard.ledger.ids_S.index(slice_id)
                return [r for r in self.log[shard] if isinstance(r, Commit) and r.slice == local_index]
        raise AssertionError(self.describe(f"slice {slice_id} is not on any server"))

    @property
    def all_commits(self) -> list[Commit]:
        return [record for log in self.log for record in log if isinstance(record, Commit)]

    @property
    def slices(self) -> int:
        return len(self.sim.controller.core.registry.keyspace.slices)

    def final(self) -> dict[str, Array]:
        """Return the servers' final values by parameter name, in the master dtype."""
        return server_values(self.sim)

    def counter_total(self, name: str) -> int:
        """Return the sum of a counter over all servers."""
        return sum(server.metrics.snapshot().total(name) for server in self.servers)


def server_values(sim: Simulator) -> dict[str, Array]:
    """Return the servers' current values by parameter name, in the master dtype."""
    keyspace = sim.controller.core.registry.keyspace
    flat = {p.name: np.zeros(p.size, p.master) for p in keyspace.parameters}
    for server in sim.servers.values():
        ids = server.shard.ledger.ids_S
        for slice_id, buffer in zip(ids, server.values.current, strict=True):
            for piece in keyspace.slices[slice_id].pieces:
                values = buffer.array[piece.offset : piece.offset + piece.stop - piece.start]
                flat[keyspace.parameters[piece.parameter].name][piece.start : piece.stop] = values
    return {p.name: flat[p.name].reshape(p.shape) for p in keyspace.parameters}


def simulate(
    train: Train | Mapping[int, Train],
    *,
    seed: int,
    workers: int = 3,
    servers: int = 2,
    consistency: str = "bsp",
    optimizer: str = "sgd:lr=0.1",
    faults: LinkFaults = FAULTS,
    apply_s: float = APPLY_S,
    plan: Plan | None = None,
    fails: bool = False,
    until: Callable[[Simulator], bool] | None = None,
    **options: Any,
) -> SimulationResult:
    """Run a simulated job to completion and check the common invariants.

    Args:
        train: One training function for all ranks, or a mapping from the ranks to start to their functions.
        optimizer: The server optimizer. It is ignored for `easgd`, which requires `add`.
        plan: Called before the run starts, to schedule failures and joins with `sim.at`.
        fails: Allow scripts to end with an error.
        options: Additional `RunConfig` fields.
    """
    optimizer = "add" if consistency.startswith("easgd") else optimizer
    defaults: dict[str, Any] = dict(timeout_s=60.0, resend_s=0.05)
    explicit = dict(servers=servers, workers=workers, consistency=consistency, optimizer=optimizer)
    config = RunConfig.check({**defaults, **explicit, **options})
    log = LogChecker(seed, config)
    sim = Simulator(config, faults, seed=seed, apply_s=apply_s, followers=True, watch=log.observe)
    run = SimulationResult(sim, log.records)
    trains = train if isinstance(train, Mapping) else dict.fromkeys(range(workers), train)
    try:
        for rank, body in trains.items():
            sim.run_worker(rank, body)
        if plan is not None:
            plan(sim)
        sim.run(None if until is None else lambda: until(sim))
        _check_ends(run, fails)
        check_shards(run, at_rest=not fails)
    finally:
        end_scripts(sim)
    return run


def end_scripts(sim: Simulator) -> None:
    """Kill the scripts that are still blocked, so that a failed run leaks no threads."""
    for script in sim.scripts.values():
        script.kill()


def restart(sim: Simulator, rank: int, train: Train, at: float, after: float = 0.0) -> None:
    """Kill a worker in `at` virtual seconds if it is still running, and restart it `after` seconds later."""

    def body(script: Script) -> None:
        script.spend(at)
        sim.kill_worker(rank)
        script.spend(after + 1e-6)
        if sim.scripts[worker_peer(rank)].is_killed:
            sim.run_worker(rank, train)

    sim.spawn(PeerId(f"restart:{len(sim.scripts)}"), body)  # as a script, it keeps the simulation running


class LogChecker:
    """A checker that replays each shard's records into a separate ledger and asserts that progress is monotonic."""

    def __init__(self, seed: int, config: RunConfig) -> None:
        self.seed = seed
        self.records: list[list[Record]] = [[] for _ in range(config.servers)]
        self.ledgers = [Ledger(config.workers) for _ in range(config.servers)]
        self.settled: set[tuple[int, int, int, int]] = set()  # (shard, slice, worker, push number)

    def observe(self, shard: int, record: Record) -> None:
        """Apply and check one record."""
        self.records[shard].append(record)
        ledger = self.ledgers[shard]
        version_S, clock_S = ledger.version_S.copy(), ledger.min_clock_S()
        ledger.apply(record)
        self._assert_monotonic(version_S, ledger.version_S, f"shard {shard}: versions after {record}")
        self._assert_monotonic(clock_S, ledger.min_clock_S(), f"shard {shard}: min_clock after {record}")
        if isinstance(record, Commit):
            index = record.slice
            assert record.version == version_S[index] + 1, f"seed {self.seed}: shard {shard}: version gap: {record}"
            results = [(push.worker, push.seq) for push in record.contributions] + list(record.late)
        elif isinstance(record, PushRefused):
            index, results = record.slice, [(record.worker, record.seq)]
        else:
            return
        for worker, seq in results:
            key = (shard, index, worker, seq)
            assert key not in self.settled, f"seed {self.seed}: shard {shard}: duplicate push result: {record}"
            self.settled.add(key)

    def _assert_monotonic(self, before: list[int], after: list[int], label: str) -> None:
        assert len(before) <= len(after) and all(map(int.__le__, before, after)), (
            f"seed {self.seed}: {label} decreased from {before} to {after}"
        )


def check_shards(run: SimulationResult, at_rest: bool) -> None:
    """Assert that followers match their primaries and no buffer has leaked.

    `at_rest` means that all workers have left.
    """
    for shard, server in run.sim.servers.items():
        follower = server.follower
        assert follower is not None
        ledger = server.shard.ledger
        assert server.values.contents() == follower.values.contents(), run.describe(f"follower {shard}: values differ")
        assert ledger.state() == follower.ledger.state(), run.describe(f"follower {shard}: ledger differs")
        assert not server._replica_payloads and not server._outbox, run.describe(f"server {shard}: leaked payloads")
        assert not (at_rest and server._frames), run.describe(f"server {shard}: leaked frames: {list(server._frames)}")
        bases: dict[int, int] = {}
        for buffer in server.values.base.values():
            bases[id(buffer)] = bases.get(id(buffer), 0) + 1
        for index, buffer in enumerate(server.values.current):
            held = buffer.holders - 1 - bases.get(id(buffer), 0)
            held -= sum(retained is buffer for retained in server.values.retained[index].values())
            assert held == 0, run.describe(f"server {shard}, slice {index}: {held} leaked buffer references")


def _check_ends(run: SimulationResult, fails: bool) -> None:
    for address, script in run.sim.scripts.items():
        if script.error is not None and not fails:
            raise AssertionError(
                run.describe(f"{address}: {type(script.error).__name__}: {script.error}")
            ) from script.error
        assert script.is_over, run.describe(f"{address} is still blocked at {run.sim.now:.3f} s")


def assert_bitwise_equal(
    run: SimulationResult, got: Mapping[str, Array], expected: Mapping[str, Array], label: str
) -> None:
    """Assert that two sets of named arrays are bitwise identical, and report where they differ."""
    assert sorted(got) == sorted(expected), run.describe(f"{label}: names {sorted(got)}")
    for name, want in expected.items():
        actual = got[name]
        kind = run.describe(f"{label}: {name}: expected {want.dtype} {want.shape}, got {actual.dtype} {actual.shape}")
        assert (actual.dtype, actual.shape) == (want.dtype, want.shape), kind
        if actual.tobytes() != want.tobytes():
            mismatches = np.flatnonzero(actual.reshape(-1) != want.reshape(-1))
            worst = float(np.abs(actual.astype(np.float64) - want.astype(np.float64)).max(initial=0.0))
            summary = f"{len(mismatches)} of {actual.size} elements differ, by up to {worst:g}, at {mismatches[:5]}"
            raise AssertionError(run.describe(f"{label}: {name}: {summary}"))


def record_key(record: Record) -> tuple[Any, ...]:
    """Convert a log record to a tuple that compares by value."""
    values = (getattr(record, f.name) for f in fields(record))
    return (type(record).__name__, *map(_by_value, values))


def _by_value(value: Any) -> Any:
    if isinstance(value, tuple):
        return tuple(map(_by_value, value))
    return value.tobytes() if isinstance(value, np.ndarray) else value


def relative_error(got: Array, expected: Array) -> float:
    """Return the relative L2 error of `got` against `expected`."""
    a, b = got.astype(np.float64).reshape(-1), expected.astype(np.float64).reshape(-1)
    return float(np.linalg.norm(a - b)) / max(float(np.linalg.norm(b)), 1e-300)
