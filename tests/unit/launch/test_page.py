"""The board behind the page of a run: what it keeps of all that it is told, and what it says of it."""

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

from ps.launch.dashboard.final_scrape import EVERY_S, GRACE_S, HEADER, Scrapes
from ps.launch.dashboard.prometheus import families
from ps.launch.dashboard.routes import answer, on_show
from ps.launch.dashboard.series import POINTS_MAX, Course
from ps.launch.dashboard.state import NAMES_MAX, Board, Shown
from ps.launch.job.terminal import Plain
from ps.launch.sinks import Started
from ps.launch.stop_rules import RUN, Report
from ps.metrics import Metrics, Snapshot
from ps.web.auth import Guard
from ps.web.exposition import text
from ps.web.http import Request

STARTED = Started("name", None, "train.py", ("--x",), {"consistency": "bsp"}, 0.0)


def status(metrics: Mapping[str, Metrics] = {}, **more: Any) -> dict[str, Any]:
    """As a controller says it."""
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
    told = {peer: json.loads(json.dumps(one.snapshot().to_dict())) for peer, one in metrics.items()}
    return {
        "workers": workers, "servers": servers, "metrics": told, "stopped": None, "failed": False, "checkpoint": None,
        "checkpoint_error": "", "checkpoint_every_s": 600.0, "refused": 2, "rejected": 0, "dropped_logs": 0,
        "failovers": 1, "events": ["server 0 was lost", "no room for the state"], "release": "1",
    } | more  # fmt: skip


def sample(board: Board, name: str, /, **labels: str) -> float:
    """As Prometheus would read it."""
    found = text_string_to_metric_families(text(families(board)).decode())
    (value,) = [one.value for family in found for one in family.samples if one.name == name and one.labels == labels]
    return value


@pytest.mark.parametrize("count", [10, POINTS_MAX, 5 * POINTS_MAX, 50 * POINTS_MAX])
def test_a_course_keeps_every_value_in_a_bounded_number_of_points(count: int) -> None:
    rng, course = random.Random(count), Course()
    rows = sorted((rng.uniform(0, count), rng.uniform(-1, 1)) for _ in range(count))
    for clock, (seconds, value) in enumerate(rows):
        course.add(seconds, clock, value)
    assert len(course.points) <= POINTS_MAX
    assert count <= POINTS_MAX or len(course.points) > POINTS_MAX / 4
    starts = [point.start for point in course.points] + [float("inf")]
    assert starts == sorted(set(starts))
    for point, until in zip(course.points, starts[1:], strict=True):
        mine = [value for seconds, value in rows if point.start <= seconds < until]
        assert (point.n, point.min, point.max) == (len(mine), min(mine), max(mine))
        assert point.sum == pytest.approx(sum(mine))
    assert course.points[-1].clock == count - 1


def test_sums_that_only_grow_are_shown_per_second_over_all_workers() -> None:
    board = Board()
    for seconds in (0.0, 5.0, 10.0):
        board.logged([Report(seconds, rank, 1, "ps/pushed_mb", seconds * (rank + 1)) for rank in range(3)])
    board.logged([Report(15.0, 0, 1, "ps/pushed_mb", 1.0)])  # it was started again, and counts anew
    assert [row[2] for row in board.courses()["MB/s pushed"]] == [0.0, 6.0, 6.0, 0.0]


def test_curves_of_the_script_come_first_and_are_not_endless() -> None:
    board = Board()
    board.logged([Report(1.0, RUN, 1, "ps/staleness_p95", 4.0), Report(1.0, 0, 1, "loss", 2.0)])
    assert list(board.courses()) == ["loss", "staleness p95"]
    board.logged([Report(1.0, 0, 1, f"name {number}", 2.0) for number in range(2 * NAMES_MAX)])
    assert len(board.courses()) == NAMES_MAX


def test_who_waits_for_whom_is_what_the_slowest_server_has_measured() -> None:
    metrics = {f"server:{shard}": Metrics() for shard in range(2)}
    for shard, one in enumerate(metrics.values()):
        one.observe("gate_wait", 2.0 + shard, worker=0, waited_for=1)
        one.observe("gate_wait", 1.0, worker=0, waited_for="other")
    board = Board()
    board.look(status(metrics), 9.0, None)
    assert board.now()["waits"] == [[0, 1, 3.0]]


def test_what_processes_measure_is_read_once_for_all_who_ask(monkeypatch: pytest.MonkeyPatch) -> None:
    """Ten who watch a thousand workers would else leave the launcher no time."""
    board, read = Board(), Mock(wraps=Snapshot.from_dict)
    monkeypatch.setattr(Snapshot, "from_dict", read)
    board.look(status({"worker:0": Metrics()}), 9.0, None)
    assert board.now()["workers"] == board.now()["workers"]
    assert list(families(board)) and read.call_count == 1


def test_metrics_of_a_peer_that_do_not_hold_are_left_out() -> None:
    board = Board()
    board.look(status() | {"metrics": {"worker:0": {"counters": 3}}}, 9.0, None)
    assert board.now()["workers"][0]["pushed"] == 0
    assert sample(board, "ps_workers", state="lost") == 1


