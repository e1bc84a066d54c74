"""Tests for loading complete, partial, outdated and corrupt sweep folders."""

from __future__ import annotations

import shutil
from collections.abc import Callable
from pathlib import Path

import pyarrow as pa
import pytest
from pyarrow import parquet

from ps.errors import ConfigError
from ps.experiments import dependency_check
from ps.experiments.cells import Cell
from ps.experiments.results_loader import read_results
from ps.experiments.tables import tuning_table
from tests.unit.experiments.sweeps import FakeRun, metric_rows, write_sweep

TOML = """
name = "e"
script = "train.py"
seeds = [1, 2]
[run]
workers = 2
[grid]
consistency = ["bsp", "async"]
[report]
metric = "accuracy"
best = "max"
target = 0.9
"""
TUNED = TOML.replace("[run]", '[run]\noptimizer = "sgd:lr={lr}"') + (
    '[tune]\nmetric = "val"\nbest = "max"\nseeds = [9]\ngrid = {lr = [0.1, 0.3]}\n'
)


def successful_run(cell: Cell) -> FakeRun:
    return FakeRun(metric_rows([0.5, 0.8, 0.95]))


def test_runs_are_sorted_by_arm_and_seed_and_rows_by_time(tmp_path: Path) -> None:
    def make_run(cell: Cell) -> FakeRun:
        return FakeRun(metric_rows([0.5, 0.9])[::-1])

    write_sweep(tmp_path, TOML, make_run)
    results = read_results(tmp_path / "sweep")
    assert [(run.cell.arm, run.cell.seed) for run in results.runs] == [
        ("bsp", 1),
        ("bsp", 2),
        ("async", 1),
        ("async", 2),
    ]
    points = results.runs[0].points
    assert points is not None and points.axis == "virtual"
    assert points.seconds.tolist() == [1.0, 2.0] and points.value.tolist() == [0.5, 0.9]
    assert (results.missing, results.foreign, results.failures) == (0, 0, [])


def test_unfinished_cells_are_listed_with_last_output_line(tmp_path: Path) -> None:
    cells = write_sweep(tmp_path, TOML, lambda cell: successful_run(cell) if cell.seed != 2 else None)
    results = read_results(tmp_path / "sweep")
    assert len(results.runs) == 2 and results.missing == 2
    unfinished = [(cell.id, "last line") for cell in cells if cell.seed == 2]
    assert [(cell.id, last_line) for cell, last_line in results.begun] == unfinished
    shutil.rmtree(tmp_path / "sweep" / "cells" / cells[0].id)
    assert read_results(tmp_path / "sweep").missing == 3


@pytest.mark.parametrize(
    ("before", "after", "remaining"),
    [
        ("workers = 2", "workers = 3", 0),
        ('["bsp", "async"]', '["async", "bsp", "quorum:n=2"]', 4),
        ('["bsp", "async"]', '["async"]', 0),  # a single arm is named after the experiment
        ("[1, 2]", "[2, 3]", 2),
        ('"train.py"', '"other.py"', 0),
    ],
)
def test_cells_from_outdated_experiment_are_ignored(tmp_path: Path, before: str, after: str, remaining: int) -> None:
    write_sweep(tmp_path, TOML, successful_run)
    path = tmp_path / "sweep" / "experiment.toml"
    path.write_text(path.read_text().replace(before, after))
    results = read_results(tmp_path / "sweep")
    assert (len(results.runs), results.foreign) == (remaining, 4 - remaining)


def test_runs_with_outdated_tuned_settings_are_ignored(tmp_path: Path) -> None:
    def make_run(cell: Cell) -> FakeRun:
        return FakeRun([*metric_rows([0.5, 0.95]), *metric_rows([float(str(cell.settings["lr"]))], metric="val")])

    write_sweep(tmp_path, TUNED, make_run, {"bsp": {"lr": 0.3}, "async": {"lr": 0.1}})
    (tmp_path / "sweep" / "chosen.json").write_text('{"bsp": {"lr": 0.3}, "async": {"lr": 0.3}}')  # retuned
    results = read_results(tmp_path / "sweep")
    assert [len(results.final(arm)) for arm in results.arms] == [2, 0]
    assert (results.foreign, results.missing) == (2, 2)


