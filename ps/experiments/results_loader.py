"""Loading and validation of a sweep folder: cells, outcomes and logged metrics."""

from __future__ import annotations

import json
from collections.abc import Mapping
from dataclasses import dataclass
from functools import cached_property
from pathlib import Path
from typing import Any, TypeVar, get_args

import numpy as np
from numpy.typing import NDArray
from pydantic import BaseModel, ValidationError

from ps.errors import ConfigError, FrameError
from ps.experiments.cells import Cell, Settings, belongs_to, count_cells, expand_arms, expand_grid
from ps.experiments.config_file import Experiment, Tune, read_experiment
from ps.experiments.dependency_check import require_packages
from ps.experiments.metrics_parquet import Axis, time_axis, wrap_parquet_errors
from ps.experiments.statistics import Floats
from ps.experiments.sweep_scheduler import TUNED_SETTINGS_FILE, is_valid_result, read_json_object
from ps.metrics import MetricsSnapshot
from ps.plugins import format_validation_error

FLOAT_COLUMNS = ("seconds", "commits", "pushed_mb", "pulled_mb", "value")
INT_COLUMNS = ("rank", "clock")
STRING_COLUMNS = ("axis", "metric")
AXES: tuple[str, ...] = get_args(Axis)

T = TypeVar("T", bound=BaseModel)


class ResourceUsage(BaseModel):
    """The CPU time and peak memory of one process."""

    cpu_s: float
    peak_mb: float  # 10^6 bytes


class CellOutcome(BaseModel):
    """The contents of a cell's `outcome.json`, which records how the run ended. Unknown fields are ignored."""

    exit_code: int
    reason: str | None = None
    lost: str | None = None  # id of the peer whose loss failed the run
    seconds: float  # since the start of the run
    clocks: list[int]  # completed clocks by rank
    restarts: dict[int, int] = {}  # by rank
    links: str
    peers: dict[str, dict[str, Any]] = {}  # `MetricsSnapshot.to_dict()` by peer id, such as "worker:0"
    processes: dict[str, ResourceUsage] = {}  # by process name, such as "worker 0"


@dataclass(frozen=True)
class Points:
    """All metric values logged by one run, as equal-length columns sorted by time."""

    axis: str
    seconds: Floats
    rank: NDArray[np.int64]
    clock: NDArray[np.int64]
    commits: Floats
    pushed_mb: Floats
    pulled_mb: Floats
    metric: NDArray[np.str_]
    value: Floats

    def of(self, metric: str) -> Points:
        """Return the rows of one metric, including NaN values."""
        mask_N = self.metric == metric
        columns = {name: getattr(self, name)[mask_N] for name in (*FLOAT_COLUMNS, *INT_COLUMNS, "metric")}
        return Points(self.axis, **columns)


@dataclass(frozen=True)
class CellRun:
    """A finished cell with its outcome and logged metrics. `points` is None if it logged nothing."""

    cell: Cell
    outcome: CellOutcome
    points: Points | None

    @property
    def problem(self) -> str | None:
        """The reason to exclude this run from the report (it failed or logged nothing), or None."""
        recorded = self.outcome.model_dump(include={"exit_code", "reason", "lost"}, exclude_unset=True)
        if not is_valid_result(self.cell, recorded):
            return f"exit code {self.outcome.exit_code}: {self.outcome.reason or 'no reason was given'}"
        return "nothing was logged" if self.points is None and not self.nonfinite else None

    @property
    def axis(self) -> str:
        """The kind of time this run measured: "virtual", "emulated" or "wall"."""
        return time_axis(self.cell, self.outcome.links) if self.points is None else self.points.axis

    @cached_property
    def nonfinite(self) -> set[str]:
        """The metrics whose last value on some worker was NaN or infinite. Such values are absent from `points`."""
        workers = [snapshot for peer, snapshot in self.peers.items() if peer.startswith("worker:")]
        gauges = [(name, dict(labels), value) for worker in workers for (name, labels), value in worker.gauges.items()]
        return {labels["metric"] for name, labels, value in gauges if name == "nonfinite_log" and value == 1}

    @cached_property
    def peers(self) -> dict[str, MetricsSnapshot]:
        """The metrics snapshot of each worker and server. Raises ConfigError if one is malformed."""
        try:
            return {peer: MetricsSnapshot.from_dict(data) for peer, data in self.outcome.peers.items()}
        except FrameError as error:
            raise ConfigError(f"cells/{self.cell.id}/outcome.json: peers: {error}") from None


@dataclass(frozen=True)
class Results:
    """The results of a possibly incomplete sweep. Cells that the experiment no longer defines are only counted."""

    experiment: Experiment
    environment: Mapping[str, Any]
    runs: tuple[CellRun, ...]  # finished runs, including tuning, ordered by arm and then seed
    begun: tuple[tuple[Cell, str], ...]  # started but unfinished cells, each with its last output line
    missing: int  # number of cells without an outcome, whether started or not
    foreign: int  # number of cells from an earlier version of the experiment file
    chosen: Mapping[str, Settings]  # tuned settings by arm, if they are still in the tuning grid

    @property
    def arms(self) -> list[str]:
        """The arm names, in the order of the experiment file."""
        return list(expand_arms(self.experiment))

    def final(self, arm: str) -> list[CellRun]:
        """Return an arm's non-tuning runs, including failed ones."""
        return [run for run in self.runs if run.cell.arm == arm and run.cell.phase == "final"]

    @property
    def edited(self) -> list[str]:
        """The scripts whose contents changed between runs."""
        all_arms = expand_arms(self.experiment)
        versions: dict[str, set[str]] = {}
        for run in self.runs:
            script = all_arms[run.cell.arm][0].script or self.experiment.script
            versions.setdefault(script, set()).add(run.cell.script_sha256)
        return [script for script, digests in versions.items() if len(digests) > 1]

    @property
    def failures(self) -> list[CellRun]:
        """The tuning and final runs that failed or logged nothing."""
        return [run for run in self.runs if run.problem is not None]


