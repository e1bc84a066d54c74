"""The run state behind the dashboard and the Prometheus endpoint."""

from __future__ import annotations

import threading
import time
from collections import deque
from collections.abc import Iterable, Iterator, Mapping
from contextlib import suppress
from typing import Any

from ps.errors import FrameError
from ps.launch.dashboard.series import TimeSeries
from ps.launch.job.terminal import RunView
from ps.launch.sinks import Sink, Started
from ps.launch.stop_rules import MetricReport
from ps.metrics import MetricsSnapshot, moved_bytes, series
from ps.types import server_peer, worker_peer

BROWSER_TIMEOUT_S = 2.0  # a browser that polled this recently counts as connected; it polls every second
CACHE_TTL_S = 0.7  # lifetime of the parsed metrics cache
EVENTS_MAX = 500
CHARTS_MAX = 100  # metrics beyond this number are not charted
HEADER_OPTIONS = (
    "consistency",
    "optimizer",
    "compression",
    "push_compression",
    "pull_compression",
    "replicas",
    "stragglers",
)
# Cumulative system metrics that are charted as rates, with their chart titles.
RATE_CHARTS = {"ps/pushed_mb": "MB/s pushed", "ps/pulled_mb": "MB/s pulled"}
GAUGE_CHARTS = {"ps/clocks_per_s": "clocks/s", "ps/staleness_p95": "staleness p95 (commits)", "ps/lr": "learning rate"}
SYSTEM_CHARTS = {*RATE_CHARTS.values(), *GAUGE_CHARTS.values()}


class DashboardState(Sink):
    """Status, events and metric series of a run. Launcher threads write them, and the HTTP thread reads them."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._run: dict[str, Any] = {}
        self._status: Mapping[str, Any] = {}
        self._seconds = 0.0
        self._fraction_done: float | None = None  # progress toward --stop-after
        self._updated_at = time.monotonic()
        self._events: deque[tuple[float, str]] = deque(maxlen=EVENTS_MAX)  # (Unix time, message)
        self._series: dict[str, TimeSeries] = {}
        self._previous: dict[tuple[str, int], tuple[float, float]] = {}  # (name, rank) -> (seconds, total)
        self._browser_polled_at = float("-inf")
        self._outcome_fetched = threading.Event()
        self._snapshots: dict[str, MetricsSnapshot] = {}
        self._snapshots_expire_at = float("-inf")
        self._checkpoint: tuple[int, float] | None = None  # latest checkpoint: (number, time first seen)

    # ---- updates from the launcher ----------------------------------------------------------------------------------

    def start(self, run: Started) -> None:
        config = {name: value for name in HEADER_OPTIONS if (value := run.config.get(name)) not in (None, 1)}
        info = {"name": run.name, "script": run.script, "args": list(run.args), "config": config}
        with self._lock:
            self._run = info
            self._outcome_fetched.clear()
            self._series.clear()
            self._previous.clear()

    def submitted(self, script: str, args: tuple[str, ...], by: str) -> None:
        with self._lock:
            self._run |= {"script": script, "args": list(args)}

    def logged(self, reports: Iterable[MetricReport]) -> None:
        with self._lock:
            rates: dict[tuple[str, float], tuple[int, float]] = {}
            for report in reports:
                if report.name in RATE_CHARTS:
                    key = RATE_CHARTS[report.name], report.seconds
                    clock, rate = rates.get(key, (0, 0.0))
                    rates[key] = max(clock, report.clock), rate + self._rate(report)
                elif not report.name.startswith("ps/"):
                    self._add(report.name, report.seconds, report.clock, report.value)
                elif report.name in GAUGE_CHARTS:
                    self._add(GAUGE_CHARTS[report.name], report.seconds, report.clock, report.value)
            for (name, seconds), (clock, rate) in rates.items():
                self._add(name, seconds, clock, rate)

    def end(self, outcome: Mapping[str, Any]) -> None:
        with self._lock:
            self._run["interrupted"] = outcome.get("interrupted", False)
            self._run |= {"outcome": outcome["reason"], "exit_code": outcome["exit_code"]}
            self._snapshots_expire_at = float("-inf")  # the next request must see the final metrics

    def add_event(self, text: str) -> None:
        """Append a launcher message, such as a worker loss or failover, to the event list."""
        with self._lock:
            self._events.append((time.time(), text))

    def update(self, status: Mapping[str, Any], seconds: float, share: float | None) -> None:
        """Store the latest controller status. The caller must not modify `status` afterward."""
        checkpoint = status.get("checkpoint")
        with self._lock:
            self._status, self._seconds, self._fraction_done = status, seconds, share
            self._updated_at = time.monotonic()
            if checkpoint is not None and (self._checkpoint is None or self._checkpoint[0] != checkpoint["number"]):
                self._checkpoint = checkpoint["number"], time.monotonic()

    def _rate(self, report: MetricReport) -> float:
        key = report.name, report.rank
        seconds, value = self._previous.get(key, (report.seconds, report.value))
        self._previous[key] = report.seconds, report.value
        return max(report.value - value, 0.0) / (report.seconds - seconds) if report.seconds > seconds else 0.0

    def _add(self, name: str, seconds: float, clock: int, value: float) -> None:
        if name in self._series or len(self._series) < CHARTS_MAX:
            self._series.setdefault(name, TimeSeries()).add(seconds, clock, value)

    # ---- queries from the HTTP thread -------------------------------------------------------------------------------

    @property
    def idle_s(self) -> float:
        """Seconds since the launcher's last status update."""
        return time.monotonic() - self._updated_at

    @property
    def status(self) -> Mapping[str, Any]:
        """The latest controller status, or an empty mapping before the first update."""
        return self._status

    @property
    def has_failed(self) -> bool:
        """Whether the job or a later step, such as saving, failed. An interruption is not a failure."""
        return bool(self._run.get("exit_code", self._status["failed"])) and not self.was_interrupted

    @property
    def was_interrupted(self) -> bool:
        """Whether a signal from a user or scheduler ended the run."""
        return bool(self._run.get("interrupted", self._status.get("interrupted")))

    @property
    def seconds(self) -> float:
        """Seconds since the start of the run."""
        return self._seconds

    @property
    def checkpoint_age_s(self) -> float | None:
        """Seconds since the latest checkpoint, or None if there is none."""
        return None if self._checkpoint is None else time.monotonic() - self._checkpoint[1]

    def peer_metrics(self) -> dict[str, MetricsSnapshot]:
        """Return the parsed metrics of each worker and server, skipping malformed reports.

        The result is cached briefly, because parsing takes about 0.1 s for 1,000 peers.
        """
        if time.monotonic() >= self._snapshots_expire_at:
            self._snapshots = {}
            for peer, raw in self._status.get("metrics", {}).items():
                with suppress(FrameError):
                    self._snapshots[peer] = MetricsSnapshot.from_dict(raw)
            self._snapshots_expire_at = time.monotonic() + CACHE_TTL_S
        return self._snapshots

    def chart_data(self) -> dict[str, list[list[float]]]:
        """Return the chart data by metric name, with script metrics before system metrics."""
        with self._lock:
            names = sorted(self._series, key=SYSTEM_CHARTS.__contains__)
            return {name: self._series[name].rows() for name in names}

    @property
    def has_ended(self) -> bool:
        """Whether the run has ended. False if the controller is exiting only to be restarted."""
        return "outcome" in self._run

    def wait_for_browser(self) -> None:
        """Wait briefly for a connected browser to fetch the run's outcome before the process exits."""
        if time.monotonic() - self._browser_polled_at < BROWSER_TIMEOUT_S:
            self._outcome_fetched.wait(BROWSER_TIMEOUT_S)

    def snapshot(self) -> dict[str, Any]:
        """Return the dashboard's JSON payload: run info, workers, servers, wait times and events."""
        with self._lock:
            self._browser_polled_at = time.monotonic()
            run, status, events = dict(self._run), self._status, list(self._events)
            if "outcome" in run:
                self._outcome_fetched.set()
            progress = {"seconds": self._seconds, "share": self._fraction_done}
        if not status:
            return run | progress | {"events": events, "workers": [], "servers": [], "waits": []}
        snapshots = self.peer_metrics()
        return run | progress | {
            "stopped": status["stopped"],
            "failed": self.has_failed,
            "workers": [peer | _worker_stats(snapshots.get(worker_peer(peer["rank"]))) for peer in status["workers"]],
            "servers": [peer | _server_stats(snapshots.get(server_peer(peer["shard"]))) for peer in status["servers"]],
            "waits": list(_wait_edges(snapshots)),
            "events": events,
        }  # fmt: skip


