"""Tests for the dashboard's state, routes and Prometheus metrics."""

from __future__ import annotations

import json
import random
import sys
import threading
from collections.abc import Mapping
from typing import Any
from unittest.mock import Mock

import pytest
from prometheus_client.parser import text_string_to_metric_families

from ps.launch.dashboard.final_scrape import GRACE_S, SCRAPE_HEADER, SCRAPE_INTERVAL_S, ScrapeTracker
from ps.launch.dashboard.prometheus import collect_metrics
from ps.launch.dashboard.routes import handle_request
from ps.launch.dashboard.series import POINTS_MAX, TimeSeries
from ps.launch.dashboard.state import CHARTS_MAX, DashboardState, DashboardView
from ps.launch.job.terminal import PlainView
from ps.launch.sinks import Started
from ps.launch.stop_rules import RUN_RANK, MetricReport
from ps.metrics import Metrics, MetricsSnapshot
from ps.web.auth import HttpAuthenticator
from ps.web.exposition import render_metrics
from ps.web.http import Request

STARTED = Started("name", None, "train.py", ("--x",), {"consistency": "bsp"}, 0.0)


def status(metrics: Mapping[str, Metrics] = {}, **overrides: Any) -> dict[str, Any]:
    """Build a controller status with one running and one lost worker."""
    workers = [
        {
            "rank": rank,
            "state": state,
            "clock": 3,
            "logged": {"loss": 0.5},
            "silent_s": 1.0,
            "waits_for": -1,
            "host": "h",
        }
        for rank, state in enumerate(("running", "lost"))
    ]
    servers = [{"shard": 0, "state": "running", "host": "h", "pid": 1, "address": "", "follower": "ready"}]
    raw = {peer: json.loads(json.dumps(peer_metrics.snapshot().to_dict())) for peer, peer_metrics in metrics.items()}
    return {
        "workers": workers, "servers": servers, "metrics": raw, "stopped": None, "failed": False, "checkpoint": None,
        "checkpoint_error": "", "checkpoint_every_s": 600.0, "refused": 2, "rejected": 0, "dropped_logs": 0,
        "failovers": 1, "events": ["server 0 was lost", "no room for the state"], "release": "1",
    } | overrides  # fmt: skip


def sample(dashboard: DashboardState, name: str, /, **labels: str) -> float:
    """Return one sample's value, parsed from the Prometheus exposition text."""
    parsed = text_string_to_metric_families(render_metrics(collect_metrics(dashboard)).decode())
    (value,) = [row.value for family in parsed for row in family.samples if row.name == name and row.labels == labels]
    return value


@pytest.mark.parametrize("count", [10, POINTS_MAX, 5 * POINTS_MAX, 50 * POINTS_MAX])
def test_series_aggregates_all_values_in_bounded_buckets(count: int) -> None:
    rng, series = random.Random(count), TimeSeries()
    rows = sorted((rng.uniform(0, count), rng.uniform(-1, 1)) for _ in range(count))
    for clock, (seconds, value) in enumerate(rows):
        series.add(seconds, clock, value)
    assert len(series.points) <= POINTS_MAX
    assert count <= POINTS_MAX or len(series.points) > POINTS_MAX / 4
    starts = [point.start for point in series.points] + [float("inf")]
    assert starts == sorted(set(starts))
    for point, until in zip(series.points, starts[1:], strict=True):
        in_bucket = [value for seconds, value in rows if point.start <= seconds < until]
        assert (point.n, point.min, point.max) == (len(in_bucket), min(in_bucket), max(in_bucket))
        assert point.sum == pytest.approx(sum(in_bucket))
    assert series.points[-1].clock == count - 1


def test_cumulative_metrics_are_charted_as_total_rates() -> None:
    dashboard = DashboardState()
    for seconds in (0.0, 5.0, 10.0):
        dashboard.logged([MetricReport(seconds, rank, 1, "ps/pushed_mb", seconds * (rank + 1)) for rank in range(3)])
    dashboard.logged([MetricReport(15.0, 0, 1, "ps/pushed_mb", 1.0)])  # a restart resets the counter
    assert [row[2] for row in dashboard.chart_data()["MB/s pushed"]] == [0.0, 6.0, 6.0, 0.0]


