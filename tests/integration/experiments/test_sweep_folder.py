"""Tests for a sweep's output folder: locking, resuming, and handling of corrupt files."""

from __future__ import annotations

import errno
import json
import os
import sys
from collections.abc import Mapping
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest

from ps.errors import ConfigError
from ps.experiments import netlab, run_cell, sweep_scheduler
from ps.experiments.cells import Cell, final_cells, tuning_cells
from ps.experiments.config_file import parse_experiment
from ps.experiments.results_loader import read_results
from ps.experiments.sweep_scheduler import TUNED_SETTINGS_FILE, Sweep, is_valid_result, resolve_jobs
from tests.unit.experiments.sweeps import FakeRun, metric_rows, write_cell, write_sweep

TOML = """
name = "e"
script = "train.py"
[run]
workers = 2
optimizer = "sgd:lr={lr}"
[tune]
metric = "val"
best = "max"
seeds = [9]
grid = {lr = [0.1, 0.3]}
[report]
metric = "loss"
best = "min"
"""
PLAIN = TOML.replace("{lr}", "0.1").replace(TOML[TOML.index("[tune]") : TOML.index("[report]")], "")


class RecordingView:
    """A sweep view that records messages."""

    def __init__(self) -> None:
        self.lines: list[str] = []

    def on_cell_finished(self, cell: Cell, outcome: Mapping[str, Any] | None, reason: str) -> None: ...

    def progress(self, done: int, total: int, running: int, left_s: float | None) -> None: ...

    def show_message(self, text: str) -> None:
        self.lines.append(text)


def make_sweep(folder: Path, toml: str = PLAIN) -> Sweep:
    (folder / "train.py").touch()
    (folder / "e.toml").write_text(toml)
    return Sweep(folder / "e.toml", folder / "sweep", 1, RecordingView())


def tuned(cell: Cell) -> FakeRun:
    return FakeRun([*metric_rows([0.5], metric="loss"), *metric_rows([float(str(cell.tuned["lr"]))], metric="val")])


def test_concurrent_sweep_is_rejected_without_overwriting_experiment(tmp_path: Path) -> None:
    with closing(make_sweep(tmp_path)) as first:
        first.prepare()
        message = "Another sweep is using this folder"
        with closing(make_sweep(tmp_path, PLAIN + "# edited")) as second, pytest.raises(ConfigError, match=message):
            second.prepare()
        assert (tmp_path / "sweep" / "experiment.toml").read_text() == PLAIN
    with closing(make_sweep(tmp_path)) as third:
        third.prepare()


def test_missing_environment_file_is_written_on_resume(tmp_path: Path) -> None:
    for _ in range(2):
        with closing(make_sweep(tmp_path)) as sweep:
            sweep.prepare()
        environment_path = tmp_path / "sweep" / "environment.json"
        assert "python" in json.loads(environment_path.read_text())
        environment_path.unlink()


def fill_disk(monkeypatch: pytest.MonkeyPatch) -> None:
    """Make atomic writes fail with ENOSPC and leave their temporary file behind, as a killed process would."""

    def fsync(fd: int) -> None:
        raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))

    monkeypatch.setattr(os, "fsync", fsync)
    monkeypatch.setattr(Path, "unlink", lambda path, missing_ok=False: None)


@pytest.mark.parametrize("is_new", [True, False])
def test_prepare_succeeds_after_full_disk_is_cleared(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, is_new: bool
) -> None:
    if not is_new:
        with closing(make_sweep(tmp_path)) as sweep:
            sweep.prepare()
    with closing(make_sweep(tmp_path)) as sweep, monkeypatch.context() as patched:
        fill_disk(patched)
        with pytest.raises(ConfigError, match="Cannot write to this folder: No space left on device"):
            sweep.prepare()
    with closing(make_sweep(tmp_path)) as sweep:
        sweep.prepare()
    assert (tmp_path / "sweep" / "experiment.toml").read_text() == PLAIN


