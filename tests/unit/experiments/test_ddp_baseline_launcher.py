"""Tests for incrementally reading the metrics log of torch.distributed baselines."""

from __future__ import annotations

import json
from pathlib import Path

import pytest

from ps.errors import ConfigError
from ps.experiments.ddp_baseline_launcher import RankLogReader
from ps.launch.stop_rules import parse_stop_after, parse_stop_when


def write(log: RankLogReader, *rows: tuple[float, int, int, float], end: str = "\n") -> None:
    with log.path.open("a") as file:
        for seconds, rank, clock, value in rows:
            row = {"time": seconds, "rank": rank, "clock": clock, "name": "loss", "value": value}
            file.write(json.dumps(row) + end)


def test_stop_rules_see_each_complete_row_once(tmp_path: Path) -> None:
    log = RankLogReader(tmp_path / "run.jsonl", size=2)
    rule = parse_stop_when("loss<=0.3")
    assert log.poll([rule]) is None
    write(log, (2.0, 0, 5, 0.9), (1.5, 1, 4, 0.8))
    write(log, (3.0, 0, 6, 0.2), end="")  # incomplete line
    assert log.poll([rule]) is None
    assert log.clocks == [5, 4]
    with log.path.open("a") as file:
        file.write("\n")
    assert log.poll([rule]) == "--stop-when loss<=0.3: worker 0 logged 0.2"
    assert log.clocks == [6, 4]
    assert log.poll([rule]) is None, "a row must not trigger the rule twice"


def test_clock_limit_ignores_silent_ranks(tmp_path: Path) -> None:
    log = RankLogReader(tmp_path / "run.jsonl", size=3)
    write(log, (1.0, 0, 9, 1.0))
    assert log.poll([parse_stop_after("10clocks")]) is None
    write(log, (1.0, 0, 10, 1.0))
    assert log.poll([parse_stop_after("10clocks")]) == "--stop-after 10clocks is reached"


def test_start_time_ignores_rank_timestamps(tmp_path: Path) -> None:
    log = RankLogReader(tmp_path / "run.jsonl", size=1)
    starts: list[float | None] = []
    before = log.seconds
    for row in ([], [(5000.0, 0, 1, 0.9)], [(1.0, 0, 2, 0.8)]):
        write(log, *row)
        log.poll([])
        starts.append(log.first_row_s)
    assert starts[0] is None and starts[1] == starts[2]
    assert starts[1] is not None and before <= starts[1] <= log.seconds


def test_interleaved_lines_are_skipped(tmp_path: Path) -> None:
    log = RankLogReader(tmp_path / "run.jsonl", size=2)
    with log.path.open("a") as file:
        file.write('{"time": 1.0, "ra{"time": 1.0, "rank": 1}\nk": 0, "clock": 1}\n\n7\n')
    write(log, (1.0, 1, 3, 0.5))
    assert log.poll([parse_stop_when("loss<=0.5")]) == "--stop-when loss<=0.5: worker 1 logged 0.5"
    assert log.clocks == [0, 3]


@pytest.mark.parametrize(
    ("line", "message"),
    [
        ('{"time": 1.0, "rank": 0, "name": "loss", "value": 1.0}', "expected time, rank, clock, name and value, got "),
        ('{"time": 1.0, "rank": 2, "clock": 1, "name": "loss", "value": 1.0}', "rank: expected 0 to 1, got 2"),
        ('{"time": 1.0, "rank": -2, "clock": 1, "name": "loss", "value": 1.0}', "rank: expected 0 to 1, got -2"),
    ],
)
def test_invalid_row_error_names_line(tmp_path: Path, line: str, message: str) -> None:
    log = RankLogReader(tmp_path / "run.jsonl", size=2)
    write(log, (1.0, 0, 1, 1.0))
    log.poll([])
    with log.path.open("a") as file:
        file.write(line + "\n")
    with pytest.raises(ConfigError, match=rf"^{log.path}:2: {message}"):
        log.poll([])
