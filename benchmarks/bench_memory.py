"""Peak resident memory of an in-process cluster, checked against the formula in docs/operations/sizing.md.

Each case runs in a new interpreter. Its peak is the final VmHWM minus the resident size before the cluster was created
(Linux only). A peak above the formula plus SLACK fails the benchmark. The reported time includes interpreter startup
and is not meaningful; `python -m benchmarks.bench_memory` prints the memory results.
"""

from __future__ import annotations

import gc
import json
import statistics
import subprocess
import sys
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import numpy as np

import ps
from benchmarks.harness import FOLDER, REPEATS_FULL, Bench, BenchError, Function
from ps.config import RunConfig
from ps.types import Array

MB = 1 << 20
SLACK = 64 * MB  # scratch blocks, single-slice buffers, thread stacks, Python objects, heap fragmentation
PARAMETERS = 10
STEPS = 4  # the peak occurs in step two, when old parameters are still alive during a pull


@dataclass(frozen=True)
class Case:
    """A configuration to measure. `reuse` pulls into existing arrays; without `pulls`, only the first clock pulls."""

    consistency: str
    workers: int = 1
    optimizer: str = "sgd:lr=0.125"
    reuse: bool = False
    pulls: bool = True

    def peak(self, model: int) -> int:
        """Return the predicted peak memory in bytes for a model of `model` bytes."""
        config = RunConfig.check({"consistency": self.consistency, "optimizer": self.optimizer})
        script_copies = 2 + (not self.reuse)  # gradients, parameters, and the previous parameters during a pull
        frames = 1 if self.pulls else config.inflight_clocks
        server = 1 + len(config.rule().state)
        replies = self.workers - 1 if self.consistency == "async" else 0  # in flight while a push commits
        return model * (self.workers * (script_copies + frames) + server + replies)


CASES = {
    "bsp_1": Case("bsp"),
    "bsp_1_adam": Case("bsp", optimizer="adam:lr=0.125", reuse=True),
    "bsp_2": Case("bsp", workers=2),
    "async_1": Case("async"),
    "async_1_unpulled": Case("async", reuse=True, pulls=False),
    "async_2": Case("async", workers=2),
}


def run(name: str, megabytes: int) -> dict[str, Any]:
    """Run a case in a new interpreter and return its peak memory and checksum."""
    command = [sys.executable, "-m", "benchmarks.bench_memory", name, str(megabytes)]
    result = subprocess.run(command, cwd=FOLDER.parent, check=True, capture_output=True, text=True)
    report: dict[str, Any] = json.loads(result.stdout)
    return report


def memory_benchmark(name: str) -> Function:
    """Create a benchmark that fails if the case uses more memory than predicted."""

    def bench_peak(bench: Bench) -> None:
        case, megabytes = CASES[name], bench.size(smoke=1, full=200)
        with bench.timed(bytes_moved=case.workers * STEPS * (1 + case.pulls) * megabytes * MB):
            report = run(name, megabytes)
        allowed = case.peak(megabytes * MB) + SLACK
        if report["peak"] > allowed:
            raise BenchError(f"{name}: expected a peak of at most {allowed} bytes, got {report['peak']}")
        bench.check(int(report["checksum"], 16))

    return bench_peak


bench_bsp_1 = memory_benchmark("bsp_1")
bench_bsp_1_adam = memory_benchmark("bsp_1_adam")
bench_bsp_2 = memory_benchmark("bsp_2")
bench_async_1 = memory_benchmark("async_1")
bench_async_1_unpulled = memory_benchmark("async_1_unpulled")
bench_async_2 = memory_benchmark("async_2")


# ---- Subprocess ----


def resident(field: str) -> int:
    """Return a memory field of /proc/self/status in bytes."""
    lines = Path("/proc/self/status").read_text(encoding="ascii").splitlines()
    return next(int(line.split()[1]) * 1024 for line in lines if line.startswith(field + ":"))


def train_and_measure(case: Case, megabytes: int) -> dict[str, Any]:
    """Train and measure the peak. All values are exact in binary, so the arrival order cannot change the result."""
    before = resident("VmRSS")

    def filled(value: float) -> dict[str, Array]:
        elements = megabytes * MB // 4 // PARAMETERS
        return {f"w{i}": np.full(elements, value, np.float32) for i in range(PARAMETERS)}

    def train(client: ps.Client) -> None:
        params = client.register(filled(0.5))
        grads = filled(0.25)
        for step in range(STEPS):
            if case.pulls or step == 0:
                params = client.pull(out=params if case.reuse else None)
            client.push(grads)
            client.tick()
        client.barrier()

    with ps.LocalCluster(workers=case.workers, consistency=case.consistency, optimizer=case.optimizer) as cluster:
        cluster.run(train)
        peak = resident("VmHWM") - before  # the checksum below copies everything
        return {"peak": peak, "checksum": cluster.checksum()}


def main(arguments: list[str]) -> int:
    """Run one case in this process if given its name and size in MB; otherwise print a table of all cases."""
    if arguments:
        case = CASES[arguments[0]]
        train_and_measure(case, 1)  # warm up to exclude one-time allocations
        gc.collect()
        print(json.dumps(train_and_measure(case, int(arguments[1]))))
        return 0
    megabytes = 200
    print(f"{megabytes} MB of float32\ncase                formula MB  median MB  min MB  max MB  median/formula")
    for name, case in CASES.items():
        formula = case.peak(megabytes * MB) / MB
        peaks = [run(name, megabytes)["peak"] / MB for _ in range(REPEATS_FULL)]
        median = statistics.median(peaks)
        spread = f"{median:>11.0f}{min(peaks):>8.0f}{max(peaks):>8.0f}"
        print(f"{name:<20}{formula:>10.0f}{spread}{median / formula:>16.3f}", flush=True)
    return 0


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