def read_results(folder: Path) -> Results:
    """Load the results in a sweep folder.

    Raises:
        ConfigError: The folder does not hold a sweep, or a file is corrupt. The message names the path.
    """
    require_packages("pyarrow")
    if not (folder / "experiment.toml").is_file():
        raise ConfigError(f"{str(folder)!r} is not a sweep folder: it has no experiment.toml.")
    experiment = read_experiment(folder / "experiment.toml")
    environment = read_json_object(folder / "environment.json") if (folder / "environment.json").is_file() else {}
    stored = [read_cell(path.parent) for path in sorted((folder / "cells").glob("*/cell.json"))]
    cells = _newest([cell for cell in stored if belongs_to(cell, experiment)], folder)
    order = {name: index for index, name in enumerate(expand_arms(experiment))}
    cells.sort(key=lambda cell: (order[cell.arm], cell.phase, cell.seed))
    runs, unfinished = [], []
    for cell in cells:
        cell_dir = folder / "cells" / cell.id
        if (cell_dir / "outcome.json").is_file():
            runs.append(
                CellRun(
                    cell, _read_model(CellOutcome, cell_dir / "outcome.json"), _read_points(cell_dir / "points.parquet")
                )
            )
        else:
            unfinished.append((cell, _last_line(cell_dir / "output.log")))
    chosen = _read_tuned_settings(folder / TUNED_SETTINGS_FILE, experiment.tune)
    runs, dropped = _drop_outdated_runs(runs, experiment, chosen)
    missing = max(0, count_cells(experiment) - len(runs))
    return Results(
        experiment, environment, tuple(runs), tuple(unfinished), missing, len(stored) - len(cells) + dropped, chosen
    )


def _newest(cells: list[Cell], folder: Path) -> list[Cell]:
    """Among cells that differ only in script contents, keep the one that a sweep most recently ran or reused."""
    latest: dict[tuple[str, str, int, str], Cell] = {}
    for cell in sorted(cells, key=lambda cell: (folder / "cells" / cell.id / "cell.json").stat().st_mtime_ns):
        latest[cell.arm, cell.phase, cell.seed, json.dumps(cell.tuned, sort_keys=True)] = cell
    return list(latest.values())


def _read_tuned_settings(path: Path, tune: Tune | None) -> dict[str, Settings]:
    """Read the tuned settings by arm, dropping any that are no longer in the grid and so need retuning."""
    if tune is None or not path.is_file():
        return {}
    candidates = list(expand_grid(tune.grid))
    return {arm: settings for arm, settings in read_json_object(path).items() if settings in candidates}


def _drop_outdated_runs(
    runs: list[CellRun], experiment: Experiment, chosen: Mapping[str, Settings]
) -> tuple[list[CellRun], int]:
    """Drop final runs that used outdated tuned settings. Return the remaining runs and the number dropped."""
    if experiment.tune is None:
        return runs, 0
    current = [run for run in runs if run.cell.phase == "tune" or run.cell.tuned == chosen.get(run.cell.arm)]
    return current, len(runs) - len(current)


def read_cell(folder: Path) -> Cell:
    """Load the cell stored in a cells/ID folder. Raise ConfigError, naming the file and field, if it is invalid."""
    cell = _read_model(Cell, folder / "cell.json")
    if cell.id != folder.name:
        raise ConfigError(f"{folder / 'cell.json'}: id: expected the folder name {folder.name}, got {cell.id}")
    return cell


def _last_line(path: Path) -> str:
    """Return the last line of a log file, or "" if it is empty or unreadable."""
    try:
        lines = path.read_text(errors="replace").strip().splitlines()
    except OSError:
        return ""
    return lines[-1] if lines else ""


def _read_model(model: type[T], path: Path) -> T:
    try:
        return model.model_validate(read_json_object(path))
    except ValidationError as error:
        raise ConfigError(f"{path}: {format_validation_error(error)}") from None


def _read_points(path: Path) -> Points | None:
    from pyarrow import parquet

    if not path.is_file():
        return None
    with wrap_parquet_errors(path):
        table = parquet.read_table(path)
        absent = [name for name in (*FLOAT_COLUMNS, *INT_COLUMNS, *STRING_COLUMNS) if name not in table.column_names]
        if absent:
            raise ConfigError(f"{path}: expected a column {absent[0]!r}, got {', '.join(table.column_names)}")
        columns: dict[str, Any] = {name: table[name].to_numpy().astype(np.float64) for name in FLOAT_COLUMNS}
        columns |= {name: table[name].to_numpy().astype(np.int64) for name in INT_COLUMNS}
        columns["metric"] = table["metric"].to_numpy().astype(np.str_)
        axes = sorted(set(table["axis"].unique().to_pylist()))
    if not axes:
        return None
    if len(axes) > 1 or axes[0] not in AXES:
        raise ConfigError(
            f"{path}: axis: expected one of {', '.join(AXES)} in all rows, got {', '.join(map(str, axes))}"
        )
    order_N = np.argsort(columns["seconds"], kind="stable")
    return Points(axes[0], **{name: column[order_N] for name, column in columns.items()})