def test_tuned_setting_outside_current_grid_is_ignored(tmp_path: Path) -> None:
    """While a changed grid is being tuned, experiment.toml is newer than chosen.json."""

    def make_run(cell: Cell) -> FakeRun:
        return FakeRun([*metric_rows([0.5, 0.95]), *metric_rows([float(str(cell.settings["lr"]))], metric="val")])

    grid = "[0.1, 0.3, 1.0]"
    write_sweep(tmp_path, TUNED.replace("[0.1, 0.3]", grid), make_run, {"bsp": {"lr": 0.3}, "async": {"lr": 0.1}})
    (tmp_path / "sweep" / "chosen.json").write_text('{"bsp": {"lr": 0.3}, "async": {"rate": 0.1}}')
    results = read_results(tmp_path / "sweep")
    assert results.chosen == {"bsp": {"lr": 0.3}} and [len(results.final(arm)) for arm in results.arms] == [2, 0]
    table = tuning_table(results)
    assert table is not None and "edge" not in table.note
    assert [[cell.endswith(" *") for cell in row[1:]] for row in table.rows] == [[False, True, False], [False] * 3]


def no_experiment(sweep: Path, cell: Path) -> None:
    (sweep / "experiment.toml").unlink()


def truncate_outcome(sweep: Path, cell: Path) -> None:
    (cell / "outcome.json").write_text((cell / "outcome.json").read_text()[:20])


def no_clocks(sweep: Path, cell: Path) -> None:
    (cell / "outcome.json").write_text('{"exit_code": 0, "seconds": 1}')


def cell_is_list(sweep: Path, cell: Path) -> None:
    (cell / "cell.json").write_text("[]")


def truncate_points(sweep: Path, cell: Path) -> None:
    data = (cell / "points.parquet").read_bytes()
    (cell / "points.parquet").write_bytes(data[: len(data) // 2])


def no_commits(sweep: Path, cell: Path) -> None:
    table = parquet.read_table(cell / "points.parquet")
    parquet.write_table(table.drop_columns(["commits"]), cell / "points.parquet")


def mix_axes(sweep: Path, cell: Path) -> None:
    table = parquet.read_table(cell / "points.parquet")
    axis = pa.array(["wall", "virtual", "virtual"])
    parquet.write_table(table.set_column(table.column_names.index("axis"), "axis", axis), cell / "points.parquet")


def duplicate_cell(sweep: Path, cell: Path) -> None:
    shutil.copytree(cell, cell.parent / "again")


@pytest.mark.parametrize(
    ("damage", "message"),
    [
        (no_experiment, r"^'.*sweep' is not a sweep folder: it has no experiment.toml\.$"),
        (truncate_outcome, r"outcome.json: Cannot read this JSON file: Unterminated string"),
        (no_clocks, r"outcome.json: clocks: expected a value, got none; links: "),
        (cell_is_list, r"cell.json: expected a JSON object, got list$"),
        (truncate_points, r"points.parquet: Cannot read this Parquet file: "),
        (no_commits, r"points.parquet: expected a column 'commits', got "),
        (
            mix_axes,
            r"points.parquet: axis: expected one of virtual, emulated, wall in all rows, got virtual, wall$",
        ),
        (duplicate_cell, r"again/cell.json: id: expected the folder name again, got "),
    ],
    ids=lambda value: value.__name__ if callable(value) else "",
)
def test_corrupt_file_gives_one_line_error_with_path(
    tmp_path: Path, damage: Callable[[Path, Path], None], message: str
) -> None:
    cells = write_sweep(tmp_path, TOML, successful_run)
    damage(tmp_path / "sweep", tmp_path / "sweep" / "cells" / cells[0].id)
    with pytest.raises(ConfigError, match=message) as raised:
        read_results(tmp_path / "sweep")
    assert "\n" not in str(raised.value)


def test_malformed_snapshot_raises_on_access(tmp_path: Path) -> None:
    write_sweep(
        tmp_path, TOML, lambda cell: FakeRun(metric_rows([0.5]), outcome={"peers": {"worker:0": {"counters": 3}}})
    )
    with pytest.raises(ConfigError, match=r"outcome.json: peers: metrics: Received a malformed snapshot"):
        _ = read_results(tmp_path / "sweep").runs[0].peers


def test_missing_package_error_names_extra(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(dependency_check, "find_spec", lambda name: None)
    with pytest.raises(ConfigError, match=r"^The pyarrow package .*pip install 'paramserver\[experiments\]'$"):
        read_results(tmp_path)
