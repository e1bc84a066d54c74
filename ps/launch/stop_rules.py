"""Stop rules (`--stop-after`, `--stop-when`, `--patience`), evaluated on the workers' progress and metrics."""

from __future__ import annotations

import operator
import re
from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass
from typing import Any, NamedTuple, Protocol

from ps.controller.rpc.metric_queue import LoggedMetrics
from ps.errors import ConfigError

_COMPARE: dict[str, Callable[[float, float], bool]] = {
    ">=": operator.ge,
    "<=": operator.le,
    ">": operator.gt,
    "<": operator.lt,
}
_LOWER_IS_BETTER = ("loss", "err")  # substrings of a metric name
RUN_RANK = -1  # pseudo-rank of run-level metrics
EPOCH_METRIC = "epoch"  # the metric that --stop-after 10epochs counts


class MetricReport(NamedTuple):
    """One logged value of one metric."""

    seconds: float  # since the start of the run
    rank: int  # -1 for a run-level metric
    clock: int
    name: str
    value: float


class RunProgress(NamedTuple):
    """The progress of a run, as input to the stop rules."""

    seconds: float  # since the start of the run
    clocks: list[int]  # per active worker, or per finished worker if none is active
    epochs: list[float]  # last `epoch` logged by the same workers, or 0


class StopRule(Protocol):
    """A stop rule, which returns the reason to stop the run, or None to continue."""

    def reason(self, progress: RunProgress, reports: Iterable[MetricReport]) -> str | None: ...


@dataclass(frozen=True)
class StopAfter:
    """A rule that stops the run after a number of seconds, clocks or epochs.

    Every worker must reach a clock or epoch limit. Epochs count only if the script reports them with
    `client.log(epoch=finished)`.
    """

    amount: float
    unit: str

    def fraction_done(self, progress: RunProgress) -> float:
        """Return the fraction of the limit reached so far, from 0 to 1."""
        done = {
            "s": progress.seconds,
            "clocks": min(progress.clocks, default=0),
            "epochs": min(progress.epochs, default=0),
        }[self.unit]
        return min(1.0, done / self.amount)

    def reason(self, progress: RunProgress, reports: Iterable[MetricReport]) -> str | None:
        return f"--stop-after {self.amount:g}{self.unit} is reached" if self.fraction_done(progress) >= 1 else None


@dataclass(frozen=True)
class StopWhen:
    """A rule that stops the run as soon as any worker logs a value that meets a condition, such as `val_acc>=0.97`."""

    name: str
    sign: str
    bound: float

    def reason(self, progress: RunProgress, reports: Iterable[MetricReport]) -> str | None:
        for report in reports:
            if report.name == self.name and _COMPARE[self.sign](report.value, self.bound):
                return f"--stop-when {self.name}{self.sign}{self.bound:g}: worker {report.rank} logged {report.value:g}"
        return None


class EarlyStopping:
    """An early-stopping rule that fires after N consecutive values of a metric, from any worker, fail to improve.

    Lower is better if the metric's name contains "loss" or "err"; otherwise higher is better.
    """

    def __init__(self, name: str, reports: int) -> None:
        self.name, self.reports = name, reports
        self.sign = -1.0 if any(part in name.lower() for part in _LOWER_IS_BETTER) else 1.0
        self.best = float("-inf")
        self.reports_since_best = 0

    def reason(self, progress: RunProgress, reports: Iterable[MetricReport]) -> str | None:
        for report in reports:
            if report.name == self.name:
                better = self.sign * report.value > self.best
                self.best, self.reports_since_best = (
                    (self.sign * report.value, 0) if better else (self.best, self.reports_since_best + 1)
                )
                if self.reports_since_best >= self.reports:
                    best = self.sign * self.best
                    return (
                        f"--patience {self.name}:{self.reports}: "
                        f"no improvement on {best:g} in {self.reports_since_best} reports"
                    )
        return None


def parse_stop_after(text: str) -> StopAfter:
    """Parse a `--stop-after` value such as `5000clocks`. Raise ConfigError if it is malformed."""
    match = re.fullmatch(r"(\d+(?:\.\d+)?)(epochs?|clocks?|s)", text.replace(" ", ""))
    unit = {"epoch": "epochs", "clock": "clocks"}.get(match[2], match[2]) if match else ""
    if match is None or not float(match[1]) > 0 or (unit != "s" and "." in match[1]):
        raise ConfigError(f"--stop-after: expected 10epochs, 5000clocks or 600s, got {text!r}")
    return StopAfter(float(match[1]), unit)


def parse_stop_when(text: str) -> StopWhen:
    """Parse a `--stop-when` value such as `val_acc>=0.97`. Raise ConfigError if it is malformed."""
    match = re.fullmatch(r"([^<>=\s]+)\s*(>=|<=|>|<)\s*(\S+)", text.strip())
    try:
        if match is not None:
            return StopWhen(match[1], match[2], float(match[3]))
    except ValueError:
        pass
    raise ConfigError(f"--stop-when: expected NAME>=NUMBER with >=, <=, > or <, such as 'val_acc>=0.97', got {text!r}")


def parse_patience(text: str) -> EarlyStopping:
    """Parse a `--patience` value such as `val_loss:5`. Raise ConfigError if it is malformed."""
    name, _, reports = text.rpartition(":")
    if not name or not reports.isdecimal() or int(reports) < 1:
        raise ConfigError(f"--patience: expected NAME:REPORTS, such as val_loss:5, got {text!r}")
    return EarlyStopping(name, int(reports))


def progress_from_status(status: Mapping[str, Any], seconds: float) -> RunProgress:
    """Extract the run's progress from the result of `ControlServer.status`."""
    surviving = [worker for worker in status["workers"] if worker["state"] != "lost"]
    live = [worker for worker in surviving if worker["state"] != "done"] or surviving
    epochs = [float(worker["logged"].get(EPOCH_METRIC, 0.0)) for worker in live]
    return RunProgress(seconds, [int(worker["clock"]) for worker in live], epochs)


def flatten_logs(logs: Iterable[LoggedMetrics], started_at: float) -> list[MetricReport]:
    """Flatten `client.log` calls into one report per value, timed relative to the run's monotonic start time."""
    return [
        MetricReport(logged.at - started_at, logged.rank, logged.clock, name, value)
        for logged in logs
        for name, value in logged.values.items()
    ]
