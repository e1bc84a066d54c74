"""`psctl checkpoints`: list and verify checkpoints, or export their parameters."""

from __future__ import annotations

import sys
from dataclasses import asdict, dataclass
from itertools import chain
from pathlib import Path
from typing import TYPE_CHECKING

import typer

from ps.cli.common import report_errors
from ps.cli.status import align_columns
from ps.errors import ConfigError
from ps.launch.save import check_output_path
from ps.strict_json import json_text
from ps.units import format_bytes

if TYPE_CHECKING:
    from ps.checkpoint.manifest import Manifest
    from ps.checkpoint.numbered_checkpoints import CheckpointSeries

CHECKPOINTS_HELP = """List, verify or export the checkpoints of a run.

URL is the run's --checkpoint-dir: a directory or an s3://, gs:// or az:// URL. The newest checkpoint is listed last.
Exits with code 1 if any checkpoint is damaged or none is complete.

\b
Examples:
  psctl checkpoints runs/a
  psctl checkpoints runs/a --export model.safetensors
  psctl checkpoints runs/a --export change.safetensors --since 7
"""
STORAGE_TIMEOUT_S = 20.0  # shorter than for a job, because someone is waiting for the answer
OTHER_FORMATS = {".pt", ".pth", ".bin", ".ckpt", ".pkl", ".npz", ".npy", ".h5", ".keras", ".onnx", ".gguf", ".msgpack"}


@dataclass(frozen=True)
class CheckpointRow:
    """One row of the checkpoint listing. Metadata fields are None if the manifest is missing or unreadable."""

    number: int
    written: str | None = None  # UTC
    clock: int | None = None
    bytes: int | None = None
    parameters: int | None = None
    elements: int | None = None  # total over all parameters
    unfinished: bool = False
    damage: tuple[str, ...] = ()
    diverged: bool = False  # marked by a job that failed with DivergenceError
    finite: bool = True  # no NaN or Inf in the trained values and moments
    abandoned: bool = False  # a later job resumed from an older checkpoint, or started over

    def format_cells(self) -> tuple[str, ...]:
        """Format the row as human-readable table cells."""
        health = "diverged" if self.diverged else "ok" if self.finite else "has NaN or Inf"
        health += ", abandoned" * self.abandoned
        state = "incomplete (in progress or interrupted)" if self.unfinished else health
        size = None if self.bytes is None else format_bytes(self.bytes)
        written = None if self.written is None else self.written[:16].replace("T", " ")
        counts = (None if count is None else f"{count:,}" for count in (self.clock, self.parameters, self.elements))
        clock, parameters, elements = counts
        columns = (str(self.number), written, clock, size, parameters, elements)
        return (*(cell or "-" for cell in columns), f"DAMAGED: {'; '.join(self.damage)}" if self.damage else state)


