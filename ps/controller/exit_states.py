"""Completing a checkpoint that the servers wrote alone, with the newest state of each worker."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import suppress
from typing import Any, NamedTuple

from ps.checkpoint.exit_files import EXIT_FILE_PREFIX, LEASE_STATE_PREFIX, UNSENT_UPDATE_KEYS
from ps.checkpoint.manifest import Manifest
from ps.checkpoint.numbered_checkpoints import CheckpointSeries, worker_file
from ps.checkpoint.process_files import CheckpointFile
from ps.checkpoint.state_encoding import read_state, write_state
from ps.checkpoint.worker_state_keys import MOMENT
from ps.controller.core.checkpoint import JobEnding
from ps.errors import ConfigError


class StateSource(NamedTuple):
    """A file with a worker's state. `is_exact` means that it was captured between two steps."""

    name: str
    clock: int
    is_exact: bool


def add_worker_states(
    series: CheckpointSeries, manifest: Manifest, ending: JobEnding, earlier: Sequence[int]
) -> Manifest:
    """Copy each rank's newest readable state into the checkpoint, and return the manifest that lists the copies.

    Args:
        earlier: The numbers of this job's checkpoints, from the newest to the oldest.
    """
    files: dict[int, CheckpointFile] = {}
    state_clocks: dict[int, int] = {}
    clocks = ending.trained_clocks or manifest.clocks
    for rank in manifest.clocks:
        sources = _sources(series, ending, earlier, rank)
        for source in sorted(sources, key=lambda source: (source.clock, source.is_exact), reverse=True):
            try:
                state = read_state(series.store, source.name)
            except (FileNotFoundError, ConfigError):
                continue
            is_exact = source.is_exact and source.clock == manifest.clocks[rank] and rank in ending.exact_ranks
            state_clocks[rank] = state[MOMENT][0] if MOMENT in state else source.clock
            files[rank] = write_state(series.store, worker_file(manifest.number, rank), _usable(state, is_exact))
            break
    inexact = {rank: state_clocks.get(rank) for rank in manifest.clocks if rank not in ending.exact_ranks}
    description = {
        "cause": ending.cause,
        "is_exact": ending.is_exact,
        "inexact_states": {} if ending.is_exact else inexact,
        "is_mid_round": bool(ending.trained_clocks),
        "previous": earlier[0] if earlier else 0,
    }
    return manifest.model_copy(
        update={
            "clock": min(clocks.values()),
            "clocks": clocks,
            "workers": {rank: file.name for rank, file in files.items()},
            "parts": (*manifest.parts, *files.values()),
            "job": manifest.job | {"ending": description},
        }
    )


def delete_exit_files(series: CheckpointSeries) -> None:
    """Delete the states that workers wrote when they exited, including those of launches that were killed."""
    series.store.delete(series.store.names(EXIT_FILE_PREFIX))


def _sources(series: CheckpointSeries, ending: JobEnding, earlier: Sequence[int], rank: int) -> Iterator[StateSource]:
    """Yield a rank's state in the newest checkpoint that has one, and then its exit state.

    At equal clocks the former is better, because code after the training loop has not changed it.
    """
    for number in earlier:
        with suppress(ConfigError):
            manifest = series.open(number)
            if rank in manifest.workers:
                inexact = manifest.job.get("ending", {}).get("inexact_states", {})
                clock = inexact.get(str(rank)) or manifest.clocks[rank]
                yield StateSource(manifest.workers[rank], clock, is_exact=str(rank) not in inexact)
                break
    if rank in ending.files:
        yield StateSource(*ending.files[rank], is_exact=rank in ending.exact_ranks)


def _usable(state: dict[str, Any], is_exact: bool) -> dict[str, Any]:
    """Remove data progress, which the manifest has, and unsent updates that the servers may have received since."""
    outdated = (LEASE_STATE_PREFIX, *(() if is_exact else UNSENT_UPDATE_KEYS))
    return {name: value for name, value in state.items() if not name.startswith(outdated)}
