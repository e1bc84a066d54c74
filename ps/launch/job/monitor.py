"""Polls the controller and forwards every logged metric to the sinks, stop rules and terminal view."""

from __future__ import annotations

import time
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from difflib import get_close_matches
from typing import Any, Protocol

from ps.controller.rpc.metric_queue import Logged
from ps.launch.job.exit_status import Outcome
from ps.launch.job.sink_fanout import Journal
from ps.launch.job.system_metrics import Figures, nonfinite
from ps.launch.job.terminal import View
from ps.launch.stop_rules import EPOCH, Patience, Progress, Report, Rule, StopAfter, StopWhen, progress, reports

TICK_S = 0.2  # controller polling interval
BILL_BYTES_MIN = 1 << 20  # the memory estimate is not printed for smaller models
EPOCH_HINT_CLOCKS = 10  # warn after this many clocks if --stop-after counts epochs but none was logged


LOST = {  # status counter -> warning to print at the end if it is nonzero
    "dropped_logs": "client.log calls were dropped because the queue was full. Log less often.",
    "rejected": "messages to the controller were invalid and ignored.",
}


class Watched(Protocol):
    """The subset of `ControlServer` that `JobMonitor` uses."""

    def status(self) -> dict[str, Any]: ...
    def take_logs(self) -> list[Logged]: ...
    def stop(self, reason: str, failed: bool = False) -> None: ...


LAST_S = 20.0  # time limit for the final checkpoint; schedulers often send SIGKILL 30 s after SIGTERM