def _worker_stats(snapshot: MetricsSnapshot | None) -> dict[str, Any]:
    sent, received = (0, 0) if snapshot is None else moved_bytes(snapshot)
    return {"pushed": sent, "pulled": received}


def _server_stats(snapshot: MetricsSnapshot | None) -> dict[str, Any]:
    if snapshot is None:
        return {"received": 0, "sent": 0, "commits": 0, "staleness": None}
    staleness = snapshot.histograms.get(series("staleness"))
    return {
        "received": snapshot.total("push_bytes", direction="received"),
        "sent": snapshot.total("pull_bytes", direction="sent"),
        "commits": snapshot.total("applies"),
        "staleness": None if staleness is None else staleness.percentile(95),
    }


def _wait_edges(snapshots: Mapping[str, MetricsSnapshot]) -> Iterator[list[float]]:
    """Yield [waiting rank, blocking rank, total seconds] for each pair of workers.

    A worker waits on all servers concurrently, so the maximum over servers is used instead of the sum.
    """
    sums: dict[tuple[int, int], float] = {}
    for snapshot in snapshots.values():
        for (name, labels), histogram in snapshot.histograms.items():
            label_values = dict(labels)
            pair = label_values.get("worker", ""), label_values.get("waited_for", "")
            if name == "gate_wait" and pair[0].isdecimal() and pair[1].isdecimal():
                ranks = int(pair[0]), int(pair[1])
                sums[ranks] = max(sums.get(ranks, 0.0), histogram.sum)
    return ([worker, blocker, seconds] for (worker, blocker), seconds in sums.items())


class DashboardView:
    """A view wrapper that also sends launcher messages and status updates to the dashboard."""

    def __init__(self, view: RunView, state: DashboardState) -> None:
        self._view, self._state = view, state

    def line(self, name: str, text: str) -> None:
        self._view.line(name, text)

    def note(self, text: str) -> None:
        self._state.add_event(text)
        self._view.note(text)

    def info(self, text: str) -> None:
        self._state.add_event(text)
        self._view.info(text)

    def update(self, status: Mapping[str, Any], seconds: float, share: float | None) -> None:
        self._state.update(status, seconds, share)
        self._view.update(status, seconds, share)

    def close(self) -> None:
        self._view.close()
