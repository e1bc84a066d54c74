"""Saving the metric reports that stop rules depend on beside each checkpoint, so that the rules continue on resume."""

from __future__ import annotations

import json
from collections.abc import Callable, Mapping, Sequence
from threading import Thread

from ps.checkpoint.manifest import Manifest
from ps.checkpoint.numbered_checkpoints import CheckpointSeries, file_name
from ps.checkpoint.store import CheckpointStore
from ps.config import RunConfig
from ps.errors import ConfigError
from ps.launch.stop_rules import EPOCH_METRIC, EarlyStopping, MetricReport, StopAfter, StopRule, StopWhen

HISTORY_FILE = "stop-rules.json"
FLUSH_S = 5.0  # time that the end of a run waits for each write


class StopRuleHistory:
    """The reports that determine the state of a run's stop rules. Replaying them restores that state.

    Each checkpoint gets the reports up to its own clocks. They are written in the background, so that slow storage does
    not block the launcher, and again if a report arrives after its checkpoint.

    Args:
        warn: Shows a message to the user.
    """

    def __init__(self, series: CheckpointSeries, rules: Sequence[StopRule], warn: Callable[[str], None]) -> None:
        self._series, self._warn = series, warn
        self._names = {name for rule in rules if (name := _metric_of(rule))}
        self._signs = {rule.name: rule.sign for rule in rules if isinstance(rule, EarlyStopping)}
        self._restored: list[MetricReport] = []  # not yet given to the rules
        self._restored_clocks: dict[tuple[int, str], int] = {}  # by rank and name
        self._unsaved: list[MetricReport] = []  # not yet given to the writer
        self._newest = 0  # the latest checkpoint given to the writer
        self._writer: Thread | None = None
        # The remaining attributes belong to the writer while it runs.
        self._reports: list[MetricReport] = []
        self._saved: tuple[Manifest, list[MetricReport]] | None = None  # the latest file and its checkpoint
        self._first_number = max(series.numbers(), default=0) + 1  # earlier checkpoints belong to other launches
        self._error = ""

    def restore(self, number: int) -> None:
        """Load the reports of checkpoint `number`, or of the closest earlier one if a crash prevented their write."""
        clock = self._series.open(number).clock
        for candidate in reversed([n for n in self._series.numbers() if n <= number]):
            try:
                rows = json.loads(bytes(self._series.store.get(file_name(candidate, HISTORY_FILE))))["reports"]
                reports = [MetricReport(0.0, int(rank), int(at), name, float(value)) for rank, at, name, value in rows]
                if self._series.open(candidate).clock > clock:  # of a launch that was rolled back
                    continue
            except FileNotFoundError:
                continue
            except (ValueError, KeyError, TypeError) as error:
                self._warn(f"Ignoring the damaged {HISTORY_FILE} of checkpoint {candidate}: {error}")
                continue
            self._restored = [report for report in reports if report.name in self._names]
            self._restored_clocks = {(report.rank, report.name): report.clock for report in self._restored}
            return

    def merge(self, reports: Sequence[MetricReport]) -> list[MetricReport]:
        """Record new reports, and return those that the rules should see.

        The first call also returns the restored reports. Reports that a resumed script repeats are left out.
        """
        merged, self._restored = self._restored, []
        merged += [
            report
            for report in reports
            if report.name in self._names and report.clock > self._restored_clocks.get((report.rank, report.name), -1)
        ]
        self._unsaved += merged
        return merged

    def save(self, checkpoint: Mapping[str, int] | None) -> None:
        """Start writing if there is anything new, unless the previous write is still running.

        Args:
            checkpoint: The latest checkpoint in the controller's status.
        """
        if checkpoint is None or (self._writer is not None and self._writer.is_alive()):
            return
        if self._error:
            self._warn(f"The stop rules' state was not saved, so it may be incomplete on resume: {self._error}")
            self._error = ""
        if self._unsaved or checkpoint["number"] != self._newest:
            is_new, self._newest = checkpoint["number"] != self._newest, checkpoint["number"]
            reports, self._unsaved = self._unsaved, []
            self._writer = Thread(target=self._write, args=(reports, is_new), name="ps stop rules", daemon=True)
            self._writer.start()

    def flush(self, checkpoint: Mapping[str, int] | None) -> None:
        """Write what remains at the end of the run."""
        for _ in range(2):  # the running write, then the last one
            self.save(checkpoint)
            if self._writer is not None:
                self._writer.join(FLUSH_S)
        self.save(checkpoint)  # reports any error

    def _write(self, reports: list[MetricReport], has_new_checkpoint: bool) -> None:
        self._reports += reports
        if self._saved is not None and not has_new_checkpoint and not _split(reports, self._saved[0])[0]:
            return
        try:
            for number in self._series.numbers():
                if number >= (self._first_number if self._saved is None else self._saved[0].number):
                    self._write_one(number)
        except OSError as error:
            self._error = str(error)

    def _write_one(self, number: int) -> None:
        try:
            manifest = self._series.open(number)
        except ConfigError:  # pruned meanwhile
            return
        included, later = _split(self._reports, manifest)
        included = self._compact(included)
        self._reports = included + later
        if self._saved != (manifest, included):
            rows = [[report.rank, report.clock, report.name, report.value] for report in included]
            self._series.store.put(file_name(number, HISTORY_FILE), [json.dumps({"reports": rows}).encode()])
            self._saved = manifest, included

    def _compact(self, reports: list[MetricReport]) -> list[MetricReport]:
        """Keep a `--patience` metric from its best value on, and each worker's last value of the other metrics."""
        kept = list({(r.rank, r.name): r for r in reports if r.name not in self._signs}.values())
        for name, sign in self._signs.items():
            if values := [report for report in reports if report.name == name]:
                scores = [sign * report.value for report in values]
                kept += values[scores.index(max(scores)) :]
        return kept


def open_history(config: RunConfig, rules: Sequence[StopRule], warn: Callable[[str], None]) -> StopRuleHistory | None:
    """Return the run's history, restored if it resumes, or None if it has no checkpoints or no rule on a metric."""
    if config.checkpoint_dir is None or not any(map(_metric_of, rules)):
        return None
    history = StopRuleHistory(CheckpointSeries(CheckpointStore(config.checkpoint_dir)), rules, warn)
    if config.resume.isdecimal():
        history.restore(int(config.resume))
    return history


def _metric_of(rule: StopRule) -> str:
    """Return the name of the metric that a rule depends on, or an empty string."""
    if isinstance(rule, StopWhen | EarlyStopping):
        return rule.name
    return EPOCH_METRIC if isinstance(rule, StopAfter) and rule.unit == "epochs" else ""


def _split(reports: Sequence[MetricReport], manifest: Manifest) -> tuple[list[MetricReport], list[MetricReport]]:
    """Return the reports up to a checkpoint's clocks, and the later ones."""
    included, later = list[MetricReport](), list[MetricReport]()
    for report in reports:
        (included if report.clock <= manifest.clocks.get(report.rank, manifest.clock) else later).append(report)
    return included, later
