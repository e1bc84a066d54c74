"""Tests for parsing and evaluating stop rules."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import pytest

from ps.controller.rpc.metric_queue import LoggedMetrics
from ps.errors import ConfigError
from ps.launch.stop_rules import (
    MetricReport,
    RunProgress,
    StopRule,
    flatten_logs,
    parse_patience,
    parse_stop_after,
    parse_stop_when,
    progress_from_status,
)


def worker(rank: int, clock: int, state: str = "running", **logged: float) -> dict[str, Any]:
    return {"rank": rank, "clock": clock, "state": state, "logged": logged}


def report(name: str, value: float, rank: int = 0) -> MetricReport:
    return MetricReport(1.0, rank, 5, name, value)


@pytest.mark.parametrize(
    ("spec", "before", "after"),
    [
        ("5000clocks", RunProgress(1e9, [4999, 6000], [9, 9]), RunProgress(0, [5000, 6000], [0, 0])),
        ("1clock", RunProgress(1e9, [], []), RunProgress(0, [1], [0])),
        ("600s", RunProgress(599.9, [9], [9]), RunProgress(600, [0], [0])),
        ("0.5s", RunProgress(0.4, [9], [9]), RunProgress(0.5, [], [])),
        ("10epochs", RunProgress(1e9, [99, 99], [9, 10]), RunProgress(0, [0, 0], [10, 11])),
    ],
)
def test_stop_after(spec: str, before: RunProgress, after: RunProgress) -> None:
    rule = parse_stop_after(spec)
    assert rule.reason(before, []) is None and rule.fraction_done(before) < 1
    assert rule.reason(after, []) == f"--stop-after {spec.replace('1clock', '1clocks')} is reached"


@pytest.mark.parametrize(("sign", "value"), [(">=", 0.97), ("<=", 0.97), (">", 0.98), ("<", 0.96)])
def test_stop_when(sign: str, value: float) -> None:
    rule = parse_stop_when(f"val_acc {sign} 0.97")
    no_progress = RunProgress(0, [], [])
    assert rule.reason(no_progress, [report("acc", value), report("val_acc", 1.0 if "<" in sign else 0.5)]) is None
    reason = rule.reason(no_progress, [report("val_acc", value, rank=2)])
    assert reason == f"--stop-when val_acc{sign}0.97: worker 2 logged {value:g}"


def test_patience_counts_reports_without_improvement() -> None:
    rule, no_progress = parse_patience("val_loss:2"), RunProgress(0, [], [])
    assert [rule.reason(no_progress, [report("val_loss", value)]) for value in (1.0, 1.5, 0.9, 0.9)] == [None] * 4
    assert rule.reason(no_progress, [report("val_acc", 0.0)]) is None
    reason = rule.reason(no_progress, [report("val_loss", 2.0)])
    assert reason == "--patience val_loss:2: no improvement on 0.9 in 2 reports"


def test_patience_direction_follows_metric_name() -> None:
    no_progress = RunProgress(0, [], [])
    for name, better in (("val_acc", 0.6), ("top1_Err", 0.4)):
        rule = parse_patience(f"{name}:1")
        assert rule.reason(no_progress, [report(name, 0.5), report(name, better)]) is None
        assert rule.reason(no_progress, [report(name, 0.5)]) is not None


@pytest.mark.parametrize(
    ("flag", "parse", "text"),
    [
        *(
            ("--stop-after", parse_stop_after, text)
            for text in ("5", "clocks", "0s", "-1s", "1.5clocks", "5 minutes", "")
        ),
        *(("--stop-when", parse_stop_when, text) for text in ("val_acc", "val_acc==1", ">=1", "val_acc>=high", "")),
        *(("--patience", parse_patience, text) for text in ("val_loss", ":5", "val_loss:0", "val_loss:x", "")),
    ],
)
def test_invalid_spec_names_the_flag(flag: str, parse: Callable[[str], StopRule], text: str) -> None:
    with pytest.raises(ConfigError, match=rf"{flag}: expected .*, got '{text}'"):
        parse(text)


def test_progress_counts_only_active_workers() -> None:
    workers = [worker(0, 5, epoch=2), worker(1, 3), worker(2, 1, "lost"), worker(3, 9, "done", epoch=9)]
    assert progress_from_status({"workers": workers}, 7.0) == RunProgress(7.0, [5, 3], [2, 0])


def test_progress_uses_finished_workers_when_none_is_active() -> None:
    workers = [worker(0, 240, "done", epoch=3), worker(1, 239, "done"), worker(2, 7, "lost")]
    assert progress_from_status({"workers": workers}, 7.0) == RunProgress(7.0, [240, 239], [3, 0])


def test_every_logged_value_becomes_a_report_including_duplicates() -> None:
    logs = [LoggedMetrics(101.0, 1, 5, {"loss": 0.5, "acc": 0.1}), LoggedMetrics(103.0, 1, 6, {"loss": 0.5})]
    assert flatten_logs(logs, started_at=100.0) == [
        MetricReport(1.0, 1, 5, "loss", 0.5),
        MetricReport(1.0, 1, 5, "acc", 0.1),
        MetricReport(3.0, 1, 6, "loss", 0.5),
    ]
