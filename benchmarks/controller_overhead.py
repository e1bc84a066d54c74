"""Controller overhead: the step time with a data lease and a barrier every 1, 8 or 64 clocks, or never.

python -m benchmarks.controller_overhead      # 64 simulated workers, then 8 processes
"""

from __future__ import annotations

import argparse
import json
import os
import statistics
import subprocess
import sys
from collections.abc import Iterable
from tempfile import TemporaryDirectory
from typing import Any

import numpy as np

import ps
from ps.config import RunConfig
from ps.sim.simulator import Simulator

GROUPS = 0, 64, 8, 1  # clocks between controller requests; 0 means never
COMPUTE_S = 0.002  # per step


def train(client: ps.Client, group: int, clocks: int) -> float:
    """Return the milliseconds per clock of a loop that leases data and enters a barrier every `group` clocks."""
    client.register({"w": np.zeros(8, np.float32)})
    grad, start, first = np.ones(8, np.float32), client.now, client.clock
    batches: Iterable[Any] = range(clocks)
    if group:
        batches = ps.data.leased(clocks * client.size, client, batch=1, epochs=1, lease=group)
    for _ in batches:
        client.spend(COMPUTE_S)
        client.push_pull({"w": grad})
        if group and client.clock % group == 0 and client.clock < clocks:  # later clocks are idle on some workers
            client.barrier()
    return 1e3 * (client.now - start) / (client.clock - first)


def run_simulated(group: int, clocks: int, workers: int) -> float:
    with ps.LocalCluster(workers=workers, seed=1) as cluster:
        return float(cluster.run(lambda client: train(client, group, clocks))[0])


def run_with_membership_changes(workers: int) -> tuple[float, float, float]:
    """Return worker 0's step time in ms: the median, the maximum during a join, and the maximum during a loss."""
    step_ms: list[float] = []

    def body(client: ps.Client) -> None:
        client.register({"w": np.zeros(8, np.float32)})
        while client.clock < 90:
            start = client.now
            client.spend(COMPUTE_S)
            client.push_pull({"w": np.ones(8, np.float32)})
            if client.rank == 0:
                step_ms.append(1e3 * (client.now - start))
                if client.clock == 30:
                    simulator.run_worker(workers, body)
                elif client.clock == 60:
                    simulator.kill_worker(1)

    simulator = Simulator(RunConfig.check({"workers": workers}), seed=1)
    for rank in range(workers):
        simulator.run_worker(rank, body)
    simulator.run()
    return statistics.median(step_ms), max(step_ms[30:60]), max(step_ms[60:])


def run_processes(group: int, clocks: int, workers: int) -> float:
    run = [sys.executable, "-m", "ps.cli.main", "run", "--workers", str(workers), "--quiet"]
    script = [__file__, "--clocks", str(clocks), "--group", str(group)]
    with TemporaryDirectory() as logs:
        result = subprocess.run([*run, "--log-dir", logs, *script], capture_output=True, text=True, check=True)
    return float(json.loads(result.stdout.strip().rpartition("] ")[2]))


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--clocks", type=int, default=256, help="clocks per worker; must be a multiple of 64")
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--group", type=int, help="internal: the group size for a worker process")
    args = parser.parse_args()
    if "PS_CONTROLLER" in os.environ:
        with ps.connect() as client:
            ms = train(client, args.group, args.clocks)
            if client.rank == 0:
                print(json.dumps(ms), flush=True)
        return
    for group in GROUPS:
        print(f"64 workers, virtual time, group {group:2}: {run_simulated(group, args.clocks, 64):6.2f} ms/clock")
    median, joins, lost = run_with_membership_changes(64)
    print(f"64 workers, virtual time: {median:.2f} ms/clock, {joins:.2f} during a join, {lost:.2f} during a loss")
    timings: dict[int, list[float]] = {group: [] for group in GROUPS}
    for _ in range(args.rounds):
        for group, times in timings.items():
            times.append(run_processes(group, args.clocks, 8))
    for group, times in timings.items():
        spread = f"{min(times):.2f} to {max(times):.2f}"
        print(f" 8 processes, group {group:2}: {statistics.median(times):6.2f} ms/clock ({spread})")


if __name__ == "__main__":
    main()