def test_script_metrics_come_first_and_chart_count_is_bounded() -> None:
    dashboard = DashboardState()
    dashboard.logged([MetricReport(1.0, RUN_RANK, 1, "ps/staleness_p95", 4.0), MetricReport(1.0, 0, 1, "loss", 2.0)])
    assert list(dashboard.chart_data()) == ["loss", "staleness p95 (commits)"]
    dashboard.logged([MetricReport(1.0, 0, 1, f"name {number}", 2.0) for number in range(2 * CHARTS_MAX)])
    assert len(dashboard.chart_data()) == CHARTS_MAX


def test_wait_time_is_maximum_over_servers() -> None:
    metrics = {f"server:{shard}": Metrics() for shard in range(2)}
    for shard, server_metrics in enumerate(metrics.values()):
        server_metrics.observe("gate_wait", 2.0 + shard, worker=0, waited_for=1)
        server_metrics.observe("gate_wait", 1.0, worker=0, waited_for="other")
    dashboard = DashboardState()
    dashboard.update(status(metrics), 9.0, None)
    assert dashboard.snapshot()["waits"] == [[0, 1, 3.0]]


def test_peer_metrics_are_parsed_once_for_all_requests(monkeypatch: pytest.MonkeyPatch) -> None:
    """Otherwise ten viewers of a 1,000-worker run would starve the launcher."""
    dashboard, read = DashboardState(), Mock(wraps=MetricsSnapshot.from_dict)
    monkeypatch.setattr(MetricsSnapshot, "from_dict", read)
    dashboard.update(status({"worker:0": Metrics()}), 9.0, None)
    assert dashboard.snapshot()["workers"] == dashboard.snapshot()["workers"]
    assert list(collect_metrics(dashboard)) and read.call_count == 1


def test_malformed_peer_metrics_are_skipped() -> None:
    dashboard = DashboardState()
    dashboard.update(status() | {"metrics": {"worker:0": {"counters": 3}}}, 9.0, None)
    assert dashboard.snapshot()["workers"][0]["pushed"] == 0
    assert sample(dashboard, "ps_workers", state="lost") == 1


def test_prometheus_exposes_run_and_process_metrics() -> None:
    dashboard, worker = DashboardState(), Metrics()
    assert not list(collect_metrics(dashboard)), "no metrics before the first status"
    worker.count("push_bytes", 5, direction="sent")
    latest = {"number": 1, "clock": 7, "bytes": 10, "seconds": 0.1}
    dashboard.update(status({"worker:0": worker}, checkpoint=latest), 9.0, 0.5)
    assert sample(dashboard, "ps_workers", state="expected") == 0
    assert sample(dashboard, "ps_followers", state="ready") == sample(dashboard, "ps_server_copied", server="0") == 1
    assert [sample(dashboard, "ps_worker_lost", worker=worker) for worker in "01"] == [0, 1]
    assert sample(dashboard, "ps_ended") == 0
    assert sample(dashboard, "ps_logged", worker="0", name="loss") == 0.5
    assert sample(dashboard, "ps_checkpoint_clock") == 7
    assert sample(dashboard, "ps_refused_peers_total") == 2
    assert sample(dashboard, "ps_servers_replaced_total") == 1
    assert sample(dashboard, "ps_push_bytes_total", process="worker:0", direction="sent") == 5


def test_checkpoint_age_is_run_time_before_first_checkpoint() -> None:
    dashboard = DashboardState()
    dashboard.update(status(), 9.0, None)
    assert sample(dashboard, "ps_checkpoint_age_seconds") == 9
    assert sample(dashboard, "ps_checkpoint_every_seconds") == 600
    dashboard.update(status(checkpoint_every_s=0.0), 9.0, None)
    assert "ps_checkpoint_every_seconds" not in {family.name for family in collect_metrics(dashboard)}, (
        "the interval is in clocks"
    )
    dashboard.update(status(checkpoint_every_s=None), 9.0, None)
    assert not [family.name for family in collect_metrics(dashboard) if "checkpoint" in family.name]


