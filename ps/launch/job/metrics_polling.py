"""Polls the controller and forwards every logged metric to the sinks, stop rules and terminal view."""

from __future__ import annotations

import time
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from difflib import get_close_matches
from pathlib import Path
from typing import Any, Protocol

from ps.controller.core.checkpoint import FINAL_CHECKPOINT_TIMEOUT_S
from ps.controller.rpc.metric_queue import LoggedMetrics
from ps.launch.job.exit_status import JobOutcome
from ps.launch.job.sink_fanout import SinkFanout
from ps.launch.job.stop_rule_history import StopRuleHistory
from ps.launch.job.system_metrics import SystemMetrics, count_skipped_steps, find_nonfinite
from ps.launch.job.terminal import RunView, describe_data
from ps.launch.stop_rules import (
    EPOCH_METRIC,
    EarlyStopping,
    MetricReport,
    RunProgress,
    StopAfter,
    StopRule,
    StopWhen,
    flatten_logs,
    progress_from_status,
)
from ps.strict_json import json_text
from ps.units import format_bytes

PEERS_FILE = "peers.json"  # per-process metrics and spans, written to the log directory of a traced run
POLL_S = 0.2  # controller polling interval
MEMORY_NOTICE_BYTES_MIN = 1 << 20  # the memory estimate is not printed for smaller models
EPOCH_HINT_CLOCKS = 10  # warn after this many clocks if --stop-after counts epochs but none was logged


DROP_WARNINGS = {  # status counter -> warning to print at the end if it is nonzero
    "dropped_logs": "client.log calls were dropped because the queue was full. Log less often.",
    "rejected": "messages to the controller were invalid and ignored.",
}


class MonitoredController(Protocol):
    """The subset of `ControlServer` that `JobMonitor` uses."""

    def status(self) -> dict[str, Any]: ...
    def take_logs(self) -> list[LoggedMetrics]: ...
    def stop(self, reason: str, failed: bool = False) -> None: ...


FINAL_CHECKPOINT_S = FINAL_CHECKPOINT_TIMEOUT_S  # released name; the controller enforces this limit