def test_prometheus_reads_the_state_of_the_run_and_of_its_processes() -> None:
    board, worker = Board(), Metrics()
    assert not list(families(board)), "nothing is known yet"
    worker.count("push_bytes", 5, direction="sent")
    made = {"number": 1, "clock": 7, "bytes": 10, "seconds": 0.1}
    board.look(status({"worker:0": worker}, checkpoint=made), 9.0, 0.5)
    assert sample(board, "ps_workers", state="expected") == 0
    assert sample(board, "ps_followers", state="ready") == sample(board, "ps_server_copied", server="0") == 1
    assert [sample(board, "ps_worker_lost", worker=worker) for worker in "01"] == [0, 1]
    assert sample(board, "ps_ended") == 0
    assert sample(board, "ps_logged", worker="0", name="loss") == 0.5
    assert sample(board, "ps_checkpoint_clock") == 7
    assert sample(board, "ps_refused_peers_total") == 2
    assert sample(board, "ps_servers_replaced_total") == 1
    assert sample(board, "ps_push_bytes_total", process="worker:0", direction="sent") == 5


def test_a_checkpoint_that_never_comes_is_as_old_as_the_run() -> None:
    board = Board()
    board.look(status(), 9.0, None)
    assert sample(board, "ps_checkpoint_age_seconds") == 9
    assert sample(board, "ps_checkpoint_every_seconds") == 600
    board.look(status(checkpoint_every_s=0.0), 9.0, None)
    assert "ps_checkpoint_every_seconds" not in {one.name for one in families(board)}, "it counts clocks"
    board.look(status(checkpoint_every_s=None), 9.0, None)
    assert not [one.name for one in families(board) if "checkpoint" in one.name]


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
def test_a_run_whose_values_are_not_saved_has_failed_and_an_interrupted_one_has_not(
    reason: str, code: int, interrupted: bool, has_failed: int
) -> None:
    board = Board()
    board.look(status(stopped="all workers are done"), 9.0, None)
    assert sample(board, "ps_failed") == 0
    if code > 1:  # the launcher ends the job so, a little before it ends itself
        board.look(status(stopped=reason, failed=True, interrupted=interrupted), 9.0, None)
        assert sample(board, "ps_failed") == has_failed
    board.end({"reason": reason, "exit_code": code, "interrupted": interrupted})
    assert sample(board, "ps_failed") == has_failed
    assert board.now()["failed"] == bool(has_failed)


def test_a_view_on_show_says_here_what_it_says_there(capsys: pytest.CaptureFixture[str]) -> None:
    board = Board()
    view = Shown(Plain(), board)
    view.note("<b>lost</b>")
    view.update(status(), 3.0, 0.25)
    assert [words for _, words in board.now()["events"]] == ["<b>lost</b>"]
    assert (board.now()["seconds"], board.now()["share"]) == (3.0, 0.25)
    assert "ps: <b>lost</b>" in capsys.readouterr().err


def test_all_files_that_the_page_asks_for_are_there_and_others_are_not() -> None:
    board = Board()
    board.start(STARTED)

    def got(path: str) -> tuple[int, str]:
        reply = answer(board, Guard(None), Request(path, {}, {}))
        return reply.status, reply.body.decode()

    code, page = got("/")
    assert code == 200
    for name in ("page.css", "page.js", "icon.svg"):
        assert name in page and got(f"/{name}")[0] == 200
    for path in ("/now", "/courses"):
        assert got(path)[0] == 200 and json.loads(got(path)[1]) is not None
    assert got("/board.py")[0] == 404 and got("/../board.py")[0] == 404


def test_the_end_is_waited_for_only_where_it_is_one(monkeypatch: pytest.MonkeyPatch) -> None:
    """A controller that another one follows must not keep the job waiting, and Ctrl-C changes no exit code."""
    waits: list[Board] = []

    def let_end_be_seen(board: Board) -> None:
        waits.append(board)
        raise KeyboardInterrupt

    monkeypatch.setattr(Board, "let_end_be_seen", let_end_be_seen)
    for outcome in ({}, {"reason": "done", "exit_code": 0}):
        with on_show("127.0.0.1:0", None) as page:
            assert page is not None
            page.board.start(STARTED)
            if outcome:
                page.board.end(outcome)
        assert bool(waits) == bool(outcome)


def test_the_end_after_a_restart_is_waited_for_as_that_of_the_first_run() -> None:
    board = Board()
    for _ in range(2):
        board.start(STARTED)
        board.end({"reason": "done", "exit_code": 0})
        assert not board._outcome_fetched.is_set()
        assert board.now()["outcome"] == "done"
        board.let_end_be_seen()


def test_a_run_that_prometheus_follows_ends_once_it_has_read_how(monkeypatch: pytest.MonkeyPatch) -> None:
    waits: list[float | None] = []

    def wait(event: threading.Event, timeout: float | None = None) -> bool:
        waits.append(timeout)
        return event.is_set()

    monkeypatch.setattr(threading.Event, "wait", wait)
    alone, followed, interrupted = Scrapes(), Scrapes(), Scrapes()
    alone.take(Request("/metrics", {}, {}))  # a person has
    alone.let_end_be_seen(False)
    assert not waits
    followed.take(Request("/metrics", {}, {HEADER: "10"}))
    with open("/dev/full", "w") as full:  # or the reader of psctl run ... | head has gone
        monkeypatch.setattr(sys, "stderr", full)
        followed.let_end_be_seen(False)
        assert sum(filter(None, waits)) == pytest.approx(EVERY_S, abs=5)
        waits.clear()
        interrupted.take(Request("/metrics", {}, {HEADER: "10"}))
        interrupted.let_end_be_seen(True)
        assert sum(filter(None, waits)) == pytest.approx(GRACE_S), "its scheduler kills it soon"
    waits.clear()
    followed.take(Request("/metrics", {}, {HEADER: "10"}))
    followed.let_end_be_seen(False)
    assert len(waits) == 1
