"""Aggregation of each arm's runs over seeds."""

from __future__ import annotations

import math
from collections.abc import Iterable, Sequence
from dataclasses import dataclass

import numpy as np

from ps.experiments.cells import Settings, expand_arms, format_setting
from ps.experiments.config_file import Experiment
from ps.experiments.results_loader import AXES, CellRun, Results
from ps.experiments.run_metrics import RunMetrics, measure

AXIS_DESCRIPTIONS = {
    "virtual": "virtual (simulated and deterministic)",
    "emulated": "emulated (measured with artificially slowed compute or links)",
    "wall": "wall clock (measured)",
}
CONDITIONS = ("workers", "compute_s", "stragglers", "rate_mbit", "delay_ms")


@dataclass(frozen=True)
class Spread:
    """The median, minimum and maximum of a metric over `n` seeds; NaN if there are no values."""

    median: float
    low: float
    high: float
    n: int

    @classmethod
    def from_values(cls, values: Iterable[float | None]) -> Spread:
        """Summarize the values, ignoring None, NaN and infinities."""
        finite = [value for value in values if value is not None and math.isfinite(value)]
        if not finite:
            return cls(math.nan, math.nan, math.nan, 0)
        return cls(float(np.median(finite)), min(finite), max(finite), len(finite))


@dataclass(frozen=True)
class ArmSummary:
    """The successful runs of one arm on one time axis, with their metrics."""

    arm: str
    axis: str
    links: str  # network emulation method, from the runs' outcomes
    runs: tuple[CellRun, ...]  # successful final runs
    run_metrics: tuple[RunMetrics, ...]  # one entry per run
    failed: int  # number of failed final runs
    tuned: Settings  # settings selected by tuning

    @property
    def reached(self) -> int:
        """The number of runs that reached the target."""
        return sum(metrics.reached is not None for metrics in self.run_metrics)

    @property
    def diverged(self) -> int:
        """The number of runs whose final metric is NaN or infinite."""
        return sum(metrics.final is not None and not math.isfinite(metrics.final) for metrics in self.run_metrics)

    @property
    def restarts(self) -> int:
        """The total number of worker restarts over all runs."""
        return sum(count for run in self.runs for count in run.outcome.restarts.values())

    def spread(self, name: str) -> Spread:
        """Return the median and range over seeds of the named per-run metric."""
        return Spread.from_values(getattr(metrics, name) for metrics in self.run_metrics)

    def to_target(self, cost: str) -> Spread:
        """Return the median and range of a cost to reach the target, over the runs that reached it."""
        return Spread.from_values(metrics.reached[cost] for metrics in self.run_metrics if metrics.reached is not None)

    def final_values(self) -> dict[int, float]:
        """Return the final metric value by seed, omitting non-finite values."""
        return self._by_seed([metrics.final for metrics in self.run_metrics])

    def log_costs(self, cost: str) -> dict[int, float]:
        """Return the log of the cost to reach the target by seed, so that differences correspond to ratios.

        Runs that missed the target are omitted. The cost is at least that of one step, because a run that reaches the
        target in its first clock records 0 s.
        """
        costs = [
            0.0 if metrics.reached is None else max(metrics.reached[cost], metrics.least[cost])
            for metrics in self.run_metrics
        ]
        return self._by_seed([math.log(value) if value > 0 else None for value in costs])

    def _by_seed(self, values: Sequence[float | None]) -> dict[int, float]:
        pairs = zip(self.runs, values, strict=True)
        return {run.cell.seed: value for run, value in pairs if value is not None and math.isfinite(value)}


def summarize(results: Results) -> list[ArmSummary]:
    """Return one summary per time axis and arm, in the order of AXES. Arms without a successful run are omitted."""
    summaries: list[ArmSummary] = []
    report = results.experiment.report
    for axis in AXES:
        for arm in results.arms:
            successful = (run for run in results.final(arm) if run.problem is None)
            runs = tuple(run for run in successful if run.axis == axis)
            if runs:
                links = ", ".join(sorted({run.outcome.links for run in runs}))
                measured = tuple(measure(run, report) for run in runs)
                failed = sum(run.problem is not None for run in results.final(arm))
                summaries.append(ArmSummary(arm, axis, links, runs, measured, failed, runs[0].cell.tuned))
    return summaries


def group_by_axis(summaries: Sequence[ArmSummary]) -> dict[str, list[ArmSummary]]:
    """Group summaries by time axis. Arms on different axes are never compared."""
    groups: dict[str, list[ArmSummary]] = {}
    for summary in summaries:
        groups.setdefault(summary.axis, []).append(summary)
    return groups


def group_by_condition(summaries: Sequence[ArmSummary], experiment: Experiment) -> dict[str, list[ArmSummary]]:
    """Group the arms of one time axis by conditions (cluster size, compute time, stragglers and network).

    Users cannot choose these conditions, so arms are only compared within a group. Each key lists the conditions that
    vary between groups, and is "" if none does.
    """
    settings = {name: values for name, (_, values) in expand_arms(experiment).items()}
    groups: dict[str, list[ArmSummary]] = {}
    for summary in summaries:
        values = {n: v for n, v in settings[summary.arm].items() if n in CONDITIONS}
        varying = {n: v for n, v in values.items() if any(other.get(n) != v for other in settings.values())}
        groups.setdefault(format_settings(varying), []).append(summary)
    return groups


def names_without_conditions(experiment: Experiment) -> dict[str, str]:
    """Map each arm to its name without conditions, so that arms differing only in conditions share a name."""
    varied = {name for name, values in experiment.grid.items() if len(values) > 1} - set(CONDITIONS)
    return {
        name: ", ".join(
            filter(None, [arm.name, *(format_setting(n, settings[n]) for n in experiment.grid if n in varied)])
        )
        or experiment.name
        for name, (arm, settings) in expand_arms(experiment).items()
    }


def format_settings(settings: Settings) -> str:
    """Format settings as comma-separated `name=value` pairs for a table cell."""
    return ", ".join(value if "=" in (value := format_setting(n, v)) else f"{n}={value}" for n, v in settings.items())
