"""Metrics derived from one run: learning curve, final and best value, cost to target, and step time breakdown."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable
from dataclasses import dataclass

import numpy as np

from ps.experiments.config_file import Best, Report
from ps.experiments.results_loader import CellRun, Points
from ps.experiments.statistics import Curve, Floats
from ps.launch.job.system_metrics import MB
from ps.launch.stop_rules import EPOCH_METRIC
from ps.metrics import Histogram, MetricsSnapshot, merge, moved_bytes, series

COSTS = ("seconds", "mb", "commits")


def average_over_ranks(points: Points) -> Floats:
    """Average one metric across ranks: at each row, take the mean of every rank's latest value.

    Only ranks that log the metric count. The result is NaN until each of them has logged a value.
    """
    ranks, column_N = np.unique(points.rank, return_inverse=True)
    latest_R = np.full(len(ranks), np.nan)
    mean_N = np.empty(len(points.value))
    for row, column in enumerate(column_N):
        latest_R[column] = points.value[row]
        mean_N[row] = latest_R.mean()
    return mean_N


def cost(points: Points, name: str) -> Floats:
    """Return a cumulative cost per row: "seconds", "mb" (pushed and pulled by all workers) or "commits" per slice."""
    return points.pushed_mb + points.pulled_mb if name == "mb" else np.asarray(getattr(points, name))


def curve(points: Points, over: str) -> Curve:
    """Return the metric as a function of the cost `over`, keeping only finite values and the last one for each x."""
    value_N, x_N = average_over_ranks(points), cost(points, over)
    keep_N = np.isfinite(value_N) & np.isfinite(x_N)
    value_N, x_N = value_N[keep_N], np.maximum.accumulate(x_N[keep_N])
    last_N = np.append(x_N[1:] > x_N[:-1], True) if len(x_N) else np.zeros(0, np.bool_)
    return x_N[last_N], value_N[last_N]


@dataclass(frozen=True)
class RunMetrics:
    """Summary metrics of one run. None means unavailable or not reached; a NaN `final` means divergence."""

    final: float | None  # the last value of the curve
    best: float | None
    reached: dict[str, float] | None  # each cost at the time when any rank first logged a value meeting the target
    least: dict[str, float]  # seconds and MB of one step: the lower bound used when comparing costs
    step_s: float  # seconds per step of a worker: workers / steps_per_s
    steps_per_s: float  # total over all workers
    moved_gb: float  # pushed and pulled by all workers; NaN if not measured
    epoch_s: float | None  # the mean over workers


def measure(run: CellRun, report: Report) -> RunMetrics:
    """Compute a run's summary metrics for the metric and target in `report`."""
    points = None if run.points is None else run.points.of(report.metric)
    speed = steps_per_s(run)
    value_N = np.zeros(0) if points is None else average_over_ranks(points)
    finite_N = value_N[np.isfinite(value_N)]
    best = np.max if report.best == "max" else np.min
    final = float(value_N[-1]) if len(value_N) else None
    step_s, moved_gb = len(run.outcome.clocks) / speed, _moved_gb(run)
    return RunMetrics(
        final=np.nan if report.metric in run.nonfinite else final,
        best=float(best(finite_N)) if len(finite_N) else None,
        reached=None
        if points is None or report.target is None
        else _costs_to_target(points, report.best, report.target),
        least=_step_costs(run, step_s, moved_gb),
        step_s=step_s,
        steps_per_s=speed,
        moved_gb=moved_gb,
        epoch_s=None if run.points is None else _epoch_s(run.points.of(EPOCH_METRIC)),
    )


def _moved_gb(run: CellRun) -> float:
    """Return the total traffic in GB, as the larger of the workers' final counters and the last logged total.

    Both can undercount: the counters reset when a worker restarts, and the log omits traffic after its last row.
    """
    workers = [snapshot for peer, snapshot in run.peers.items() if peer.startswith("worker:")]
    final_bytes = [sum(moved_bytes(worker)) for worker in workers]
    logged_mb = np.zeros(0) if run.points is None else cost(run.points, "mb")
    estimates = [*([sum(final_bytes) / 1e9] if final_bytes else []), *(logged_mb[np.isfinite(logged_mb)] / 1e3)]
    return max(estimates, default=np.nan)


def steps_per_s(run: CellRun) -> float:
    """Return the total steps per second of all workers, or NaN if unknown.

    Steps are timed from tick to tick, which excludes startup and shutdown. For torch.distributed baselines, the rate
    comes from each rank's first and last logged row.
    """
    snapshots = [
        run.peers[f"worker:{rank}"] for rank in range(len(run.outcome.clocks)) if f"worker:{rank}" in run.peers
    ]
    pairs = [(count_steps(snapshot), total_s(snapshot, "loop")) for snapshot in snapshots]
    if run.points is not None and not any(seconds for _, seconds in pairs):
        masks_RN = [run.points.rank == rank for rank in np.unique(run.points.rank) if rank >= 0]
        pairs = [
            (int(np.ptp(run.points.clock[mask_N])), float(np.ptp(run.points.seconds[mask_N]))) for mask_N in masks_RN
        ]
    rates = [clocks / seconds for clocks, seconds in pairs if clocks and seconds]
    # Assume that workers without measurements run at the mean rate.
    return len(run.outcome.clocks) * float(np.mean(rates)) if rates else np.nan


