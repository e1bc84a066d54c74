"""Conversion of run.jsonl to points.parquet: one row per logged value, with cumulative bytes and commits."""

from __future__ import annotations

import json
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from pathlib import Path
from typing import TYPE_CHECKING, Any, Literal

import numpy as np

from ps.atomic_file import atomic_write
from ps.errors import ConfigError
from ps.experiments.cells import Cell
from ps.launch.stop_rules import RUN_RANK
from ps.strict_json import json_text

if TYPE_CHECKING:
    import pyarrow

Axis = Literal["virtual", "emulated", "wall"]
SYSTEM_METRICS_INTERVAL_S = 0.5  # interval between system metric samples; bytes and commits are interpolated linearly
SYSTEM_METRICS_PREFIX = "ps/"  # name prefix of system metrics
_COUNTERS = {"pushed_mb": "ps/pushed_mb", "pulled_mb": "ps/pulled_mb", "commits": "ps/commits"}


def time_axis(cell: Cell, links: str) -> Axis:
    """Return the kind of time a cell measures: virtual, emulated or wall. Different kinds are never compared."""
    if cell.world == "virtual":
        return "virtual"
    config = cell.config
    is_emulated = config.compute_s is not None or config.stragglers is not None or links != "none"
    return "emulated" if is_emulated else "wall"


def read_log(path: Path) -> list[dict[str, Any]]:
    """Read the metric rows of a run.jsonl. Raise ConfigError if one has missing or invalid fields."""
    lines = enumerate(path.read_bytes().splitlines(), 1)
    return [row for number, line in lines if (row := parse_log_row(line, path, number)) is not None]


def parse_log_row(line: bytes, path: Path, number: int) -> dict[str, Any] | None:
    """Parse one line of run.jsonl into a metric row. Return None for events and truncated or interleaved lines.

    Raises:
        ConfigError: The row has missing or invalid fields. The message names the file and line.
    """
    try:
        row = json.loads(line)
    except ValueError:
        return None
    if not isinstance(row, dict) or "name" not in row:
        return None
    try:
        row["rank"] = RUN_RANK if row["rank"] is None else int(row["rank"])
        row |= {"seconds": float(row["time"]), "clock": int(row["clock"]), "value": float(row["value"])}
    except (KeyError, TypeError, ValueError) as error:
        text = line[:80].decode(errors="replace")
        raise ConfigError(
            f"{path}:{number}: expected time, rank, clock, name and value, got {text} ({error!r})"
        ) from None
    return row


def build_points(cell: Cell, rows: list[dict[str, Any]], axis: Axis, start_s: float) -> pyarrow.Table:
    """Build a cell's table, with one row per value that the script logged and system metrics as extra columns.

    Times are relative to `start_s`, the end of the first clock, so they exclude process startup.
    """
    import pyarrow as pa

    logged = [row for row in rows if not row["name"].startswith(SYSTEM_METRICS_PREFIX)]
    seconds = np.array([row["seconds"] for row in logged], np.float64)
    constants = {
        "cell": cell.id,
        "arm": cell.arm,
        "phase": cell.phase,
        "seed": cell.seed,
        "world": cell.world,
        "axis": axis,
        "settings": json.dumps(cell.settings, sort_keys=True),
    }
    columns: dict[str, Any] = {name: pa.array([value] * len(logged)) for name, value in constants.items()}
    columns["seconds"] = pa.array(np.maximum(seconds - start_s, 0.0))
    columns |= {name: pa.array([row[name] for row in logged], pa.int64()) for name in ("rank", "clock")}
    columns |= {
        name: pa.array(_interpolate_counter(seconds, rows, counter, start_s)) for name, counter in _COUNTERS.items()
    }
    columns["metric"] = pa.array([row["name"] for row in logged], pa.string())
    columns["value"] = pa.array([row["value"] for row in logged], pa.float64())
    return pa.table(columns)


def write_points(table: pyarrow.Table, environment: Mapping[str, Any], path: Path) -> None:
    """Write the table as Parquet, with `environment` stored in its metadata."""
    import pyarrow.parquet as pq

    with atomic_write(path) as file:
        pq.write_table(table.replace_schema_metadata({"environment": json_text(environment)}), file)


@contextmanager
def wrap_parquet_errors(path: Path) -> Iterator[None]:
    """Convert errors raised while reading a Parquet file into a one-line ConfigError that names the file."""
    import pyarrow as pa

    try:
        yield
    except (OSError, pa.ArrowException, ValueError, TypeError) as error:
        if isinstance(error, ConfigError):
            raise
        detail = str(error).partition("\n")[0]
        raise ConfigError(f"{path}: Cannot read this Parquet file: {detail}") from None


def _interpolate_counter(
    seconds: np.ndarray[Any, Any], rows: list[dict[str, Any]], counter: str, start_s: float
) -> np.ndarray[Any, Any]:
    """Interpolate a counter at the given times, summed over ranks and restarts. NaN if it was never reported."""
    samples = [row for row in rows if row["name"] == counter]
    if not samples:
        return np.full(len(seconds), np.nan)
    total = np.zeros(len(seconds))
    for rank in {row["rank"] for row in samples}:
        rank_samples = [row for row in samples if row["rank"] == rank]
        values = np.array([0.0, *(row["value"] for row in rank_samples)])
        resets = np.where(np.diff(values) < 0, values[:-1], 0.0)  # a restarted worker counts from 0
        values[1:] += np.cumsum(resets)
        first = start_s if start_s < rank_samples[0]["seconds"] else 0.0  # a long first clock is sampled before it ends
        total += np.interp(seconds, [first, *(row["seconds"] for row in rank_samples)], values)
    return total