@pytest.mark.parametrize(
    ("reason", "code", "interrupted", "has_failed"),
    [
        ("all workers are done", 0, False, 0),
        ("Could not save the parameters", 1, False, 1),
        ("worker 0: killed by SIGTERM", 143, False, 1),
        ("interrupted system call", 2, False, 1),
        ("Ctrl-C", 130, True, 0),
        ("interrupted; parameters saved to w", 143, True, 0),
    ],
)
def test_save_error_counts_as_failure_but_interruption_does_not(
    reason: str, code: int, interrupted: bool, has_failed: int
) -> None:
    dashboard = DashboardState()
    dashboard.update(status(stopped="all workers are done"), 9.0, None)
    assert sample(dashboard, "ps_failed") == 0
    if code > 1:  # the launcher stops the job as failed shortly before it exits
        dashboard.update(status(stopped=reason, failed=True, interrupted=interrupted), 9.0, None)
        assert sample(dashboard, "ps_failed") == has_failed
    dashboard.end({"reason": reason, "exit_code": code, "interrupted": interrupted})
    assert sample(dashboard, "ps_failed") == has_failed
    assert dashboard.snapshot()["failed"] == bool(has_failed)


def test_dashboard_view_writes_to_terminal_and_dashboard(capsys: pytest.CaptureFixture[str]) -> None:
    dashboard = DashboardState()
    view = DashboardView(PlainView(), dashboard)
    view.note("<b>lost</b>")
    view.update(status(), 3.0, 0.25)
    assert [message for _, message in dashboard.snapshot()["events"]] == ["<b>lost</b>"]
    assert (dashboard.snapshot()["seconds"], dashboard.snapshot()["share"]) == (3.0, 0.25)
    assert "ps: <b>lost</b>" in capsys.readouterr().err


def test_only_dashboard_assets_are_served() -> None:
    dashboard = DashboardState()
    dashboard.start(STARTED)

    def fetch(path: str) -> tuple[int, str]:
        reply = handle_request(dashboard, HttpAuthenticator(None), Request(path, {}, {}))
        return reply.status, reply.body.decode()

    code, page = fetch("/")
    assert code == 200
    for name in ("page.css", "page.js", "icon.svg"):
        assert name in page and fetch(f"/{name}")[0] == 200
    for path in ("/now", "/courses"):
        assert fetch(path)[0] == 200 and json.loads(fetch(path)[1]) is not None
    assert fetch("/state.py")[0] == 404 and fetch("/../state.py")[0] == 404


def test_restart_resets_wait_for_browser() -> None:
    dashboard = DashboardState()
    for _ in range(2):
        dashboard.start(STARTED)
        dashboard.end({"reason": "done", "exit_code": 0})
        assert not dashboard._outcome_fetched.is_set()
        assert dashboard.snapshot()["outcome"] == "done"
        dashboard.wait_for_browser()


def test_exit_waits_for_final_prometheus_scrape(monkeypatch: pytest.MonkeyPatch) -> None:
    waits: list[float | None] = []

    def wait(event: threading.Event, timeout: float | None = None) -> bool:
        waits.append(timeout)
        return event.is_set()

    monkeypatch.setattr(threading.Event, "wait", wait)
    unscraped, scraped, interrupted = ScrapeTracker(), ScrapeTracker(), ScrapeTracker()
    unscraped.record(Request("/metrics", {}, {}))  # a manual request without the scrape header
    unscraped.wait_for_final_scrape(False)
    assert not waits
    scraped.record(Request("/metrics", {}, {SCRAPE_HEADER: "10"}))
    with open("/dev/full", "w") as full:  # an unwritable stderr must not matter
        monkeypatch.setattr(sys, "stderr", full)
        scraped.wait_for_final_scrape(False)
        assert sum(filter(None, waits)) == pytest.approx(SCRAPE_INTERVAL_S, abs=5)
        waits.clear()
        interrupted.record(Request("/metrics", {}, {SCRAPE_HEADER: "10"}))
        interrupted.wait_for_final_scrape(True)
        assert sum(filter(None, waits)) == pytest.approx(GRACE_S), "the wait must end before SIGKILL"
    waits.clear()
    scraped.record(Request("/metrics", {}, {SCRAPE_HEADER: "10"}))
    scraped.wait_for_final_scrape(False)
    assert len(waits) == 1
