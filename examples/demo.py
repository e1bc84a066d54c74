"""A tour of ps: compare three consistency models on four workers, one of which is a straggler.

Trains a small network on handwritten digits under bsp, ssp and async, first in the deterministic simulator (virtual
time) and then as real processes over ZeroMQ (`psctl run examples/digits.py`). Shows live progress, a summary table and
a plot. Finally kills a server and a worker during training to demonstrate fault tolerance.

Run `make demo`, or `pip install -e '.[demo]'` followed by `python examples/demo.py`.
"""

from __future__ import annotations

import argparse
import json
import os
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator
from contextlib import nullcontext, suppress
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

os.environ["OPENBLAS_NUM_THREADS"] = os.environ["OMP_NUM_THREADS"] = "1"  # a fixed count keeps sums reproducible

from digits import (  # type: ignore[import-not-found]  # sibling module
    HIDDEN,
    Data,
    accuracy,
    gradients,
    initial_values,
    load,
)
from matplotlib.figure import Figure
from rich import box
from rich.console import Console, Group
from rich.live import Live
from rich.progress import BarColumn, Progress, TextColumn
from rich.table import Table

import ps
from ps.metrics import Histogram, MetricsSnapshot, merge, series

MODELS = ("bsp", "ssp:staleness=3", "async")
LR = 1.0  # shared by all three models: it applies to the mean gradient over all workers per clock
STEP_S = 0.010  # compute time per step: simulated in virtual time, a sleep in real processes
POINTS = 30  # evaluations per run in virtual time
DIGITS = Path(__file__).with_name("digits.py")  # training script for the real processes
SURVIVE = Path(__file__).with_name("survive.py")


# ---- Simulated runs ----
@dataclass
class SimulatedRun:
    """The settings and results of one consistency model's run in virtual time."""

    model: str
    steps: int  # total over all workers
    curve: list[tuple[float, float]] = field(default_factory=list)  # virtual seconds, test accuracy
    virtual_s: float = 0.0
    wall_s: float = 0.0
    metrics: list[tuple[str, MetricsSnapshot]] = field(default_factory=list)
    checksum: str = ""

    @property
    def staleness(self) -> Histogram | None:  # over all pushes and servers
        return merge(snapshot for _, snapshot in self.metrics).histograms.get(series("staleness"))


