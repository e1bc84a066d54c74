"""Helpers that run a training function on a simulated single-server cluster and observe every commit."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import numpy as np
from numpy.typing import NDArray

from ps.client.client import Client
from ps.config import RunConfig
from ps.server.core.log_records import Commit, Record
from ps.sim.link_faults import LinkFaults
from ps.sim.simulator import Simulator

F64 = NDArray[np.float64]
LINK_S = 1e-6  # constant message latency, negligible compared with a step
NEVER_S = 1e9  # long enough to disable retransmission and timeouts


def simulate(
    train: Callable[[Client], Any],
    on_commit: Callable[[Commit, F64], None] | None = None,
    staleness: str | None = None,
    **options: Any,
) -> list[Any]:
    """Run `train` on every worker and return the results by rank.

    `on_commit` receives each commit and the resulting values, which it must copy to keep. `staleness` is imposed on a
    single asynchronous worker.
    """

    def watch(shard: int, record: Record) -> None:
        if on_commit is not None and isinstance(record, Commit):
            on_commit(record, simulator.servers[0].values.current[record.slice].array)

    config = RunConfig.check(dict(resend_s=NEVER_S, timeout_s=NEVER_S) | options)
    simulator = Simulator(config, LinkFaults(delay_s=LINK_S, jitter_s=0.0), watch=watch, staleness=staleness)
    scripts = [simulator.run_worker(rank, train) for rank in range(config.workers)]
    simulator.run()
    for script in scripts:
        if script.error is not None:
            raise script.error
    return [script.result for script in scripts]


def round_robin(
    gradient: Callable[[F64], F64],
    x0_N: F64,
    commits: int,
    workers: int,
    optimizer: str,
    keep: Callable[[F64], Any] = np.copy,
) -> F64:
    """Let equally fast asynchronous workers update one parameter in turn, for at least `commits` commits.

    Row t of the result is `keep` applied to the values after t commits. Checks that every gradient has staleness P - 1
    for P workers, except at the start, when all have pulled x0.
    """
    rows = [keep(x0_N)]
    staleness = []

    def train(client: Client) -> None:
        client.register({"x": x0_N})
        client.spend(client.rank)
        x_N = client.pull()["x"]
        for _ in range(-(-commits // client.size)):
            client.spend(client.size)
            x_N = client.push_pull({"x": gradient(x_N)})["x"]
        client.barrier()  # an early exit would raise the others' 1/live learning rate

    def on_commit(commit: Commit, values_N: F64) -> None:
        rows.append(keep(values_N.reshape(x0_N.shape)))
        staleness.append(commit.staleness)

    simulate(train, on_commit, consistency="async", workers=workers, optimizer=optimizer)
    expected = [min(t, workers - 1) for t in range(len(staleness))]
    assert staleness == expected, f"staleness: expected {workers - 1} after the start, got {staleness[:100]} ..."
    return np.array(rows)


def run_with_staleness(
    gradient: Callable[[F64], F64],
    x0_N: F64,
    commits: int,
    staleness: str,
    optimizer: str,
    keep: Callable[[F64], Any] = np.copy,
) -> tuple[F64, list[int]]:
    """Run one worker with imposed staleness. Returns rows as in `round_robin`, and each commit's staleness."""
    rows = [keep(x0_N)]
    observed = []

    def train(client: Client) -> None:
        client.register({"x": x0_N})
        x_N = client.pull()["x"]
        for _ in range(commits):
            x_N = client.push_pull({"x": gradient(x_N)})["x"]

    def on_commit(commit: Commit, values_N: F64) -> None:
        rows.append(keep(values_N.reshape(x0_N.shape)))
        observed.append(commit.staleness)

    simulate(train, on_commit, staleness, consistency="async", workers=1, optimizer=optimizer)
    return np.array(rows), observed
