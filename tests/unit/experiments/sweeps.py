"""Builders for synthetic sweep folders, so that readers are tested against the format and not the writer."""

from __future__ import annotations

import json
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import pyarrow as pa
from pyarrow import parquet

from ps.experiments.cells import Cell, Settings, expand_arms, final_cells, tuning_cells
from ps.experiments.config_file import read_experiment
from ps.experiments.sweep_scheduler import TUNED_SETTINGS_FILE
from ps.metrics import Metrics

Row = tuple[float, int, int, float, float, float, str, float]
COLUMNS = ("seconds", "rank", "clock", "commits", "pushed_mb", "pulled_mb", "metric", "value")


@dataclass
class FakeRun:
    """A synthetic run's outcome and logged rows, in the order of COLUMNS."""

    rows: list[Row] = field(default_factory=list)
    axis: str = "virtual"
    outcome: dict[str, Any] = field(default_factory=dict)


RunFactory = Callable[[Cell], FakeRun | None]  # returns None for a cell that started but did not finish


def write_sweep(folder: Path, toml: str, make: RunFactory, chosen: Mapping[str, Settings] | None = None) -> list[Cell]:
    """Write a sweep to `folder / "sweep"` and return its cells in execution order."""
    (folder / "train.py").write_text("")
    sweep = folder / "sweep"
    sweep.mkdir()
    (sweep / "experiment.toml").write_text(toml)
    (sweep / "environment.json").write_text(json.dumps({"python": "3.11", "cores": 2}))
    experiment = read_experiment(sweep / "experiment.toml")
    chosen = {arm: {} for arm in expand_arms(experiment)} if chosen is None else chosen
    if experiment.tune is not None:
        (sweep / TUNED_SETTINGS_FILE).write_text(json.dumps(chosen))
    cells = [*tuning_cells(experiment, folder), *final_cells(experiment, folder, chosen)]
    for cell in cells:
        write_cell(sweep, cell, make(cell))
    return cells


def write_cell(sweep: Path, cell: Cell, run: FakeRun | None) -> None:
    """Write one cell's cells/ID folder."""
    folder = sweep / "cells" / cell.id
    folder.mkdir(parents=True)
    (folder / "cell.json").write_text(cell.model_dump_json())
    (folder / "output.log").write_text("first line\nlast line\n")
    if run is None:
        return
    if run.rows:
        columns: dict[str, list[Any]] = {
            name: list(column) for name, column in zip(COLUMNS, zip(*run.rows, strict=True), strict=True)
        }
        constants = {"cell": cell.id, "arm": cell.arm, "phase": cell.phase, "seed": cell.seed, "world": cell.world}
        constants |= {"axis": run.axis, "settings": json.dumps(cell.settings)}
        columns |= {name: [value] * len(run.rows) for name, value in constants.items()}
        parquet.write_table(pa.table(columns), folder / "points.parquet")
    last = run.rows[-1][0] if run.rows else 0.0
    outcome: dict[str, Any] = {
        "exit_code": 0,
        "reason": None,
        "seconds": last,
        "clocks": [11] * cell.config.workers,
        "began": 0.0,
        "restarts": {},
        "links": "virtual",
        "peers": {},
    }
    (folder / "outcome.json").write_text(json.dumps(outcome | {"processes": {}} | run.outcome))


def metric_rows(values: list[float], metric: str = "accuracy", every_s: float = 1.0, mb: float = 2.0) -> list[Row]:
    """Return rank 0 rows for `values`, spaced by `every_s` seconds, 2 clocks, 4 commits and `mb` MB each way."""
    return [
        (every_s * index, 0, 2 * index, 4.0 * index, mb * index, mb * index, metric, value)
        for index, value in enumerate(values, start=1)
    ]


def worker_snapshot(compute_s: float, wait_s: float, clocks: int = 10) -> dict[str, Any]:
    """Return a worker snapshot in which every clock after the first takes one second."""
    metrics = Metrics()
    for clock in range(clocks):
        if clock:
            metrics.observe("loop", 1.0)
        metrics.observe("compute", compute_s / clocks)
        metrics.observe("wait", wait_s / clocks)
    metrics.count("push_bytes", 3_000_000, direction="sent")
    metrics.count("pull_bytes", 5_000_000, direction="received")
    return metrics.snapshot().to_dict()


def server_snapshot(gate_s: Mapping[tuple[int, int], float], staleness: list[int]) -> dict[str, Any]:
    """Return a server snapshot. `gate_s` maps (blocked rank, blocking rank) to seconds."""
    metrics = Metrics()
    for (worker, other), seconds in gate_s.items():
        metrics.observe("gate_wait", seconds, worker=worker, waited_for=other)
    for value in staleness:
        metrics.observe("staleness", value)
    return metrics.snapshot().to_dict()


PEERS = {
    "worker:0": worker_snapshot(compute_s=2.0, wait_s=4.0),
    "worker:1": worker_snapshot(compute_s=6.0, wait_s=0.5),
    "server:0": server_snapshot({(0, 1): 3.0, (1, 1): 0.25}, [0, 0, 1, 4]),
    "server:1": server_snapshot({(0, 1): 2.5}, [0, 2]),
}