def train(
    client: ps.Client, cluster: ps.LocalCluster, run: SimulatedRun, step_ids: Iterator[int], data: Data, slow: float
) -> None:
    """Run one worker's training loop, which is the same for every consistency model."""
    client.register(initial_values(data.train[0].shape[1], client.seed))
    step_s = STEP_S * slow if client.rank == client.size - 1 else STEP_S
    batches = ps.data.shard(data.train, client, batch=data.batch, epochs=run.steps)  # outlasts step_ids
    # Workers draw steps from one shared iterator, so every consistency model does the same total work.
    for step, (images, labels) in zip(step_ids, batches, strict=False):
        params = client.pull()  # may block, depending on the consistency model
        if step % max(1, run.steps // POINTS) == 0:  # takes no virtual time
            run.curve.append((cluster.status()["virtual_seconds"], accuracy(params, data.test)))
        grads, _ = gradients(params, images, labels)
        client.spend(step_s)  # advance virtual time, independently of this machine's speed
        client.push(grads, weight=len(labels))
        client.tick()
    client.barrier()  # wait until all workers' pushes are applied


def run_simulated(run: SimulatedRun, data: Data, view: ProgressView, args: argparse.Namespace) -> None:
    """Train on a simulated cluster and store the results in `run`."""
    options: dict[str, Any] = {"consistency": run.model, "optimizer": f"sgd:lr={LR}", "seed": args.seed}
    step_ids, started = iter(range(run.steps)), time.monotonic()
    with ps.LocalCluster(args.servers, args.workers, **options) as cluster:
        cluster.start(lambda client: train(client, cluster, run, step_ids, data, args.slow))
        show_virtual(run, view, cluster.status())
        while not poll_cluster(cluster):
            run.metrics = cluster.metrics()
            show_virtual(run, view, cluster.status())
        cluster.results()  # re-raises worker exceptions
        status = cluster.status()
        run.wall_s, run.virtual_s = time.monotonic() - started, status["virtual_seconds"]
        run.metrics, run.checksum = cluster.metrics(), cluster.checksum()
        run.curve.append((run.virtual_s, accuracy(cluster.pull(), data.test)))
        show_virtual(run, view, status)


def poll_cluster(cluster: ps.LocalCluster) -> bool:
    """Wait up to 0.1 s and return whether the run has finished."""
    with suppress(ps.DeadlineError):
        cluster.results(timeout=0.1)
        return True
    return cluster.status()["stopped"] is not None


# ---- Multi-process runs ----
@dataclass
class ProcessRun:
    """The progress of one `psctl run`, read from its run.jsonl."""

    model: str
    clocks: list[int]  # completed clocks per worker
    curve: list[tuple[float, float]] = field(default_factory=list)  # seconds of training, test accuracy
    seconds: float = 0.0  # training time last logged by worker 0
    wall_s: float = 0.0  # including startup and shutdown

    @property
    def name(self) -> str:
        return f"{self.model}, processes"

    @property
    def fastest_clock(self) -> int:  # highest clock, excluding the straggler (the last worker)
        return max(self.clocks[:-1], default=self.clocks[-1])

    def add_row(self, row: dict[str, Any]) -> None:
        """Update the progress from one row of run.jsonl."""
        if row.get("event") == "end":
            self.clocks = row["clocks"]
        elif row.get("rank") is not None:  # a metric logged by a worker
            self.clocks[row["rank"]] = row["clock"]
            if row["name"] == "seconds":
                self.seconds = row["value"]
            elif row["name"] == "accuracy":
                self.curve.append((self.seconds, row["value"]))


def psctl_run(model: str, logs: str, args: argparse.Namespace) -> list[str]:
    """Build a `psctl run` command that stops once worker 0 has logged `args.seconds` of training time."""
    flags = {"servers": args.servers, "workers": args.workers, "consistency": model, "optimizer": f"sgd:lr={LR}"}
    run_flags = {"seed": args.seed, "stop-when": f"seconds>={args.seconds}", "log-dir": logs}
    script = [str(DIGITS), "--epochs=1000000", f"--slow={args.slow}", f"--step-ms={1000 * STEP_S}"]
    psctl = [sys.executable, "-m", "ps.cli.main", "run", "--quiet"]
    return [
        *psctl,
        *(f"--{name}={value}" for name, value in (flags | run_flags).items()),
        *script,
        *([f"--data={args.data}"] if args.data else []),
    ]


def follow_log(logs: Path) -> Iterator[list[dict[str, Any]]]:
    """Follow run.jsonl forever, yielding the rows added since the previous poll (none until the file exists)."""
    while not (paths := list(logs.glob("*/run.jsonl"))):
        yield []
    with paths[0].open() as log_file:
        partial_line = ""
        while True:
            *lines, partial_line = (partial_line + log_file.read()).split("\n")
            yield [json.loads(line) for line in lines]


def run_processes(run: ProcessRun, view: ProgressView, args: argparse.Namespace) -> None:
    """Train with real processes and store the results in `run`. If psctl fails, exit with its output."""
    logs = tempfile.TemporaryDirectory(ignore_cleanup_errors=True)
    started, finished, devnull = time.monotonic(), False, subprocess.DEVNULL
    with logs as folder, tempfile.TemporaryFile("w+") as output:
        rows = follow_log(Path(folder))
        with subprocess.Popen(psctl_run(run.model, folder, args), stdin=devnull, stdout=output, stderr=output) as psctl:
            try:
                while not finished:
                    finished = poll_process(psctl)  # check before reading, so that the final rows are not missed
                    for row in next(rows):
                        run.add_row(row)
                    run.wall_s = time.monotonic() - started
                    show_processes(run, view, 1.0 if finished else min(0.99, run.seconds / args.seconds))
            except BaseException:
                psctl.terminate()  # psctl stops its child processes
                psctl.wait()
                raise
        if psctl.returncode:
            output.seek(0)
            sys.exit(f"demo: psctl run failed with exit code {psctl.returncode}:\n{output.read()}")


def run_with_failures(args: argparse.Namespace) -> None:
    """Run survive.py, which kills a server and a worker during training. Exit if it fails."""
    flags = ["--servers=1", "--workers=2", "--replicas=2", "--max-restarts=1", "--consistency=async"]
    with tempfile.TemporaryDirectory(ignore_cleanup_errors=True) as logs:
        psctl = [sys.executable, "-m", "ps.cli.main", "run", "--quiet", *flags, f"--log-dir={logs}"]
        data = [f"--data={args.data}"] if args.data else []
        if code := subprocess.run([*psctl, str(SURVIVE), *data], stdin=subprocess.DEVNULL, check=False).returncode:
            sys.exit(f"demo: psctl run failed with exit code {code}")


def poll_process(child: subprocess.Popen[bytes]) -> bool:
    """Wait up to 0.1 s and return whether the process has exited."""
    with suppress(subprocess.TimeoutExpired):
        child.wait(0.1)
    return child.returncode is not None


# ---- Output ----
class ProgressView:
    """Live progress bars, or one line per 25% of progress if stdout is not a terminal."""

    def __init__(self, console: Console, names: list[str]) -> None:
        name, note = TextColumn("{task.description}"), TextColumn("{task.fields[note]}")
        self.width = max(map(len, names))
        self.bars = Progress(name, BarColumn(20), note, console=console)
        self.bar = {name: self.bars.add_task(f"{name:{self.width}}", total=1.0, note="") for name in names}
        self.live = Live(self.bars, console=console) if console.is_interactive and sys.stdout.isatty() else None
        self.quarter = dict.fromkeys(names, 0)  # last quarter printed

    def show(self, name: str, fraction: float, note: str, clocks: list[int], *extra_lines: str) -> None:
        """Display a run's completed fraction and each worker's clock."""
        note = f"{fraction:4.0%} {note}"
        if self.live is not None:
            rows = [f"  worker {rank}: clock {c:4}, {max(clocks) - c:3} behind" for rank, c in enumerate(clocks)]
            self.bars.update(self.bar[name], completed=fraction, note=note)
            self.live.update(self.bars if fraction >= 1 else Group(self.bars, *rows, *extra_lines), refresh=True)
        elif int(4 * fraction) > self.quarter[name]:
            self.quarter[name] = int(4 * fraction)
            print(f"{name:{self.width}} {note}, clocks {' '.join(map(str, clocks))}", flush=True)


def show_virtual(run: SimulatedRun, view: ProgressView, status: dict[str, Any]) -> None:
    clocks = [worker["clock"] for worker in status["workers"]]
    note = f"{status['virtual_seconds']:6.2f} virtual s" + (f", accuracy {run.curve[-1][1]:.1%}" if run.curve else "")
    staleness = run.staleness
    extra_lines = (
        [f"  staleness so far: median {staleness.percentile(50):g}, max {staleness.max:g} commits"] if staleness else []
    )
    view.show(run.model, sum(clocks) / run.steps, note, clocks, *extra_lines)


def show_processes(run: ProcessRun, view: ProgressView, fraction: float) -> None:
    note = f"{run.seconds:6.2f} s, accuracy {run.curve[-1][1]:.1%}" if run.curve else "starting"
    view.show(run.name, fraction, note, run.clocks)


def format_waits(run: SimulatedRun) -> str:
    """Summarize how long workers were blocked by other workers, from server metrics. Short waits are omitted."""
    waited: dict[str, dict[str, float]] = {}  # blocking rank -> blocked rank -> virtual seconds
    for _, snapshot in run.metrics:
        for (name, labels), histogram in snapshot.histograms.items():
            if name == "gate_wait" and histogram.sum > 0.05 + run.virtual_s / 100:
                wait_s = waited.setdefault(dict(labels)["waited_for"], {})
                worker = dict(labels)["worker"]  # waits on different servers overlap, so take the maximum
                wait_s[worker] = max(histogram.sum, wait_s.get(worker, 0.0))
    means = {
        blocker: f"{sum(wait_s.values()) / len(wait_s):.1f} s" + " each" * (len(wait_s) > 1)
        for blocker, wait_s in waited.items()
    }
    ranks = {blocker: ",".join(sorted(wait_s, key=int)) for blocker, wait_s in waited.items()}
    return (
        "\n".join(f"{ranks[blocker]} waited\n{means[blocker]} for {blocker}" for blocker in sorted(waited, key=int))
        or "none"
    )


def results_table(runs: list[SimulatedRun], process_runs: list[ProcessRun]) -> Table:
    """Build the results table, with one column per consistency model."""
    table = Table("simulator", *(run.model for run in runs), box=box.SIMPLE_HEAD)
    workers = [merge(snapshot for peer, snapshot in run.metrics if peer.startswith("worker:")) for run in runs]
    staleness = [[run.staleness.percentile(p) for p in (50, 95, 100)] if run.staleness else [] for run in runs]
    table.add_row("test accuracy", *(f"{run.curve[-1][1]:.1%}" for run in runs))
    table.add_row("virtual seconds", *(f"{run.virtual_s:.2f}" for run in runs))
    table.add_row("wall seconds", *(f"{run.wall_s:.2f}" for run in runs))
    for name, metric, direction in (
        ("payload pushed", "push_bytes", "sent"),
        ("payload pulled", "pull_bytes", "received"),
    ):
        table.add_row(name, *(f"{peers.total(metric, direction=direction) / 1e6:.1f} MB" for peers in workers))
    table.add_row(
        "staleness (commits)\np50 / p95 / max",
        *(" / ".join(f"{n:g}" for n in percentiles) for percentiles in staleness),
    )
    table.add_row("blocked workers\n(virtual seconds)", *map(format_waits, runs))
    table.add_row("checksum", *(run.checksum for run in runs), end_section=True)
    if process_runs:
        table.add_row("[bold]real processes (ZeroMQ)[/]")
        table.add_row("test accuracy", *(f"{run.curve[-1][1]:.1%}" if run.curve else "none" for run in process_runs))
        table.add_row("training seconds", *(f"{run.seconds:.2f}" for run in process_runs))
        table.add_row("total wall seconds", *(f"{run.wall_s:.2f}" for run in process_runs))
        table.add_row("fastest worker's clocks", *(str(run.fastest_clock) for run in process_runs))
        table.add_row("straggler's clocks", *(str(run.clocks[-1]) for run in process_runs))
    return table


Curves = list[tuple[str, list[tuple[float, float]]]]  # model, (seconds, accuracy)


def plot(curves_by_mode: dict[str, Curves], title: str, path: Path) -> None:
    """Plot accuracy against time, with one panel per execution mode."""
    figure = Figure(figsize=(2 + 7 * len(curves_by_mode), 5), dpi=150, layout="constrained")
    figure.suptitle(title)
    panels = figure.subplots(1, len(curves_by_mode), squeeze=False)[0]
    for axes, (label, curves) in zip(panels, curves_by_mode.items(), strict=True):
        styles = ("o-#0072B2", "s-#D55E00", "^-#009E73")  # Okabe-Ito palette
        for (model, curve), style in zip(curves, styles, strict=True):
            seconds, accuracies = zip(*(curve or [(0.0, 0.0)]), strict=True)
            name = f"{model}: {accuracies[-1]:.1%} after {seconds[-1]:.1f} s"
            axes.plot(seconds, accuracies, style[:2], color=style[2:], markersize=4, label=name)
        axes.set(xlabel=label, ylabel="test accuracy", ylim=(0.6, 1.0))
        axes.yaxis.set_major_formatter("{x:.0%}")
        axes.grid(alpha=0.3)
        axes.legend(loc="lower right")
    figure.savefig(path)


# ---- Command line ----
def parse_args(argv: list[str] | None) -> argparse.Namespace:
    parser = argparse.ArgumentParser(prog="demo", description=__doc__)
    add = parser.add_argument
    add("--data", type=Path, metavar="DIR", help="MNIST folder or its parent (default: scikit-learn's digits)")
    add("--seed", type=int, default=1, help="random seed; equal seeds give equal checksums (default %(default)s)")
    add("--epochs", type=int, help="passes over the data (default 16 for digits, 3 for MNIST)")
    add("--servers", type=int, default=2, help="number of parameter servers (default %(default)s)")
    add("--workers", type=int, default=4, help="number of workers; the last is slow (default %(default)s)")
    add("--slow", type=float, default=4.0, metavar="X", help="slowdown of the last worker (default %(default)g)")
    add("--seconds", type=float, default=3.0, metavar="S", help="time per multi-process run; 0 skips (default 3)")
    add("--out", type=Path, default="demo-accuracy.png", metavar="PNG", help="output plot (default %(default)s)")
    args = parser.parse_args(argv)
    bounds = {"seed": (0, 2**32), "epochs": (1, 1000), "servers": (1, 64), "workers": (1, 16), "slow": (1, 1000)}
    bounds["seconds"] = (0, 3600)
    for name, (low, high) in bounds.items():
        value = getattr(args, name)
        if value is not None and not low <= value <= high:
            sys.exit(f"demo: --{name}: expected a number from {low} to {high}, got {value}")
    if args.out.suffix != ".png" or not args.out.resolve().parent.is_dir():
        sys.exit(f"demo: --out: expected a .png file in a folder that exists, got {str(args.out)!r}")
    return args


def main(argv: list[str] | None = None) -> None:
    args = parse_args(argv)
    data = load(args.data)
    examples, features = data.train[0].shape
    steps_per_worker = ps.data.steps_per_epoch(examples, args.workers, data.batch) * (args.epochs or data.epochs)
    runs = [SimulatedRun(model, steps_per_worker * args.workers) for model in MODELS]
    process_runs = [ProcessRun(model, [0] * args.workers) for model in MODELS if args.seconds]
    slowest = f"worker {args.workers - 1} is {args.slow:g}x slower" if args.slow > 1 else "no straggler"
    console = Console(highlight=False)
    console.print(
        f"{data.name}: {examples:,} training and {len(data.test[1]):,} test images; network {features}-{HIDDEN}-10\n"
        f"{args.servers} servers, {args.workers} workers, {slowest}; learning rate {LR:g}\n"
        f"Simulator (virtual time, deterministic): {runs[0].steps:,} steps per consistency model\n"
        f"Real processes (ZeroMQ, compute emulated by sleeping): {args.seconds:g} s per model\n"
    )
    view = ProgressView(console, [run.model for run in runs] + [run.name for run in process_runs])
    with view.live or nullcontext():
        for run in runs:
            run_simulated(run, data, view, args)
        for child in process_runs:
            run_processes(child, view, args)
    curves_by_mode = {"virtual seconds": [(run.model, run.curve) for run in runs]}
    if process_runs:
        curves_by_mode["training seconds (real processes)"] = [(child.model, child.curve) for child in process_runs]
    plot(curves_by_mode, f"{data.name}, {args.workers} workers, {slowest}", args.out)
    console.print(results_table(runs, process_runs), f"plot: {args.out.resolve()}\n", sep="\n", soft_wrap=True)
    console.print(explain_results(runs, process_runs))
    if process_runs:
        console.print("\nKilling a server and a worker during training (examples/survive.py):")
        run_with_failures(args)


def explain_results(runs: list[SimulatedRun], process_runs: list[ProcessRun]) -> str:
    """Explain the results table in a few sentences."""
    bsp, ssp, asynchronous = (f"{run.virtual_s:.1f}" for run in runs)
    text = (
        f"The same {runs[0].steps:,} steps took {bsp} virtual seconds under bsp (every step waits for the slowest "
        f"worker), {ssp} under ssp (others may run 3 clocks ahead), and {asynchronous} under async (no waiting).\n"
    )
    if process_runs:
        bsp, ssp, asynchronous = (f"{sum(run.clocks)}" for run in process_runs)
        text += (
            f"In equal time, real processes ran {bsp} steps under bsp, {ssp} under ssp, {asynchronous} under async.\n"
        )
    return text + "Try --slow 1, --slow 16, --workers 8, or --data DIR for MNIST. Then read examples/first_steps.py."


if __name__ == "__main__":
    try:
        main()
    except KeyboardInterrupt:
        sys.exit("demo: interrupted")
