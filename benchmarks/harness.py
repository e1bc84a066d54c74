"""The benchmark harness, which runs every `bench_*` function in `benchmarks/bench_*.py` at smoke or full size.

    def bench_topk_encode(bench: Bench) -> None:
        grad_N = seeded_normal(bench.size(smoke=1_000, full=25_000_000))  # elements
        with bench.timed(bytes_moved=grad_N.nbytes):
            frame = compressor("topk:ratio=0.01").encode(grad_N)
        bench.check(checksum(frame.index_K, frame.value_K))

A function is called once in smoke mode, which the tests use, and REPEATS_FULL times in full mode. Each call times one
block and reports one checksum, which must be identical across calls. `raw/memcpy` always runs first, and byte rates are
also shown relative to it, unless a benchmark names another baseline.
"""

from __future__ import annotations

import argparse
import importlib
import inspect
import json
import os
import platform
import statistics
import zlib
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field
from pathlib import Path
from time import perf_counter
from typing import Any

import numpy as np
from numpy.typing import NDArray

from ps.experiments.provenance import cpu_model, run_git
from ps.kernels import ACTIVE_BACKEND

FOLDER = Path(__file__).resolve().parent
REPEATS_FULL = 7
BASELINE = "raw/memcpy"


class BenchError(Exception):
    """A benchmark misused the harness or produced an incorrect or inconsistent result."""


@dataclass
class Bench:
    """The context for one call of a `bench_*` function. It selects problem sizes and records the measurement."""

    full: bool
    sizes: list[int] = field(default_factory=list)
    seconds: float | None = None
    bytes_moved: int = 0
    events: int = 0
    against: str = BASELINE
    checksum: int | None = None

    def size(self, *, smoke: int, full: int) -> int:
        """Return and record the problem size for the current mode. The caller defines the unit."""
        self.sizes.append(full if self.full else smoke)
        return self.sizes[-1]

    @contextmanager
    def timed(self, *, bytes_moved: int = 0, events: int = 0, against: str = BASELINE) -> Iterator[None]:
        """Time the enclosed block.

        Args:
            bytes_moved: Payload bytes processed, each counted once.
            events: Operations performed, such as pushes or messages.
            against: The benchmark whose rate is the baseline for this one.
        """
        if self.seconds is not None:
            raise BenchError("A benchmark must contain exactly one timed() block. Split it into two functions.")
        self.bytes_moved, self.events, self.against = bytes_moved, events, against
        start = perf_counter()
        yield
        self.seconds = perf_counter() - start

    def check(self, checksum: int) -> None:
        """Record the checksum of the result. Call this outside the timed block."""
        self.checksum = checksum


@dataclass(frozen=True)
class Result:
    """The timings of one benchmark. `rate` is bytes or events per second at the median time, or 0 without either."""

    name: str
    sizes: list[int]
    seconds: list[float]
    bytes_moved: int
    events: int
    checksum: int
    against: str = BASELINE

    @property
    def median_s(self) -> float:
        return statistics.median(self.seconds)

    @property
    def rate(self) -> float:
        return (self.bytes_moved or self.events) / self.median_s


Function = Callable[[Bench], None]


def seeded_normal(size: int, seed: int = 0) -> NDArray[np.float32]:
    """Return reproducible standard normal samples."""
    return np.random.default_rng(seed).standard_normal(size, dtype=np.float32)


def checksum(*parts: NDArray[Any] | bytes) -> int:
    """Return the CRC-32 of the concatenated bytes of all arguments."""
    crc = 0
    for part in parts:
        data = part if isinstance(part, bytes) else np.ascontiguousarray(part).reshape(-1).view(np.uint8).data
        crc = zlib.crc32(data, crc)
    return crc


def suites() -> list[str]:
    """Return the suite names: NAME for each benchmarks/bench_NAME.py."""
    return sorted(path.stem.removeprefix("bench_") for path in FOLDER.glob("bench_*.py"))


def collect() -> dict[str, Function]:
    """Return all benchmark functions by `suite/name`, with the baseline first."""
    benchmarks: dict[str, Function] = {}
    for suite in suites():
        module = importlib.import_module(f"benchmarks.bench_{suite}")
        for name, function in vars(module).items():
            if name.startswith("bench_") and inspect.isfunction(function) and function.__module__ == module.__name__:
                benchmarks[f"{suite}/{name.removeprefix('bench_')}"] = function
    return dict(sorted(benchmarks.items(), key=lambda item: item[0] != BASELINE))


