"""Conversion of a run's status and per-process metrics into Prometheus metric families."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator

from prometheus_client.core import CounterMetricFamily, GaugeMetricFamily, Metric

from ps.launch.dashboard.state import DashboardState
from ps.web.exposition import metric_families

WORKER_STATES = ("expected", "running", "lost", "done")
SERVER_STATES = WORKER_STATES
FOLLOWER_STATES = ("expected", "filling", "ready")


def collect_metrics(dashboard: DashboardState) -> Iterator[Metric]:
    """Yield all metric families for one scrape."""
    status = dashboard.status
    if not status:
        return
    info = GaugeMetricFamily("ps_info", "Always 1; the label holds the controller's version.", labels=["release"])
    info.add_metric([status["release"]], 1)
    yield info
    yield _gauge("ps_run_seconds", "Seconds since the start of the run.", dashboard.seconds)
    yield _gauge("ps_ended", "1 if the job has ended.", status["stopped"] is not None)
    yield _gauge("ps_failed", "1 if the run has failed.", dashboard.has_failed)
    yield _state_gauge(
        "ps_workers", "Workers by state.", [worker["state"] for worker in status["workers"]], WORKER_STATES
    )
    yield _state_gauge(
        "ps_servers", "Servers by state.", [server["state"] for server in status["servers"]], SERVER_STATES
    )
    yield from _follower_metrics(dashboard)
    yield from _worker_metrics(dashboard)
    yield from _checkpoint_metrics(dashboard)
    yield _counter("ps_servers_replaced", "Server failures that the run has survived.", status["failovers"])
    yield _counter("ps_refused_peers", "Processes that could not join.", status["refused"])
    yield _counter("ps_rejected_frames", "Invalid messages rejected by the controller.", status["rejected"])
    yield _counter("ps_dropped_logs", "client.log calls dropped because the queue was full.", status["dropped_logs"])
    yield from metric_families(dashboard.peer_metrics())


def _follower_metrics(dashboard: DashboardState) -> Iterator[Metric]:
    """Yield the replication metrics, if replication is enabled."""
    states = {str(entry["shard"]): entry["follower"] for entry in dashboard.status["servers"] if "follower" in entry}
    if states:
        description = "Followers by state; only ready ones can take over."
        yield _state_gauge("ps_followers", description, list(states.values()), FOLLOWER_STATES)
        ready = GaugeMetricFamily(
            "ps_server_copied", "1 if the server has a fully synchronized follower.", labels=["server"]
        )
        for server, state in states.items():
            ready.add_metric([server], state == "ready")
        yield ready


def _worker_metrics(dashboard: DashboardState) -> Iterator[Metric]:
    clocks = GaugeMetricFamily(
        "ps_worker_clock", "Completed clocks, as last reported to the controller.", labels=["worker"]
    )
    silent = GaugeMetricFamily(
        "ps_worker_silent_seconds", "Seconds since the worker's last message.", labels=["worker"]
    )
    lost = GaugeMetricFamily("ps_worker_lost", "1 if the worker is lost and not yet replaced.", labels=["worker"])
    logged = GaugeMetricFamily("ps_logged", "Latest value logged with client.log.", labels=["worker", "name"])
    for worker in dashboard.status["workers"]:
        rank = str(worker["rank"])
        clocks.add_metric([rank], worker["clock"])
        lost.add_metric([rank], worker["state"] == "lost")
        if worker["state"] == "running":
            silent.add_metric([rank], worker["silent_s"])
        for name, value in worker["logged"].items():
            logged.add_metric([rank, name], value)
    yield from (clocks, silent, lost, logged)


def _checkpoint_metrics(dashboard: DashboardState) -> Iterator[Metric]:
    """Yield the checkpoint metrics, if checkpointing is enabled."""
    status, checkpoint = dashboard.status, dashboard.status["checkpoint"]
    if status["checkpoint_every_s"] is None:
        return
    if checkpoint is not None:
        yield _gauge("ps_checkpoint_clock", "Clock of the latest checkpoint.", checkpoint["clock"])
        yield _gauge("ps_checkpoint_bytes", "Size in bytes of the latest checkpoint.", checkpoint["bytes"])
    if status["checkpoint_every_s"]:
        description = "Configured checkpoint interval in seconds. Absent if the interval is set in clocks."
        yield _gauge("ps_checkpoint_every_seconds", description, status["checkpoint_every_s"])
    age_s = dashboard.seconds if dashboard.checkpoint_age_s is None else dashboard.checkpoint_age_s
    yield _gauge(
        "ps_checkpoint_age_seconds", "Seconds since the latest checkpoint, or since the start if there is none.", age_s
    )
    yield _gauge(
        "ps_checkpoint_failing",
        "1 if the latest checkpoint attempt failed.",
        bool(dashboard.status["checkpoint_error"]),
    )


def _gauge(name: str, description: str, value: float) -> Metric:
    return GaugeMetricFamily(name, description, value=float(value))


def _counter(name: str, description: str, value: int) -> Metric:
    return CounterMetricFamily(name, description, value=value)


def _state_gauge(name: str, description: str, states: list[str], all_states: tuple[str, ...]) -> Metric:
    """Build a gauge of counts per state. Zero counts are included, so that alerts always have a series."""
    family, counts = GaugeMetricFamily(name, description, labels=["state"]), Counter(states)
    for state in all_states:
        family.add_metric([state], counts[state])
    return family
