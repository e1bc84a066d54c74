"""Timing-only simulation of an experiment: predict each arm's step time from a profile, without training."""

from __future__ import annotations

import csv
from collections import defaultdict
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, fields
from pathlib import Path

import numpy as np

from ps.config import RunConfig
from ps.errors import ConfigError
from ps.experiments.cells import Cell, untuned_cells
from ps.experiments.config_file import Experiment
from ps.experiments.simulate_cell import build_network
from ps.experiments.tables import ReportTable, escape_csv
from ps.predict.profile import CompressionOptions, Measured
from ps.sim.network import Network
from ps.sim.scale import Outcome, keyspace_of, simulate

WORKERS_MAX = 64  # limit for simulations that really train, which run on a single core
CLOCKS = 100


@dataclass(frozen=True)
class Prediction:
    """The predicted performance of one arm.

    Attributes:
        clock_s: Mean seconds per clock over all workers.
        commits_per_s: Mean commit rate per slice.
        step_bytes: Bytes that one worker sends and receives per clock, including headers.
        waited_for: The rank that blocked other workers the longest, or None if no worker waited.
    """

    arm: str
    clock_s: float
    clock_p95_s: float
    commits_per_s: float
    step_bytes: float
    staleness: float
    staleness_max: int
    waited_for: int | None


def predict(arm: str, config: RunConfig, profile: Measured, network: Network, clocks: int) -> Prediction:
    """Simulate `clocks` clocks per worker, with links from `network` and processing costs from `profile`."""
    steps = profile.steps(config)
    outcome = simulate(config, steps, profile.costs.on(network), clocks, config.seed or 0)
    clock_CW = np.diff(outcome.end_CW, axis=0)
    commits, stale = sum(outcome.staleness.values()), outcome.staleness
    seconds = float(outcome.end_CW.max() - outcome.end_CW[0].max())
    return Prediction(
        arm=arm,
        clock_s=float(clock_CW.mean()),
        clock_p95_s=float(np.percentile(clock_CW, 95)),
        commits_per_s=commits / len(keyspace_of(config, steps).slices) / seconds if seconds else float("inf"),
        step_bytes=(outcome.bytes / config.workers - profile.nbytes * profile.pull_share) / clocks,  # minus first pull
        staleness=sum(age * count for age, count in stale.items()) / commits if commits else 0.0,
        staleness_max=max(stale, default=0),
        waited_for=_main_straggler(outcome),
    )


def _main_straggler(outcome: Outcome) -> int | None:
    seconds: defaultdict[int, float] = defaultdict(float)
    for (worker, other), waited_s in outcome.waited_s.items():
        if other != worker and other >= 0:
            seconds[other] += waited_s
    return max(seconds, key=lambda rank: seconds[rank]) if seconds else None


def predict_experiment(
    experiment: Experiment, folder: Path, profiles: Iterable[Measured], clocks: int
) -> list[Prediction]:
    """Predict each arm of an experiment, using its first seed and first tuning candidate.

    Raises:
        ConfigError: An arm has no matching profile or cannot be simulated.
    """
    by_codec = {str(profile.codec): profile for profile in profiles}
    cells = [cell for cell in untuned_cells(experiment, folder) if cell.seed == experiment.seeds[0]]
    cell_profiles = [_profile_for(cell, by_codec) for cell in cells]
    return [
        predict(cell.arm, _config_for(cell, profile), profile, build_network(cell) or Network(), clocks)
        for cell, profile in zip(cells, cell_profiles, strict=True)
    ]


def _config_for(cell: Cell, profile: Measured) -> RunConfig:
    try:
        return profile.completed(cell.config)
    except ConfigError as error:
        raise ConfigError(f"{cell.arm}: {error}") from None


def _profile_for(cell: Cell, by_codec: Mapping[str, Measured]) -> Measured:
    if cell.launch == "ranks":
        raise ConfigError(f"{cell.arm}: launch: Only ps clusters can be predicted, not launch = 'ranks'.")
    codec = str(CompressionOptions.of(cell.config))
    if codec not in by_codec:
        raise ConfigError(
            f"{cell.arm}: No profile matches compression {codec} (profiled codecs: {'; '.join(by_codec)}). Create one "
            "with psctl profile --compression ... and pass it as an additional --profile."
        )
    return by_codec[codec]


def check_workers(experiment: Experiment, folder: Path) -> None:
    """Raise ConfigError if an arm has too many workers for a simulation that runs the real training script."""
    for cell in untuned_cells(experiment, folder):
        if (workers := cell.config.workers) > WORKERS_MAX:
            raise ConfigError(
                f"{cell.arm}: workers: expected at most {WORKERS_MAX} to simulate training, got {workers}. For a "
                "timing-only simulation of more workers, pass --profile FILE from psctl profile."
            )


def prediction_table(found: Sequence[Prediction]) -> ReportTable:
    """Format predictions as a table with one row per arm."""
    head = ("arm", "s per clock", "p95", "commits/s", "bytes per step", "staleness", "max staleness", "waited for")
    rows = [
        (
            prediction.arm,
            *(f"{value:.4g}" for value in (prediction.clock_s, prediction.clock_p95_s, prediction.commits_per_s)),
            f"{prediction.step_bytes:,.0f}",
            f"{prediction.staleness:.2f}",
            str(prediction.staleness_max),
            "–" if prediction.waited_for is None else f"worker {prediction.waited_for}",
        )
        for prediction in found
    ]
    return ReportTable("Predicted", head, tuple(rows))


def write_csv(found: Sequence[Prediction], path: Path) -> None:
    """Write predictions as CSV with full precision. Raise ConfigError if the file cannot be written."""
    names = [field.name for field in fields(Prediction)]
    try:
        with path.open("w", newline="") as file:
            rows = csv.writer(file)
            rows.writerow(names)
            for prediction in found:
                values = (getattr(prediction, name) for name in names)
                rows.writerow(escape_csv(value) if isinstance(value, str) else value for value in values)
    except OSError as error:
        raise ConfigError(f"{path} cannot be written: {error.strerror or error}") from None