@dataclass
class Watch:
    """The monitor of one run: tracks its status, distributes its metrics and applies stop rules. Not thread-safe."""

    control: Watched
    rules: list[Rule]
    view: View
    journal: Journal
    figures: Figures = field(default_factory=Figures)
    now: Callable[[], float] = time.monotonic  # time source of log timestamps; virtual in the simulator
    began: float = field(init=False)
    status: dict[str, Any] = field(default_factory=dict)  # from the last poll
    latest: dict[int, dict[str, float]] = field(default_factory=dict)  # rank -> metric name -> latest value
    hinted: bool = False
    interrupted: bool = False  # set by the launcher when a signal, not a failure, ended the run
    billed: str = ""  # last memory estimate printed
    kept: bool = False  # whether a checkpoint has been written
    unkept: str = ""  # last checkpoint error printed
    outlived: int = 0  # number of controller events printed
    diverged: set[str] = field(default_factory=set)  # metrics already reported as NaN or infinite

    def __post_init__(self) -> None:
        self.began = self.now()

    @property
    def seconds(self) -> float:
        """Seconds since the start of the run."""
        return self.now() - self.began

    @property
    def outcome(self) -> Outcome | None:
        """The job's (stop reason, failed) pair at the last poll, or None.

        Peers may still be connected when it is set.
        """
        return (self.status["stopped"], self.status["failed"]) if self.status.get("stopped") is not None else None

    @property
    def workers(self) -> list[dict[str, Any]]:
        """The status of each worker at the last poll."""
        workers: list[dict[str, Any]] = self.status["workers"]
        return workers

    @property
    def clocks(self) -> list[int]:
        """The clock of each worker at the last poll."""
        return [worker["clock"] for worker in self.workers]

    @property
    def has_progress(self) -> bool:
        """Whether there is progress worth checkpointing: a completed clock or a running `client.minimize`."""
        return self.status["began_at"] is not None or self.status["minimises"]

    def look(self) -> Outcome | None:
        """Poll the controller, distribute new metrics, apply the stop rules and return `outcome`."""
        # Fetch the status first, so that the logs include everything from workers that it shows as done.
        self.status, logs = self.control.status(), self.control.take_logs()
        self.status["interrupted"] = self.interrupted
        new_reports = reports(logs, self.began)
        for report in new_reports:
            self.latest.setdefault(report.rank, {})[report.name] = report.value
        for worker in self.workers:
            worker["logged"] = dict(self.latest.get(worker["rank"], {}))  # copied for the dashboard thread
        self._report_memory()
        self._report_checkpoints()
        for event in self.status.get("events", ())[self.outlived :]:
            self.outlived += 1
            self.view.note(event)
        run_progress = progress(self.status, self.seconds)
        system_reports = self.figures.reports(self.status, run_progress.seconds)
        self.journal.logged(new_reports + system_reports)
        if system_reports:
            self._warn_nonfinite()
        self._apply_stop_rules(run_progress, new_reports)
        shares = [rule.share(run_progress) for rule in self.rules if isinstance(rule, StopAfter)]
        self.view.update(self.status, run_progress.seconds, shares[0] if shares else None)
        return self.outcome

    def end(self, **outcome: Any) -> None:
        """Send the final system metrics and the outcome to the sinks, and print end-of-run warnings."""
        self.journal.logged(self.figures.reports(self.status, self.seconds, now=True))
        self._warn_unlogged_metrics()
        for counter, message in LOST.items():
            if count := self.status.get(counter):
                self.view.note(f"{count} {message}")
        if diverged := self._warn_nonfinite():
            outcome["nonfinite"] = diverged
        if self.interrupted:
            outcome["interrupted"] = True
        began_at = self.status["began_at"]
        began = None if began_at is None else round(began_at - self.began, 3)
        self.journal.end(seconds=round(self.seconds, 3), began=began, clocks=self.clocks, **outcome)

    def _warn_nonfinite(self) -> dict[str, list[int]]:
        """Warn once per metric that became NaN or infinite, and return the affected ranks by metric name."""
        ranks_by_name = nonfinite(self.status)
        for name in ranks_by_name.keys() - self.diverged:
            self.diverged.add(name)
            workers = f"worker {', '.join(map(str, ranks_by_name[name]))}"
            self.view.note(f"{name} is NaN or infinite on {workers}. Non-finite values are not logged.")
        return ranks_by_name

    def _report_memory(self) -> None:
        """Print the memory estimate whenever it changes, unless the model is tiny."""
        estimate = self.status.get("memory")
        if estimate is None or estimate["words"] == self.billed:
            return
        if estimate["values"] + sum(estimate["tables"]) >= BILL_BYTES_MIN:
            self.billed = estimate["words"]
            self.view.news(f"memory: {self.billed}")

    def _report_checkpoints(self) -> None:
        """Announce the first checkpoint and any new checkpoint error."""
        checkpoint, error = self.status.get("checkpoint"), self.status.get("checkpoint_error", "")
        if checkpoint is not None and not self.kept:
            self.view.note(in_words(checkpoint))
        if error and error != self.unkept:
            self.view.note(f"{error.rstrip('.')}. Training continues.")
        self.kept, self.unkept = self.kept or checkpoint is not None, error

    def _apply_stop_rules(self, run_progress: Progress, new_reports: list[Report]) -> None:
        for rule in self.rules:
            reason = rule.reason(run_progress, new_reports)
            self._warn_missing_epochs(rule, min(run_progress.clocks, default=0))
            if reason is not None and self.outcome is None:
                self.view.news(reason)
                self.control.stop(reason)
                self.status["stopped"], self.status["failed"] = reason, False

    def _warn_unlogged_metrics(self) -> None:
        """Warn about stop rules that could never fire because no worker logged their metric."""
        logged = {name for values in self.latest.values() for name in values}
        for rule in self.rules:
            if isinstance(rule, (StopWhen, Patience)) and rule.name not in logged and max(self.clocks, default=0) > 0:
                similar = get_close_matches(rule.name, logged, 1)
                hint = f" Did you mean {similar[0]}?" if similar else ""
                flag = "--stop-when" if isinstance(rule, StopWhen) else "--patience"
                self.view.note(f"{flag}: No worker logged the metric {rule.name}.{hint}")

    def _warn_missing_epochs(self, rule: Rule, clocks: int) -> None:
        """Warn once if `--stop-after` counts epochs but some workers do not log them."""
        counts_epochs = isinstance(rule, StopAfter) and rule.unit == "epochs"
        if not counts_epochs or clocks < EPOCH_HINT_CLOCKS or self.hinted:
            return
        logged = {rank: values[EPOCH] for rank, values in self.latest.items() if EPOCH in values}
        silent = [
            worker["rank"] for worker in self.workers if worker["state"] == "running" and worker["rank"] not in logged
        ]
        if not logged:
            self.hinted = True
            self.view.note(
                "--stop-after: No epoch has been logged yet. The script must call client.log(epoch=finished)."
            )
        elif silent and max(logged.values()) >= 2:  # after only one epoch, the others may just be slower
            self.hinted = True
            workers = f"worker {', '.join(map(str, silent))}"
            self.view.note(f"--stop-after: Every worker must call client.log(epoch=finished), but {workers} has not.")


class Last:
    """Tracker for the final checkpoint of an interrupted run. Create it just before requesting the checkpoint."""

    def __init__(self, monitor: Watch) -> None:
        self._monitor, self._previous = monitor, monitor.status["checkpoint"]
        self._deadline = monitor.now() + LAST_S

    def is_over(self) -> bool:
        """Return whether to stop waiting: the checkpoint is written, the job has ended or the time limit has passed."""
        is_written = self._monitor.status["checkpoint"] != self._previous
        return is_written or self._monitor.outcome is not None or self._monitor.now() >= self._deadline

    def words(self) -> str:
        """Return a message that states whether the final checkpoint was written."""
        checkpoint = self._monitor.status["checkpoint"]
        return (
            in_words(checkpoint)
            if checkpoint != self._previous
            else "No final checkpoint was written. Earlier checkpoints are unaffected."
        )


def in_words(checkpoint: Mapping[str, Any]) -> str:
    """Format the log message for a completed checkpoint."""
    size = f"{checkpoint['bytes'] / 1e6:,.1f} MB in {checkpoint['seconds']:.1f} s"
    return f"Wrote checkpoint {checkpoint['number']}: clock {checkpoint['clock']}, {size}"
