"""Periodic worker reports to the controller: progress, logged metrics and heartbeats."""

from __future__ import annotations

import logging
from dataclasses import replace

from ps.keyspace import NAME_BYTES_MAX
from ps.messages import LOG_VALUES_MAX, LogMetrics, ProgressReport
from ps.types import CONTROLLER, Clock, WorkerId
from ps.worker.io.context import WorkerContext

HEARTBEATS_PER_LEASE = 4  # heartbeats per lease period while the worker is blocked
REPORT_S = 0.1  # minimum interval between reports of progress, logged metrics and completed examples
METRICS_INTERVAL_S = 2.0  # default interval between uploads of performance metrics

log = logging.getLogger("ps")


class ProgressReporter:
    """A rate limiter that batches a worker's reports to the controller, sending at most one every REPORT_S."""

    def __init__(self, worker: WorkerContext) -> None:
        self._worker = worker
        self.metrics_interval_s = METRICS_INTERVAL_S
        self._logs: list[tuple[float, LogMetrics]] = []  # (time logged, message), not yet sent
        self._reported = Clock(0)  # last clock sent to the controller
        self._report_at = 0.0  # earliest time of the next report
        self._metrics_at = 0.0  # earliest time of the next metrics upload
        self._heartbeat_s = worker.config.lease_s / HEARTBEATS_PER_LEASE
        self._heartbeat_at = worker.driver.now() + self._heartbeat_s
        self._warned_names: set[str] = set()  # overlong metric names that have already caused a warning

    def log(self, names: tuple[str, ...], values: tuple[float, ...]) -> None:
        """Queue the script's metrics for the next report.

        A metric with an overlong name is dropped with one warning.
        """
        worker, now = self._worker, self._worker.driver.now()
        valid = [pair for pair in zip(names, values, strict=True) if self._check_name(pair[0])]
        for start in range(0, len(valid), LOG_VALUES_MAX):
            chunk_names, chunk_values = zip(*valid[start : start + LOG_VALUES_MAX], strict=True)
            header = (WorkerId(worker.rank), worker.incarnation, worker.session.clock, 0.0)
            self._logs.append((now, LogMetrics(*header, chunk_names, chunk_values)))
        self.report(now)

    def _check_name(self, name: str) -> bool:
        length = len(name.encode(errors="replace"))
        if length > NAME_BYTES_MAX and name not in self._warned_names:
            self._warned_names.add(name)
            log.warning(
                "log: Metric names are limited to %d bytes, but %r... has %d. This metric is not logged.",
                NAME_BYTES_MAX, name[:40], length,
            )  # fmt: skip
        return length <= NAME_BYTES_MAX

    def report(self, now: float, force: bool = False) -> float:
        """Send a report to the controller if one is due, and return the time of the next one.

        With nothing new, the report serves as a heartbeat, so that a blocked worker keeps its lease.
        """
        due = self._next_due()
        if now < due and not force:
            return due
        worker = self._worker
        self._report_at, self._heartbeat_at = now + REPORT_S, now + self._heartbeat_s
        self._reported = worker.session.clock
        for logged_at, log in self._logs:
            worker.post(CONTROLLER, replace(log, ago=now - logged_at))
        self._logs.clear()
        worker.post(CONTROLLER, ProgressReport(WorkerId(worker.rank), worker.incarnation, self._reported))
        if force or now >= self._metrics_at:
            self._metrics_at = now + self.metrics_interval_s
            worker.metrics.gauge("lr", worker.session.lr)
            worker.driver.publish_metrics(worker.metrics)
        return self._next_due()

    def _next_due(self) -> float:
        """Return when the next report is due.

        The first tick is reported immediately, because it starts the run's timer.
        """
        clock = self._worker.session.clock
        if clock > self._reported == 0:
            return 0.0
        has_updates = bool(self._logs) or clock > self._reported
        return min(self._heartbeat_at, self._report_at) if has_updates else self._heartbeat_at