@report_errors("checkpoints")
def checkpoints(
    url: str = typer.Argument(
        ..., metavar="URL", help="Directory or URL of a run's checkpoints (its --checkpoint-dir).", show_default=False
    ),
    check: bool = typer.Option(False, "--check", help="Verify checksums in addition to file sizes. Reads all data."),
    export: str | None = typer.Option(
        None,
        metavar="FILE",
        help="Export the parameters of the newest intact checkpoint to this safetensors file.",
        show_default=False,
    ),
    number: int | None = typer.Option(
        None, metavar="N", help="Export checkpoint N instead of the newest.", show_default=False
    ),
    since: int | None = typer.Option(
        None,
        metavar="N",
        help="Export a delta against checkpoint N: for embedding tables, only new or changed rows and evicted ids.",
        show_default=False,
    ),
    as_json: bool = typer.Option(False, "--json", help="Print the listing as JSON."),
) -> int:
    """List the checkpoints at `url`, or export one, and return the exit code."""
    from ps.checkpoint.numbered_checkpoints import (
        CheckpointSeries,  # imported lazily so that usage errors are reported quickly
    )
    from ps.checkpoint.store import CheckpointStore

    if export is not None:
        check_output_path(export, "--export")
    elif number is not None or since is not None:
        raise ConfigError(f"--{'since' if number is None else 'number'}: This option requires --export FILE.")
    try:
        series = CheckpointSeries(CheckpointStore(url, create=False, timeout_s=STORAGE_TIMEOUT_S))
        if export is not None:
            return _export(series, export, number, since)
        diverged, abandoned = series.diverged(), series.abandoned()
        rows = [_inspect_checkpoint(series, n, check, n in diverged, n in abandoned) for n in series.numbers()]
        rows += [CheckpointRow(checkpoint, unfinished=True) for checkpoint in series.unfinished()]
    except OSError as error:
        raise ConfigError(f"{url}: Cannot read the checkpoints: {error}") from None
    rows.sort(key=lambda row: row.number)
    if as_json:
        print(json_text({"checkpoints": [asdict(row) for row in rows]}))
    elif rows:
        header = ("number", "written (UTC)", "clock", "size", "parameters", "elements", "state")
        print("\n".join(align_columns([header, *(row.format_cells() for row in rows)])))
    else:
        print(f"No checkpoints in {url}")
    finished = [row for row in rows if not row.unfinished]
    return int(not finished or any(row.damage for row in finished))


def _inspect_checkpoint(
    series: CheckpointSeries, number: int, check: bool, diverged: bool, abandoned: bool
) -> CheckpointRow:
    try:
        manifest = series.open(number)
    except ConfigError as error:
        return CheckpointRow(number, damage=(_strip_url(series, str(error)),))
    parameters = list(chain.from_iterable(manifest.parameters))
    elements = sum(parameter.size for parameter in parameters)
    problems = tuple(_strip_url(series, text) for text in series.verify(manifest, checksums=check))
    return CheckpointRow(
        number,
        manifest.written,
        manifest.clock,
        manifest.nbytes,
        len(parameters),
        elements,
        damage=problems,
        diverged=diverged,
        finite=manifest.health.finite,
        abandoned=abandoned,
    )


def _strip_url(series: CheckpointSeries, text: str) -> str:
    """Remove the store's URL from the start of a message, since it is the same in every row."""
    return text.removeprefix(f"{series.store.url}/")


def _export(series: CheckpointSeries, path: str, number: int | None, since: int | None) -> int:
    from ps.checkpoint.export import export

    manifest = _open_intact(series, number)
    older = None if since is None else _open_intact(series, since)
    export(series.store, manifest, Path(path), older)
    contents = "the parameters of" if older is None else f"the changes from checkpoint {older.number} to"
    print(f"{path}: Exported {contents} checkpoint {manifest.number} (clock {manifest.clock}).")
    if (suffix := Path(path).suffix).lower() in OTHER_FORMATS:
        print(
            f"psctl checkpoints: Warning: {path} is a safetensors file, although its name ends in {suffix}. Rename it "
            f"to {Path(path).with_suffix('.safetensors')}, and load it with safetensors.torch.load_file or the like.",
            file=sys.stderr,
        )
    return 0


def _open_intact(series: CheckpointSeries, number: int | None) -> Manifest:
    """Open checkpoint `number`, or the newest intact one. Raise ConfigError if it is missing or damaged."""
    if number is None:
        manifest, problems = series.newest()
        for text in problems + series.describe_abandoned(manifest, "--number"):
            print(f"psctl checkpoints: {text}", file=sys.stderr)
        if manifest is None:
            raise ConfigError(f"{series.store.url}: No intact checkpoint found.")
        return manifest
    manifest = series.open(number)
    if problems := series.verify(manifest):
        raise ConfigError("; ".join(problems))
    return manifest


def add_to(app: typer.Typer) -> None:
    """Register the `checkpoints` command."""
    app.command("checkpoints", help=CHECKPOINTS_HELP)(checkpoints)