@dataclass
class JobMonitor:
    """The monitor of one run: tracks its status, distributes its metrics and applies stop rules. Not thread-safe."""

    control: MonitoredController
    rules: list[StopRule]
    view: RunView
    sinks: SinkFanout
    system_metrics: SystemMetrics = field(default_factory=SystemMetrics)
    now: Callable[[], float] = time.monotonic  # time source of log timestamps; virtual in the simulator
    started_at: float = field(init=False)
    status: dict[str, Any] = field(default_factory=dict)  # from the last poll
    latest: dict[int, dict[str, float]] = field(default_factory=dict)  # rank -> metric name -> latest value
    warned_about_epochs: bool = False
    interrupted: bool = False  # set by the launcher when a signal, not a failure, ended the run
    memory_notice: str = ""  # last memory estimate printed
    has_checkpoint: bool = False  # whether a checkpoint has been written
    checkpoint_error: str = ""  # last checkpoint error printed
    events_reported: int = 0  # number of controller events printed
    diverged: set[str] = field(default_factory=set)  # metrics already reported as NaN or infinite
    history: StopRuleHistory | None = None  # carries the stop rules across a resume

    def __post_init__(self) -> None:
        self.started_at = self.now()

    @property
    def seconds(self) -> float:
        """Seconds since the start of the run."""
        return self.now() - self.started_at

    @property
    def outcome(self) -> JobOutcome | None:
        """The job's (stop reason, failed) pair at the last poll, or None.

        Peers may still be connected when it is set.
        """
        return (self.status["stopped"], self.status["failed"]) if self.status.get("stopped") is not None else None

    @property
    def workers(self) -> list[dict[str, Any]]:
        """The status of each worker at the last poll."""
        workers: list[dict[str, Any]] = self.status["workers"]
        return workers

    def worker_state(self, rank: int) -> str:
        """Return a worker's state at the last poll. One above the initial number is "lost" until it has joined."""
        return next((str(worker["state"]) for worker in self.workers if worker["rank"] == rank), "lost")

    @property
    def clocks(self) -> list[int]:
        """The clock of each worker at the last poll."""
        return [worker["clock"] for worker in self.workers]

    @property
    def has_progress(self) -> bool:
        """Whether there is progress worth checkpointing: a completed clock or a running `client.minimize`."""
        return self.status["began_at"] is not None or self.status["minimises"]

    @property
    def final_checkpoint(self) -> FinalCheckpoint:
        """The state of the job's final checkpoint."""
        return FinalCheckpoint(self)

    def poll(self) -> JobOutcome | None:
        """Poll the controller, distribute new metrics, apply the stop rules and return `outcome`."""
        # Fetch the status first, so that the logs include everything from workers that it shows as done.
        self.status, logs = self.control.status(), self.control.take_logs()
        self.status["interrupted"] = self.interrupted
        new_reports = flatten_logs(logs, self.started_at)
        rule_reports = self._update_history(new_reports)
        for report in (*rule_reports, *new_reports):
            self.latest.setdefault(report.rank, {})[report.name] = report.value
        for worker in self.workers:
            worker["logged"] = dict(self.latest.get(worker["rank"], {}))  # copied for the dashboard thread
        self._report_memory()
        self._report_checkpoints()
        for event in self.status.get("events", ())[self.events_reported :]:
            self.events_reported += 1
            self.view.note(event)
        run_progress = progress_from_status(self.status, self.seconds)
        system_reports = self.system_metrics.collect(self.status, run_progress.seconds)
        self.sinks.logged(new_reports + system_reports)
        if system_reports:
            self._warn_nonfinite()
        self._apply_stop_rules(run_progress, rule_reports)
        shares = [rule.fraction_done(run_progress) for rule in self.rules if isinstance(rule, StopAfter)]
        self.view.update(self.status, run_progress.seconds, shares[0] if shares else None)
        return self.outcome

    def end(self, **outcome: Any) -> None:
        """Send the final system metrics and the outcome to the sinks, and print end-of-run warnings."""
        self.sinks.logged(self.system_metrics.collect(self.status, self.seconds, force=True))
        if self.history is not None:
            self.history.flush(self.status["checkpoint"])
        if message := self.final_checkpoint.describe():
            self.view.note(message)
        self._warn_unlogged_metrics()
        for line in describe_data(self.status):
            self.view.note(line)
        if skipped := count_skipped_steps(self.status):
            outcome["skipped_steps"] = sum(skipped.values())
            counts = ", ".join(f"{count:,} on worker {rank}" for rank, count in skipped.items())
            self.view.note(f"Steps skipped because of NaN or Inf: {counts}.")
        for counter, message in DROP_WARNINGS.items():
            if count := self.status.get(counter):
                self.view.note(f"{count} {message}")
        if diverged := self._warn_nonfinite():
            outcome["nonfinite"] = diverged
        if self.interrupted:
            outcome["interrupted"] = True
        began_at = self.status["began_at"]
        began = None if began_at is None else round(began_at - self.started_at, 3)
        self.sinks.end(seconds=round(self.seconds, 3), began=began, clocks=self.clocks, **outcome)

    def write_trace(self, log_dir: Path) -> None:
        """Save every peer's latest metrics and spans for `psctl trace`. A write error causes only a warning."""
        path = log_dir / PEERS_FILE
        try:
            path.write_text(json_text({"peers": self.control.status()["metrics"]}))
        except OSError as error:
            self.view.note(f"Cannot write {path}: {error.strerror or error}. The trace was not saved.")

    def _update_history(self, new_reports: list[MetricReport]) -> list[MetricReport]:
        """Return the reports for the stop rules. Restored ones wait for training to start, as they may end it."""
        if self.history is None or not (new_reports or self.has_progress):
            return new_reports
        reports = self.history.merge(new_reports)
        self.history.save(self.status["checkpoint"])
        return reports

    def _warn_nonfinite(self) -> dict[str, list[int]]:
        """Warn once per metric that became NaN or infinite, and return the affected ranks by metric name."""
        ranks_by_name = find_nonfinite(self.status)
        for name in ranks_by_name.keys() - self.diverged:
            self.diverged.add(name)
            workers = f"worker {', '.join(map(str, ranks_by_name[name]))}"
            self.view.note(f"{name} is NaN or infinite on {workers}. Non-finite values are not logged.")
        return ranks_by_name

    def _report_memory(self) -> None:
        """Print the memory estimate whenever it changes, unless the model is tiny."""
        estimate = self.status.get("memory")
        if estimate is None or estimate["words"] == self.memory_notice:
            return
        if estimate["values"] + sum(estimate["tables"]) >= MEMORY_NOTICE_BYTES_MIN:
            self.memory_notice = estimate["words"]
            self.view.info(f"memory: {self.memory_notice}")

    def _report_checkpoints(self) -> None:
        """Announce the first checkpoint and any new checkpoint error."""
        checkpoint, error = self.status.get("checkpoint"), self.status.get("checkpoint_error", "")
        is_ending = self.status.get("stopping", False)
        if checkpoint is not None and not (self.has_checkpoint or is_ending):
            self.view.note(format_checkpoint(checkpoint))
        if error and error != self.checkpoint_error:
            self.view.note(f"{error.rstrip('.')}.{'' if is_ending else ' Training continues.'}")
        self.has_checkpoint, self.checkpoint_error = self.has_checkpoint or checkpoint is not None, error

    def _apply_stop_rules(self, run_progress: RunProgress, new_reports: list[MetricReport]) -> None:
        for rule in self.rules:
            reason = rule.reason(run_progress, new_reports)
            self._warn_missing_epochs(rule, min(run_progress.clocks, default=0))
            if reason is not None and self.outcome is None and not self.status.get("stopping"):
                self.view.info(reason)
                self.control.stop(reason)
                self.status["stopping"] = True
                if self.status.get("checkpoint_every_s") is None:  # otherwise it first trains to its final checkpoint
                    self.status["stopped"], self.status["failed"] = reason, False

    def _warn_unlogged_metrics(self) -> None:
        """Warn about stop rules that could never fire because no worker logged their metric."""
        logged = {name for values in self.latest.values() for name in values}
        for rule in self.rules:
            if (
                isinstance(rule, (StopWhen, EarlyStopping))
                and rule.name not in logged
                and max(self.clocks, default=0) > 0
            ):
                similar = get_close_matches(rule.name, logged, 1)
                hint = f" Did you mean {similar[0]}?" if similar else ""
                flag = "--stop-when" if isinstance(rule, StopWhen) else "--patience"
                self.view.note(f"{flag}: No worker logged the metric {rule.name}.{hint}")

    def _warn_missing_epochs(self, rule: StopRule, clocks: int) -> None:
        """Warn once if `--stop-after` counts epochs but some workers do not log them."""
        counts_epochs = isinstance(rule, StopAfter) and rule.unit == "epochs"
        if not counts_epochs or clocks < EPOCH_HINT_CLOCKS or self.warned_about_epochs:
            return
        logged = {rank: values[EPOCH_METRIC] for rank, values in self.latest.items() if EPOCH_METRIC in values}
        silent = [
            worker["rank"] for worker in self.workers if worker["state"] == "running" and worker["rank"] not in logged
        ]
        if not logged:
            self.warned_about_epochs = True
            self.view.note(
                "--stop-after: No epoch has been logged yet. The script must call client.log(epoch=finished)."
            )
        elif silent and max(logged.values()) >= 2:  # after only one epoch, the others may just be slower
            self.warned_about_epochs = True
            workers = f"worker {', '.join(map(str, silent))}"
            self.view.note(f"--stop-after: Every worker must call client.log(epoch=finished), but {workers} has not.")


class FinalCheckpoint:
    """A view of a job's final checkpoint at the monitor's last poll. The controller decides how long it may take."""

    def __init__(self, monitor: JobMonitor) -> None:
        self._monitor = monitor

    def is_finished(self) -> bool:
        """Return False while the job is ending and its final checkpoint is neither written nor given up."""
        return bool(self._monitor.status.get("final_checkpoint") != "pending")

    def describe(self) -> str:
        """Return a message that states whether the final checkpoint was written, or "" if none was needed."""
        state, checkpoint = self._monitor.status.get("final_checkpoint"), self._monitor.status.get("checkpoint")
        if state in ("pending", "failed"):
            return "No final checkpoint was written. Earlier checkpoints are unaffected."
        return "" if state is None or checkpoint is None else format_checkpoint(checkpoint)


def format_checkpoint(checkpoint: Mapping[str, Any]) -> str:
    """Format the log message for a completed checkpoint."""
    size = f"{format_bytes(checkpoint['bytes'])} in {checkpoint['seconds']:.1f} s"
    return f"Wrote checkpoint {checkpoint['number']}: clock {checkpoint['clock']}, {size}"