def _costs_to_target(points: Points, best: Best, target: float) -> dict[str, float] | None:
    reached_N = points.value >= target if best == "max" else points.value <= target
    if not reached_N.any():
        return None
    first = int(np.argmax(reached_N))
    return {name: float(cost(points, name)[first]) for name in COSTS}


def _step_costs(run: CellRun, step_s: float, moved_gb: float) -> dict[str, float]:
    """Return the seconds and MB per step. Use the total run time if no step was timed, as in a one-clock run."""
    clocks = run.outcome.clocks
    seconds = run.outcome.seconds / max([*clocks, 1]) if np.isnan(step_s) else step_s
    return {"seconds": seconds, "mb": moved_gb * 1e3 / max(sum(clocks), 1)}


def _epoch_s(points: Points) -> float | None:
    """Return the seconds per epoch between each rank's first and last logged epoch, averaged over ranks."""
    per_rank = []
    for rank in np.unique(points.rank):
        mask_N = points.rank == rank
        seconds, epochs = (float(np.ptp(column[mask_N])) for column in (points.seconds, points.value))
        if epochs > 0:
            per_rank.append(seconds / epochs)
    return float(np.mean(per_rank)) if per_rank else None


@dataclass(frozen=True)
class StepBreakdown:
    """A worker's mean step time in seconds, split into components.

    Attributes:
        compute_s: Computation in the training script.
        gate_s: Time that a server delayed the worker's pull to wait for other workers.
        rest_s: The remainder: transfer, encoding and applying updates.
    """

    compute_s: float
    gate_s: float
    rest_s: float


def step_breakdown(run: CellRun) -> dict[int, StepBreakdown]:
    """Return the step time breakdown by rank, for workers that timed at least one step.

    Waits on different servers overlap, so the longest one is used, capped at the worker's own measured wait.
    """
    breakdowns: dict[int, StepBreakdown] = {}
    gates = [_gate_s(snapshot) for peer, snapshot in run.peers.items() if peer.startswith("server:")]
    for rank in range(len(run.outcome.clocks)):
        snapshot = run.peers.get(f"worker:{rank}")
        if snapshot is None or not count_steps(snapshot):
            continue
        step_s = total_s(snapshot, "loop") / count_steps(snapshot)  # a snapshot covers only the last incarnation
        clocks = count_steps(snapshot) + 1  # the first clock has no preceding tick and is not timed
        compute_s = total_s(snapshot, "compute") / clocks
        gate_s = max(
            (sum(s for other, s in gate.get(rank, {}).items() if other != rank) for gate in gates), default=0.0
        )
        gate_s = min(gate_s, total_s(snapshot, "wait")) / clocks
        breakdowns[rank] = StepBreakdown(compute_s, gate_s, max(0.0, step_s - compute_s - gate_s))
    return breakdowns


def pull_wait_times(run: CellRun) -> dict[int, dict[int, float]]:
    """Return pull wait times as {blocked rank: {blocking rank: seconds}}, averaged over servers, whose waits overlap.

    A worker blocks on itself while its own push is being applied. Rank -1 stands for any cause other than a worker.
    """
    gates = [_gate_s(snapshot) for peer, snapshot in run.peers.items() if peer.startswith("server:")]
    waits: dict[int, dict[int, float]] = defaultdict(lambda: defaultdict(float))
    for gate in gates:
        for worker, others in gate.items():
            for other, seconds in others.items():
                waits[worker][other] += seconds / len(gates)
    return {worker: dict(others) for worker, others in waits.items()}


def _gate_s(server: MetricsSnapshot) -> dict[int, dict[int, float]]:
    waits: dict[int, dict[int, float]] = defaultdict(dict)
    for (name, labels), histogram in server.histograms.items():
        label_values = dict(labels)
        if name == "gate_wait" and label_values.get("worker", "").isdecimal() and "waited_for" in label_values:
            other = label_values["waited_for"]
            waits[int(label_values["worker"])][int(other) if other.isdecimal() else -1] = histogram.sum
    return waits


def count_steps(worker: MetricsSnapshot) -> int:
    """Return the number of tick-to-tick steps that a worker has timed."""
    return sum(histogram.n for (name, _), histogram in worker.histograms.items() if name == "loop")


def total_s(snapshot: MetricsSnapshot, name: str) -> float:
    """Return the sum of the named histogram over all label values."""
    return sum(histogram.sum for (other, _), histogram in snapshot.histograms.items() if other == name)


def staleness(runs: Iterable[CellRun]) -> Histogram | None:
    """Return the staleness histogram merged over all servers and runs, or None if there is none."""
    servers = merge(snapshot for run in runs for snapshot in run.peers.values())
    return servers.histograms.get(series("staleness"))


def network_mb(snapshot: MetricsSnapshot, direction: str) -> float:
    """Return the MB that a process "sent" or "received", including headers."""
    names = ("push_bytes", "pull_bytes", "factor_bytes", "header_bytes")
    return sum(snapshot.total(name, direction=direction) for name in names) / MB
