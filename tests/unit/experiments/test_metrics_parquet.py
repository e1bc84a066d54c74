"""Tests for attaching cumulative byte counts to logged metrics."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest

from ps.experiments.cells import Cell, final_cells
from ps.experiments.config_file import read_experiment
from ps.experiments.metrics_parquet import build_points

TOML = """
name = "e"
script = "train.py"
seeds = [1]
[run]
workers = 2
[report]
metric = "loss"
best = "min"
"""


def make_cell(folder: Path) -> Cell:
    (folder / "train.py").write_text("")
    (folder / "e.toml").write_text(TOML)
    (cell,) = final_cells(read_experiment(folder / "e.toml"), folder, {"e": {}})
    return cell


def row(seconds: float, rank: int, name: str, value: float) -> dict[str, Any]:
    return {"seconds": seconds, "rank": rank, "clock": 1, "name": name, "value": value}


def test_byte_counts_accumulate_across_restarts(tmp_path: Path) -> None:
    """Worker 1 reports 4 MB, restarts and reports 1 and 3, then restarts and reports 2. Worker 0 never restarts."""
    samples = [(2.0, 4.0), (3.0, 1.0), (4.0, 3.0), (5.0, 2.0)]
    rows = [row(seconds, 1, "ps/pushed_mb", value) for seconds, value in samples]
    rows += [row(seconds, 0, "ps/pushed_mb", seconds) for seconds, _ in samples]
    rows += [row(seconds, 0, "loss", 0.5) for seconds in (2.0, 3.0, 3.5, 4.0, 5.0)]
    table = build_points(make_cell(tmp_path), rows, "wall", start_s=1.0).to_pydict()
    assert table["pushed_mb"] == pytest.approx([2 + 4, 3 + 5, 3.5 + 6, 4 + 7, 5 + 9])


def test_bytes_reported_during_first_clock_are_counted(tmp_path: Path) -> None:
    """The first clock takes 5 s, and the counter is sampled twice before it ends."""
    rows = [row(seconds, 0, "ps/pushed_mb", value) for seconds, value in ((2.0, 1.0), (4.0, 3.0), (6.0, 5.0))]
    rows += [row(seconds, 0, "loss", 0.5) for seconds in (1.0, 2.0, 3.0, 5.0, 6.0)]
    table = build_points(make_cell(tmp_path), rows, "wall", start_s=5.0).to_pydict()
    assert table["pushed_mb"] == pytest.approx([0.5, 1.0, 2.0, 4.0, 5.0])
    assert table["seconds"] == [0.0, 0.0, 0.0, 0.0, 1.0]
