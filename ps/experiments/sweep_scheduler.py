"""The sweep scheduler, which runs an experiment's cells in parallel and resumes interrupted sweeps."""

from __future__ import annotations

import fcntl
import json
import math
import os
import shutil
import statistics
import sys
import time
from collections import deque
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, Protocol

from ps.atomic_file import atomic_write
from ps.errors import ConfigError
from ps.experiments import netlab
from ps.experiments.cells import (
    Cell,
    Settings,
    check_cells,
    count_cells,
    execution_modes,
    final_cells,
    match_arms,
    tuning_cells,
    tuning_sources,
)
from ps.experiments.config_file import Best, Experiment, Tune, in_virtual_time, parse_experiment, read_experiment
from ps.experiments.metrics_parquet import wrap_parquet_errors
from ps.experiments.provenance import describe_environment
from ps.launch.config_file import read_text
from ps.launch.process.supervisor import ProcessExit, Supervisor
from ps.strict_json import json_text

FOLDER = "ps-sweeps"
TUNED_SETTINGS_FILE = "chosen.json"  # tuning results: arm -> settings
TICK_S = 0.2  # interval between timeout checks
GRACE_S = 10.0  # from SIGTERM to SIGKILL of a cell, excluding the time to remove its netlab hosts


class SweepView(Protocol):
    """The interface through which a sweep reports progress."""

    def on_cell_finished(self, cell: Cell, outcome: Mapping[str, Any] | None, reason: str) -> None: ...
    def progress(self, done: int, total: int, running: int, left_s: float | None) -> None: ...
    def show_message(self, text: str) -> None: ...


@dataclass
class RunningCell:
    """A cell whose subprocess is running."""

    cell: Cell
    slot: int  # in range(jobs)
    started_at: float
    timed_out: bool = False


