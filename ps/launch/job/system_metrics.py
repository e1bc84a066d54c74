"""Built-in `ps/...` metrics, derived from the counters that servers and workers report to the controller."""

from __future__ import annotations

import math
from collections.abc import Mapping
from typing import Any

from ps.errors import FrameError
from ps.launch.stop_rules import RUN_RANK, MetricReport
from ps.metrics import MetricsSnapshot, merge, moved_bytes, series
from ps.types import server_peer, worker_peer

METRICS_INTERVAL_S = 5.0  # default reporting interval
MB = 1e6


class SystemMetrics:
    """A periodic source of the built-in `ps/...` metrics.

    Per worker: cumulative MB pushed and pulled on the wire, cumulative seconds spent waiting, the learning rate at the
    last pull, and clocks per second since the previous report. Per run, cumulative over all servers: mean commits per
    slice, and mean, p95 and maximum staleness.
    """

    def __init__(self, every_s: float = METRICS_INTERVAL_S) -> None:
        self._every_s, self._due = every_s, 0.0
        self._previous: dict[int, tuple[float, int]] = {}  # rank -> (seconds, clock) at the previous report

    def collect(self, status: Mapping[str, Any], seconds: float, force: bool = False) -> list[MetricReport]:
        """Return the system metrics for a controller status if a report is due or forced, otherwise an empty list."""
        if seconds < self._due and not force:
            return []
        self._due = seconds + self._every_s
        reports: list[MetricReport] = []
        for worker in status["workers"]:
            rank, clock, is_running = worker["rank"], worker["clock"], worker["state"] == "running"
            speed = self._speed(rank, clock, is_running, seconds)
            if force or is_running:
                metrics = _worker_metrics(_snapshot(status, worker_peer(rank))) | speed
                reports += [MetricReport(seconds, rank, clock, f"ps/{name}", value) for name, value in metrics.items()]
        clock = min((worker["clock"] for worker in status["workers"]), default=0)
        servers = [_snapshot(status, server_peer(server["shard"])) for server in status["servers"]]
        metrics = _server_metrics(servers)
        reports += [MetricReport(seconds, RUN_RANK, clock, f"ps/{name}", value) for name, value in metrics.items()]
        return [report for report in reports if math.isfinite(report.value)]

    def _speed(self, rank: int, clock: int, is_running: bool, seconds: float) -> dict[str, float]:
        """Return a worker's clocks per second, or nothing if its clock went backward or it had already finished."""
        previous, self._previous[rank] = self._previous.get(rank), (seconds, clock)
        if (
            previous is None
            or seconds <= previous[0]
            or clock < previous[1]
            or (clock == previous[1] and not is_running)
        ):
            return {}
        return {"clocks_per_s": (clock - previous[1]) / (seconds - previous[0])}


def count_skipped_steps(status: Mapping[str, Any]) -> dict[int, int]:
    """Return the number of steps skipped because of NaN or Inf, by rank, for the workers that skipped any."""
    ranks = [worker["rank"] for worker in status["workers"]]
    return {rank: count for rank in ranks if (count := _snapshot(status, worker_peer(rank)).total("skipped_steps"))}


def find_nonfinite(status: Mapping[str, Any]) -> dict[str, list[int]]:
    """Return the ranks whose latest logged value was NaN or infinite, by metric name."""
    ranks_by_name: dict[str, list[int]] = {}
    for worker in status["workers"]:
        for (name, labels), value in _snapshot(status, worker_peer(worker["rank"])).gauges.items():
            if name == "nonfinite_log" and value == 1:
                ranks_by_name.setdefault(dict(labels)["metric"], []).append(worker["rank"])
    return ranks_by_name


def _worker_metrics(snapshot: MetricsSnapshot) -> dict[str, float]:
    if not snapshot.counters:
        return {}
    waits = snapshot.histograms.get(series("wait"))
    sent, received = moved_bytes(snapshot)
    metrics = {
        "pushed_mb": sent / MB,
        "pulled_mb": received / MB,
        "waited_s": 0.0 if waits is None else waits.sum,
    }
    lr = snapshot.gauges.get(series("lr"))
    return metrics if lr is None else {**metrics, "lr": lr}


def _server_metrics(servers: list[MetricsSnapshot]) -> dict[str, float]:
    snapshot, slices = merge(servers), sum(server.gauges.get(series("slices"), 0.0) for server in servers)
    staleness = snapshot.histograms.get(series("staleness"))
    if staleness is None:
        return {}
    commits = {"commits": snapshot.total("applies") / slices} if slices else {}
    mean, p95 = staleness.sum / staleness.n, staleness.percentile(95)
    return {**commits, "staleness_mean": mean, "staleness_p95": p95, "staleness_max": staleness.max}


def _snapshot(status: Mapping[str, Any], peer: str) -> MetricsSnapshot:
    """Return a peer's latest metrics. Malformed data yields an empty snapshot, so that it cannot crash the run."""
    try:
        return MetricsSnapshot.from_dict(status["metrics"].get(peer, MetricsSnapshot().to_dict()))
    except FrameError:
        return MetricsSnapshot()