def select(benchmarks: Mapping[str, Function], only: Sequence[str]) -> dict[str, Function]:
    """Return the baseline and the benchmarks that `only` names by suite, function or `suite/function`.

    Raises:
        BenchError: A name matches no benchmark.
    """
    wanted = {BASELINE}
    for name in only:
        matches = {key for key in benchmarks if name in (key, *key.split("/"))}
        if not matches:
            raise BenchError(f"--only: expected a suite or one of {', '.join(benchmarks)}, got {name!r}")
        wanted |= matches
    return {key: function for key, function in benchmarks.items() if key in wanted or not only}


def measure(name: str, function: Function, *, full: bool) -> Result:
    """Run a benchmark in smoke or full mode. Raise BenchError if it is incomplete or its checksums differ."""
    seconds: list[float] = []
    last: Bench | None = None
    for _ in range(REPEATS_FULL if full else 1):
        bench = Bench(full)
        function(bench)
        if bench.seconds is None or bench.checksum is None:
            raise BenchError(f"{name}: A benchmark must contain exactly one timed() block and call check().")
        if last is not None and bench.checksum != last.checksum:
            raise BenchError(f"{name}: expected the checksum {last.checksum:08x} again, got {bench.checksum:08x}")
        seconds.append(bench.seconds)
        last = bench
    assert last is not None and last.checksum is not None
    return Result(name, last.sizes, seconds, last.bytes_moved, last.events, last.checksum, last.against)


def describe_machine() -> dict[str, str]:
    """Describe the hardware, software and commit, which must accompany published results."""
    return {
        "cpu": f"{cpu_model()}, {os.cpu_count()} cores",
        "system": platform.platform(),
        "python": platform.python_version(),
        "numpy": np.__version__,
        "kernels": ACTIVE_BACKEND,
        "commit": run_git(FOLDER, "describe", "--always", "--dirty", "--exclude=*") or "unknown",
    }


def format_row(result: Result, baseline: Result | None) -> str:
    """Format one row of the results table, with the rate relative to `baseline`."""
    times = "".join(f"{seconds * 1e3:11.3f}" for seconds in (result.median_s, min(result.seconds), max(result.seconds)))
    rate = relative = ""
    if result.bytes_moved:
        rate = f"{result.rate / 1e9:.2f} GB/s"
        relative = f"{result.rate / baseline.rate:.3f}" if baseline else ""
    elif result.events:
        rate = f"{result.rate:,.0f} /s"
    return f"{result.name:<40}{times}{rate:>16}{relative:>10}  {result.checksum:08x}"


def main(argv: Sequence[str] | None = None) -> int:
    """Run the selected benchmarks, printing each result as soon as it is measured."""
    parser = argparse.ArgumentParser(prog="python -m benchmarks", description="Run the ps benchmarks.")
    parser.add_argument("--smoke", action="store_true", help="run each benchmark once at a tiny size")
    parser.add_argument("--only", metavar="NAME", action="append", default=[], help="suite, function or suite/function")
    parser.add_argument("--json", metavar="FILE", type=Path, help="also write all timings and checksums to FILE")
    args = parser.parse_args(argv)
    try:
        selected = select(collect(), args.only)
    except BenchError as error:
        parser.error(str(error))
    environment = describe_machine()
    print("\n".join(f"{key + ':':<8} {value}" for key, value in environment.items()))
    heads = "".join(f"{head:>11}" for head in ("median ms", "min ms", "max ms"))
    print(f"\n{'benchmark':<40}{heads}{'rate':>16}{'x raw':>10}  checksum")
    results: dict[str, Result] = {}
    for name, function in selected.items():
        results[name] = measure(name, function, full=not args.smoke)
        print(format_row(results[name], results.get(results[name].against)), flush=True)
    if args.json:
        rows = [{**vars(result), "median_s": result.median_s, "rate": result.rate} for result in results.values()]
        report = {"machine": environment, "mode": "smoke" if args.smoke else "full", "results": rows}
        args.json.write_text(json.dumps(report, indent=1) + "\n", encoding="utf-8")
    return 0
