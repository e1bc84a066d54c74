"""What the controller hears of a worker: progress, logged values, or at least that it lives."""

from __future__ import annotations

import logging
from dataclasses import replace

from ps.keyspace import NAME_BYTES_MAX
from ps.messages import LOG_VALUES_MAX, Log, Progress
from ps.types import CONTROLLER, Clock, WorkerId
from ps.worker.io.context import Shared

LEASE_BEATS = 4  # signs of life per lease, while waiting
REPORT_S = 0.1  # the controller hears of progress, of logged values, and of what is done of a lease, so often
MEASURED_S = 2.0  # and so often of what this worker has measured, unless it is said otherwise

log = logging.getLogger("ps")


class Reports:
    """Reports of one worker, at most every REPORT_S."""

    def __init__(self, worker: Shared) -> None:
        self._worker = worker
        self.measured_s = MEASURED_S
        self._logs: list[tuple[float, Log]] = []  # not yet reported, and when it was logged
        self._reported = Clock(0)  # what the controller knows
        self._report_at = 0.0  # not before
        self._measured_at = 0.0  # not before
        self._beat_s = worker.config.lease_s / LEASE_BEATS
        self._beat_at = worker.port.now() + self._beat_s
        self._refused: set[str] = set()  # names that were said to be too long

    def log(self, names: tuple[str, ...], values: tuple[float, ...]) -> None:
        """Takes note of what the script logs; it travels with the next report. Too long a name is said once."""
        worker, now = self._worker, self._worker.port.now()
        fits = [pair for pair in zip(names, values, strict=True) if self._fits(pair[0])]
        for start in range(0, len(fits), LOG_VALUES_MAX):
            part_names, part_values = zip(*fits[start : start + LOG_VALUES_MAX], strict=True)
            about = (WorkerId(worker.rank), worker.incarnation, worker.session.clock, 0.0)
            self._logs.append((now, Log(*about, part_names, part_values)))
        self.report(now)

    def _fits(self, name: str) -> bool:
        length = len(name.encode(errors="replace"))
        if length > NAME_BYTES_MAX and name not in self._refused:
            self._refused.add(name)
            log.warning(
                "log: expected names of at most %d bytes, got %r... of %d; its values are left out",
                NAME_BYTES_MAX, name[:40], length,
            )  # fmt: skip
        return length <= NAME_BYTES_MAX

    def report(self, now: float, at_once: bool = False) -> float:
        """Tells the controller what is new, when it is time. Without news it hears a sign of life: who waits for others
        is not lost, its lease runs on. Returns when the next report is due."""
        due = self._next()
        if now < due and not at_once:
            return due
        worker = self._worker
        self._report_at, self._beat_at = now + REPORT_S, now + self._beat_s
        self._reported = worker.session.clock
        for at, log in self._logs:
            worker.post(CONTROLLER, replace(log, ago=now - at))
        self._logs.clear()
        worker.post(CONTROLLER, Progress(WorkerId(worker.rank), worker.incarnation, self._reported))
        if at_once or now >= self._measured_at:
            self._measured_at = now + self.measured_s
            worker.metrics.gauge("lr", worker.session.lr)
            worker.port.measured(worker.metrics)
        return self._next()

    def _next(self) -> float:
        """When the next report is due: at once after the first clock, from which the seconds of a run count."""
        clock = self._worker.session.clock
        if clock > self._reported == 0:
            return 0.0
        news = bool(self._logs) or clock > self._reported
        return min(self._beat_at, self._report_at) if news else self._beat_at