def test_sweep_stays_readable_after_full_disk(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    with closing(make_sweep(tmp_path)) as sweep, monkeypatch.context() as patched:
        sweep.prepare()
        fill_disk(patched)
        assert not sweep.run()
    [cell] = (tmp_path / "sweep" / "cells").iterdir()
    assert list(cell.iterdir()), "the cell must have been started"
    results = read_results(tmp_path / "sweep")
    assert (results.runs, results.begun, results.missing) == ((), (), 1)


def test_folder_of_other_experiment_is_rejected(tmp_path: Path) -> None:
    with closing(make_sweep(tmp_path)) as sweep:
        sweep.prepare()
    message = "holds results of experiment e, not f. Choose another with --out"
    with closing(make_sweep(tmp_path, PLAIN.replace('"e"', '"f"'))) as sweep, pytest.raises(ConfigError, match=message):
        sweep.prepare()


def test_corrupt_tuning_file_error_names_file(tmp_path: Path) -> None:
    cells = write_sweep(tmp_path, TOML, tuned, {"e": {"lr": 0.3}})
    chosen = tmp_path / "sweep" / TUNED_SETTINGS_FILE
    chosen.write_text("{")
    with pytest.raises(ConfigError, match=r"chosen.json: Cannot read this JSON file"):
        make_sweep(tmp_path, TOML).run()
    chosen.unlink()
    (tmp_path / "sweep" / "cells" / cells[0].id / "points.parquet").write_bytes(b"PAR1")
    with pytest.raises(ConfigError, match=r"points.parquet: Cannot read this Parquet file"):
        make_sweep(tmp_path, TOML).run()


def test_unwritable_tuning_result_stops_sweep(tmp_path: Path) -> None:
    write_sweep(tmp_path, TOML, tuned, {"e": {"lr": 0.3}})
    (tmp_path / "sweep" / f"{TUNED_SETTINGS_FILE}.part").mkdir()
    sweep = make_sweep(tmp_path, TOML)
    assert not sweep.run() and sweep.io_failed
    assert isinstance(sweep.view, RecordingView) and sweep.view.lines[-1].startswith(
        "Sweep stopped: [Errno 21] Is a directory"
    )


def test_report_uses_most_recently_swept_script_version(tmp_path: Path) -> None:
    """Sweep version A, then B, then A again, whose cells are already finished."""
    [first] = write_sweep(tmp_path, PLAIN, lambda cell: FakeRun(metric_rows([1.0], metric="loss")))
    (tmp_path / "train.py").write_text("edited")
    [second] = final_cells(parse_experiment(tmp_path / "e.toml", PLAIN), tmp_path, {"e": {}})
    write_cell(tmp_path / "sweep", second, FakeRun(metric_rows([2.0], metric="loss")))
    os.utime(tmp_path / "sweep" / "cells" / first.id / "cell.json", (1, 1))
    assert [run.cell.id for run in read_results(tmp_path / "sweep").runs] == [second.id]
    os.utime(tmp_path / "sweep" / "cells" / second.id / "cell.json", (2, 2))
    (tmp_path / "train.py").write_text("")
    assert make_sweep(tmp_path).run()
    assert [run.cell.id for run in read_results(tmp_path / "sweep").runs] == [first.id]


def test_tuning_world_sets_requirements_and_parallelism(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(netlab, "unavailable_reason", lambda: "Not root")
    with pytest.raises(ConfigError, match=r"tune.world: Not root. To simulate instead, set tune.world = 'virtual'.$"):
        make_sweep(tmp_path, TOML.replace("[tune]", '[tune]\nworld = "netlab"'))
    experiment = parse_experiment(tmp_path / "e.toml", TOML.replace("[tune]", '[tune]\nworld = "processes"'))
    assert resolve_jobs(experiment, None) == 1


@pytest.mark.parametrize(("world", "min_grace_s"), [("virtual", 0.0), ("netlab", netlab.COMMAND_TIMEOUT_S)])
def test_kill_grace_period_covers_netlab_cleanup(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, world: str, min_grace_s: float
) -> None:
    graces: list[float] = []

    def supervisor(show: object, warn: object, logs: Path, grace_s: float) -> None:
        graces.append(grace_s)
        raise OSError("stop here")

    monkeypatch.setattr(netlab, "unavailable_reason", lambda: None)
    monkeypatch.setattr(sweep_scheduler, "Supervisor", supervisor)
    with closing(make_sweep(tmp_path, PLAIN.replace("[run]", f'world = "{world}"\n[run]'))) as work:
        work.prepare()
        assert not work.run()
    assert [grace_s > min_grace_s for grace_s in graces] == [True]


@pytest.mark.parametrize(
    ("outcome", "is_valid"),
    [
        (None, False),
        ({}, False),
        ({"exit_code": 0}, True),
        ({"exit_code": 1}, False),
        ({"exit_code": 1, "reason": None}, False),
        ({"exit_code": 1, "reason": "worker 1: killed by SIGKILL"}, True),
        ({"exit_code": 1, "reason": "worker 0: killed by SIGKILL"}, False),
        ({"exit_code": 1, "reason": "any wording", "lost": "worker:1"}, True),
        ({"exit_code": 1, "reason": "worker 1 was lost", "lost": "worker:0"}, False),
        ({"exit_code": 1, "reason": "worker 1 was lost", "lost": None}, False),
    ],
)
def test_result_is_valid_after_success_or_injected_kill(
    tmp_path: Path, outcome: dict[str, Any] | None, is_valid: bool
) -> None:
    (tmp_path / "train.py").write_text("")
    toml = PLAIN.replace("[report]", '[[faults]]\nclock = 3\nkill = "worker:1"\n[report]')
    [cell] = final_cells(parse_experiment(tmp_path / "e.toml", toml), tmp_path, {"e": {}})
    assert is_valid_result(cell, outcome) is is_valid


def run(monkeypatch: pytest.MonkeyPatch, folder: Path, cell: Cell, environment: str = "{}") -> int:
    (folder / "environment.json").write_text(environment)
    write_cell(folder, cell, None)
    monkeypatch.setattr(sys, "argv", ["runner", str(folder / "cells" / cell.id)])
    return run_cell.main()


def test_runner_rejects_edited_script(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    (tmp_path / "train.py").write_text("")
    cell = tuning_cells(parse_experiment(tmp_path / "e.toml", TOML), tmp_path)[0]
    (tmp_path / "train.py").write_text("raise AssertionError('must not run')")
    assert run(monkeypatch, tmp_path, cell) == 2
    assert "script: The file changed after the sweep started" in capsys.readouterr().err


def test_runner_rejects_corrupt_environment_file(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    (tmp_path / "train.py").write_text("raise AssertionError('must not run')")
    cell = tuning_cells(parse_experiment(tmp_path / "e.toml", TOML), tmp_path)[0]
    assert run(monkeypatch, tmp_path, cell, '{"python": ') == 2
    stderr = capsys.readouterr().err
    assert "environment.json: Cannot read this JSON file: " in stderr and stderr.count("\n") == 1


def test_truncated_simulation_log_produces_no_outcome(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    def write_truncated_log(cell: Cell, folder: Path) -> dict[str, Any]:
        (folder / "run.jsonl").write_text('{"event": "start"}\n{"time": 1, "ra')
        return {"exit_code": 0, "began": 0.0}

    monkeypatch.setattr(run_cell, "run_virtual", write_truncated_log)
    (tmp_path / "train.py").write_text("")
    cell = tuning_cells(parse_experiment(tmp_path / "e.toml", TOML), tmp_path)[0]
    assert run(monkeypatch, tmp_path, cell) == 2
    assert "run.jsonl: The log is truncated" in capsys.readouterr().err
    assert not (tmp_path / "cells" / cell.id / "outcome.json").exists()


def test_startup_error_is_last_output_line(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    def broken(options: object, make_control: object) -> int:
        print("psctl run: no port is free", file=sys.stderr)
        return 1

    monkeypatch.setattr(run_cell, "run_cluster", broken)
    (tmp_path / "train.py").write_text("")
    toml = PLAIN.replace("[run]", 'world = "processes"\n[run]')
    [cell] = final_cells(parse_experiment(tmp_path / "e.toml", toml), tmp_path, {"e": {}})
    with pytest.raises(SystemExit) as raised:
        run(monkeypatch, tmp_path, cell)
    assert raised.value.code == 1
    assert capsys.readouterr().err == "psctl run: no port is free\n"