@dataclass
class Sweep:
    """The execution of one experiment, running `jobs` cells at a time and writing results to `folder`."""

    path: Path  # the experiment file
    folder: Path
    jobs: int
    view: SweepView
    virtual: bool = False  # use the simulator regardless of the file's `world`
    only: str = "*"  # glob pattern that selects arms by name
    experiment: Experiment = field(init=False)
    failed: dict[str, str] = field(default_factory=dict)  # cell id -> failure reason
    stopped: bool = False  # ended early
    io_failed: bool = False  # ended by an I/O error that the user must fix
    _lock: int | None = None  # file descriptor that holds the folder lock
    total: int = 0  # number of cells
    _durations_s: list[float] = field(default_factory=list)
    _done: int = 0
    _source: str = field(init=False)  # text of the experiment file
    _arms: list[str] = field(init=False)  # selected arms

    def __post_init__(self) -> None:
        self._source = read_text(str(self.path))
        if self.virtual:
            self._source = in_virtual_time(self.path, self._source)
        self.experiment = parse_experiment(self.path, self._source)
        check_cells(self.experiment, self.path.parent)
        self._arms = match_arms(self.experiment, self.only)
        self.total = count_cells(self.experiment, self._arms)
        if "netlab" in execution_modes(self.experiment) and (reason := netlab.unavailable_reason()) is not None:
            key = "world" if self.experiment.world == "netlab" else "tune.world"
            raise ConfigError(f"{self.path}: {key}: {reason}. To simulate instead, set {key} = 'virtual'.")

    def prepare(self) -> None:
        """Create and lock the output folder, keeping any results of an earlier invocation.

        Raises:
            ConfigError: The folder is in use, holds other files or another experiment, or is not writable.
        """
        copy, environment_path = self.folder / "experiment.toml", self.folder / "environment.json"
        try:
            self.folder.mkdir(parents=True, exist_ok=True)
            self._lock = os.open(self.folder, os.O_RDONLY)
            fcntl.flock(self._lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
            if not copy.exists():
                if any(path != part_of(copy) for path in self.folder.iterdir()):
                    raise ConfigError(f"{self.folder}: The folder contains unrelated files. Choose another with --out.")
            elif (other := read_experiment(copy).name) != self.experiment.name:
                raise ConfigError(
                    f"{self.folder}: The folder holds results of experiment {other}, not {self.experiment.name}. "
                    "Choose another with --out."
                )
            write_whole(copy, self._source)  # cell ids are content hashes, so unchanged cells stay valid
            if not environment_path.exists():
                write_whole(environment_path, json_text(describe_environment(self.path.parent), indent=1))
        except BlockingIOError:
            raise ConfigError(f"{self.folder}: Another sweep is using this folder. Wait, or use --out.") from None
        except OSError as error:
            raise ConfigError(f"{self.folder}: Cannot write to this folder: {error.strerror or error}") from None

    def run(self) -> bool:
        """Run all unfinished cells and return whether the sweep completed without failures.

        Raises:
            ConfigError: A file from an earlier invocation is corrupt.
        """
        try:
            return self._run_all()
        except OSError as error:
            self.stopped = self.io_failed = True
            self.view.show_message(
                f"Sweep stopped: {error}. Finished cells are kept. Fix the error and rerun to resume."
            )
            return False

    def _run_all(self) -> bool:
        chosen: dict[str, Settings] = {name: {} for name in self._arms}
        if self.experiment.tune is not None:
            cells = tuning_cells(self.experiment, self.path.parent, self._arms)
            self._run(cells)
            if self.stopped:
                return False
            chosen = self._select_tuned_settings(self.experiment.tune, cells)
        self._run(final_cells(self.experiment, self.path.parent, chosen))
        return not (self.stopped or self.failed) and len(chosen) == len(self._arms)

    def _select_tuned_settings(self, tune: Tune, cells: Sequence[Cell]) -> dict[str, Settings]:
        """Select each arm's tuned settings and save them, keeping the saved settings of arms that were not retuned."""
        best, sources = select_best_settings(tune, self.folder, cells), tuning_sources(self.experiment)
        tuned = dict.fromkeys(sources[name] for name in self._arms)
        for name in tuned:
            if name in best:
                self.view.show_message(
                    f"{name}: tuned to {', '.join(f'{key}={value}' for key, value in best[name].items())}"
                )
            else:
                self.view.show_message(f"{name}: Skipping this arm because no tuning candidate produced {tune.metric}.")
        path = self.folder / TUNED_SETTINGS_FILE
        saved = read_json_object(path) if path.is_file() else {}
        others = {name: settings for name, settings in saved.items() if name in sources and sources[name] not in tuned}
        chosen = {name: best[source] for name, source in sources.items() if source in best}
        write_whole(path, json_text(others | chosen))
        return {name: chosen[name] for name in self._arms if name in chosen}

    def close(self) -> None:
        """Release the lock on the output folder."""
        if self._lock is not None:
            os.close(self._lock)
            self._lock = None

    def _run(self, cells: Sequence[Cell]) -> None:
        waiting: deque[Cell] = deque()
        for cell in cells:
            if self.is_done(cell):
                (self.cell_folder(cell) / "cell.json").touch()  # reports use the most recently touched script version
            else:
                waiting.append(cell)
        self._done += len(cells) - len(waiting)
        running: dict[str, RunningCell] = {}
        grace_s = GRACE_S + (netlab.COMMAND_TIMEOUT_S if any(cell.world == "netlab" for cell in cells) else 0.0)
        if any(cell.world == "netlab" for cell in waiting):
            netlab.remove_idle(self.folder, self.jobs)
        with Supervisor(lambda name, line: None, self.view.show_message, self.folder / "cells", grace_s) as supervisor:
            while running or (waiting and not self.stopped):
                while waiting and len(running) < self.jobs and not self.stopped:
                    cell = waiting.popleft()
                    slot = min({*range(self.jobs)} - {item.slot for item in running.values()})
                    running[self.start(cell, slot, supervisor)] = RunningCell(cell, slot, time.monotonic())
                for exit in supervisor.wait(TICK_S):
                    self.record_exit(running.pop(exit.name), exit)
                self.enforce_timeouts(running, supervisor)
                self.view.progress(self._done, self.total, len(running), self.estimate_remaining_s(running))

    def is_done(self, cell: Cell) -> bool:
        """Return whether the cell already has a valid result."""
        return is_valid_result(cell, read_outcome(self.cell_folder(cell)))

    def cell_folder(self, cell: Cell) -> Path:
        """Return the folder that holds the cell's results."""
        return self.folder / "cells" / cell.id

    def start(self, cell: Cell, slot: int, supervisor: Supervisor) -> str:
        """Delete any earlier attempt, start the cell's subprocess, and return the process name."""
        folder = self.cell_folder(cell)
        if folder.exists():
            shutil.rmtree(folder)
        folder.mkdir(parents=True)
        write_whole(folder / "cell.json", cell.model_dump_json(indent=1))
        # A single thread fixes the summation order, so simulated results are bitwise identical for any `jobs`.
        threads = {"OMP_NUM_THREADS": "1"} if cell.world == "virtual" else {}
        name = f"{cell.id}/output"  # makes the supervisor log to output.log in the cell's folder
        argv = [sys.executable, "-m", "ps.experiments.run_cell", "--slot", str(slot), str(folder.resolve())]
        supervisor.start(name, argv, {**os.environ, **threads, "PYTHONUNBUFFERED": "1"})
        return name

    def record_exit(self, item: RunningCell, exit: ProcessExit) -> None:
        """Record and display the result of a cell whose subprocess has exited."""
        outcome, reason = read_outcome(self.cell_folder(item.cell)), ""
        if self.stopped:
            return
        self._done += 1
        self._durations_s.append(time.monotonic() - item.started_at)
        if item.timed_out:
            reason = f"timed out after {item.cell.timeout_s:g} s (timeout_s)"
        elif not is_valid_result(item.cell, outcome):
            reason = next((line for line in reversed(exit.tail) if line.strip()), exit.description)
        if reason:
            self.failed[item.cell.id] = reason
        self.view.on_cell_finished(item.cell, outcome, reason)

    def enforce_timeouts(self, running: Mapping[str, RunningCell], supervisor: Supervisor) -> None:
        """Terminate cells that have timed out, or all cells if the sweep was interrupted."""
        if supervisor.signals and not self.stopped:
            self.stopped = True
            self.view.show_message("Interrupted. Finished cells are kept; rerun the same command to resume.")
        if len(supervisor.signals) > 1:
            supervisor.kill()
        for name, item in running.items():
            item.timed_out |= time.monotonic() > item.started_at + item.cell.timeout_s
            if self.stopped or item.timed_out:
                supervisor.terminate([name])

    def estimate_remaining_s(self, running: Mapping[str, RunningCell]) -> float | None:
        """Estimate the remaining seconds from the mean cell duration. Return None until a cell has finished."""
        if not self._durations_s:
            return None
        mean_s, now = statistics.mean(self._durations_s), time.monotonic()
        running_s = sum(max(mean_s - (now - item.started_at), 0.0) for item in running.values())
        queued = self.total - self._done - len(running)
        return (queued * mean_s + running_s) / self.jobs


def select_best_settings(tune: Tune, folder: Path, cells: Sequence[Cell]) -> dict[str, Settings]:
    """Return each arm's best tuning candidate, scored by a run's best validation value averaged over seeds.

    A run that failed or did not log the metric scores -inf. Arms whose candidates all score -inf are omitted.
    """
    scores_by_arm: dict[str, dict[str, list[float]]] = {}
    for cell in cells:
        values = read_metric(cell, folder / "cells" / cell.id, tune.metric)
        key = json.dumps(cell.tuned)
        scores_by_arm.setdefault(cell.arm, {}).setdefault(key, []).append(score(values, tune.best))
    chosen: dict[str, Settings] = {}
    for arm, candidates in scores_by_arm.items():
        key, scores = max(candidates.items(), key=lambda pair: statistics.mean(pair[1]))
        if statistics.mean(scores) > float("-inf"):
            chosen[arm] = json.loads(key)
    return chosen


def score(values: Iterable[float], best: Best) -> float:
    """Score a tuning run by its best finite value, negated when minimizing so that higher is better; -inf if none."""
    sign = 1.0 if best == "max" else -1.0
    return max((sign * value for value in values if math.isfinite(value)), default=float("-inf"))


def read_metric(cell: Cell, folder: Path, name: str) -> list[float]:
    """Return the values that a cell logged for a metric, in time order. Empty if the cell failed.

    Raises:
        ConfigError: The cell's Parquet file is corrupt.
    """
    if not is_valid_result(cell, read_outcome(folder)):
        return []
    import pyarrow.parquet as pq

    path = folder / "points.parquet"
    with wrap_parquet_errors(path):
        table = pq.read_table(path, columns=["metric", "value"], filters=[("metric", "==", name)])
        values: list[float] = table["value"].to_pylist()
    return values


def read_outcome(folder: Path) -> dict[str, Any] | None:
    """Read a cell's outcome.json, or return None if it is missing or truncated."""
    try:
        return read_json_object(folder / "outcome.json")
    except ConfigError:
        return None


def read_json_object(path: Path) -> dict[str, Any]:
    """Read a JSON object from a file. Raise ConfigError, naming the file, on failure."""
    try:
        data = json.loads(path.read_text())
    except (OSError, ValueError) as error:
        raise ConfigError(f"{path}: Cannot read this JSON file: {error}") from None
    if not isinstance(data, dict):
        raise ConfigError(f"{path}: expected a JSON object, got {type(data).__name__}")
    return data


def is_valid_result(cell: Cell, outcome: Mapping[str, Any] | None) -> bool:
    """Return whether a run is a valid result: it succeeded, or it failed because of an injected kill."""
    if outcome is None or outcome.get("exit_code") is None:
        return False
    if outcome["exit_code"] == 0:
        return True
    if "lost" in outcome:
        return outcome["lost"] in [fault.kill for fault in cell.faults if fault.kill]
    # Sweep folders of released versions record the cause only as text.
    killed = [fault.killed for fault in cell.faults if fault.killed]
    reasons = tuple(prefix for peer in killed for prefix in (f"{peer}: killed by SIGKILL", f"{peer} was lost"))
    return bool(reasons) and (outcome.get("reason") or "").startswith(reasons)


def write_whole(path: Path, text: str) -> None:
    """Write a text file atomically."""
    with atomic_write(path, part_of(path)) as file:
        file.write(text.encode())


def part_of(path: Path) -> Path:
    """Return the temporary path used while writing `path` atomically."""
    return path.with_name(path.name + ".part")


def resolve_jobs(experiment: Experiment, requested: int | None) -> int:
    """Return how many cells to run in parallel.

    The default is one per core in the simulator, and otherwise one, because real runs distort each other's timings.
    """
    if requested is not None:
        return requested
    return len(os.sched_getaffinity(0)) if execution_modes(experiment) == {"virtual"} else 1
