"""`psctl sweep`: run every cell (one arm with one seed) of an experiment file."""

from __future__ import annotations

import json
import sys
from collections.abc import Mapping
from contextlib import closing
from pathlib import Path
from typing import TYPE_CHECKING, Any

import typer

from ps.cli.common import report_errors
from ps.errors import ConfigError
from ps.experiments.cells import Cell, check_cells, count_cells, match_arms
from ps.experiments.config_file import read_experiment, schema
from ps.experiments.dependency_check import require_packages
from ps.experiments.sweep_scheduler import FOLDER, Sweep, resolve_jobs

if TYPE_CHECKING:
    from rich.progress import Progress


OUT_HELP = f"Directory for each run's metrics and logs. [default: {FOLDER}/NAME]"
ONLY_HELP = "Run only the configurations (arms) whose names match this glob, such as '*onebit*'."
JOBS_HELP = "Number of training runs to execute in parallel. [default: one per core in virtual time, otherwise 1]"


@report_errors("sweep")
def sweep(
    file: Path | None = typer.Argument(
        None, metavar="FILE", help="TOML file that lists the training configurations to compare.", show_default=False
    ),
    out: Path | None = typer.Option(None, metavar="DIR", help=OUT_HELP, show_default=False),
    jobs: int | None = typer.Option(None, metavar="N", min=1, help=JOBS_HELP, show_default=False),
    only: str = typer.Option("*", metavar="PATTERN", help=ONLY_HELP),
    check: bool = typer.Option(False, "--check", help="Validate the file and count its runs without starting them."),
    print_schema: bool = typer.Option(False, "--schema", help="Print the JSON Schema of experiment files."),
) -> int:
    """Run all configurations of an experiment file.

    Each run of one configuration with one seed is a cell. Completed cells are kept after Ctrl-C and skipped when the
    command is rerun. Exits with code 1 if any cell failed or is missing. View the results with psctl report DIR.
    """
    if print_schema:
        print(json.dumps(schema(), indent=1))
        return 0
    if file is None:
        raise ConfigError("FILE: An experiment file is required. See docs/experiments/sweeps.md for an example.")
    experiment = read_experiment(file)
    folder = out if out is not None else Path(FOLDER) / experiment.name
    if check:
        check_cells(experiment, file.parent)
        cells = count_cells(experiment, match_arms(experiment, only))
        print(f"{file}: {cells} cells, {experiment.world}; results go to {folder}")
        return 0
    return run_sweep(file, folder, jobs, only=only)


def run_sweep(file: Path, folder: Path, jobs: int | None, virtual: bool = False, only: str = "*") -> int:
    """Run the cells that have no results in `folder` yet and return the exit code.

    If `virtual` is true, use virtual time regardless of the file's `world` key.
    """
    require_packages("pyarrow")
    with SweepProgress() as view, closing(Sweep(file, folder, 1, view, virtual, only)) as runner:
        runner.jobs = resolve_jobs(runner.experiment, jobs)
        runner.prepare()
        succeeded = runner.run()
    if runner.failed:
        count = f"{len(runner.failed)} of {runner.total} cells failed"
        print(f"psctl sweep: {count}. See each cell's output.log.", file=sys.stderr)
    print(f"Results are in {folder}. View them with: psctl report {folder}")
    return 130 if runner.stopped and not runner.io_failed else int(not succeeded)


class SweepProgress:
    """Sweep progress display: one line per finished cell, plus a progress bar on a terminal."""

    def __init__(self) -> None:
        self._bar: Progress | None = None

    def __enter__(self) -> SweepProgress:
        if sys.stderr.isatty():
            from rich.console import Console
            from rich.progress import BarColumn, MofNCompleteColumn, Progress, TextColumn

            columns = ("{task.description}", BarColumn(), MofNCompleteColumn(), TextColumn("{task.fields[left]}"))
            self._bar = Progress(*columns, console=Console(stderr=True), transient=True)
            self._bar.start()
            self._task = self._bar.add_task("cells", total=None, left="")
        return self

    def __exit__(self, *_: object) -> None:
        if self._bar is not None:
            self._bar.stop()

    def on_cell_finished(self, cell: Cell, outcome: Mapping[str, Any] | None, reason: str) -> None:
        """Print the result of a finished cell, or the reason it failed."""
        tuned = "".join(f", {key}={value}" for key, value in cell.tuned.items())
        name = f"{'tuning ' if cell.phase == 'tune' else ''}{cell.arm}{tuned}, seed {cell.seed}"
        if reason:
            self.show_message(f"{name}: failed: {reason}")
        elif outcome is not None:
            self.show_message(f"{name}: {outcome['seconds']:.1f} s, {min(outcome['clocks'], default=0)} clocks")

    def progress(self, done: int, total: int, running: int, left_s: float | None) -> None:
        """Update the progress bar and the estimated time remaining."""
        if self._bar is not None:
            left = "" if left_s is None else f"about {int(left_s) // 60}:{int(left_s) % 60:02d} left"
            self._bar.update(self._task, completed=done, total=total, left=left)

    def show_message(self, text: str) -> None:
        """Print a line without disturbing the progress bar."""
        if self._bar is not None:
            self._bar.console.print(text, markup=False, highlight=False, soft_wrap=True)
        else:
            print(text, file=sys.stderr, flush=True)


def add_to(app: typer.Typer) -> None:
    """Register the `sweep` command."""
    app.command("sweep")(sweep)
