"""Loading a shard's state from a checkpoint, which may have been written by a different set of servers."""

from __future__ import annotations

import json
from collections.abc import Mapping

import numpy as np

from ps.checkpoint.manifest import Manifest
from ps.checkpoint.process_files import CheckpointFileReader
from ps.checkpoint.store import CheckpointStore
from ps.server.core.log_records import LrChanged
from ps.server.core.resume_state import ResumeState
from ps.types import Array, Int64


class CheckpointReader:
    """A reader for the server files of one checkpoint."""

    def __init__(self, store: CheckpointStore, manifest: Manifest, workers: int) -> None:
        self._reader_of: dict[int, CheckpointFileReader] = {}
        self._metadata: dict[int, str] = {}
        self.resume_state = ResumeState(resume_clocks(manifest, workers), len(manifest.job["batches"]))
        for name in sorted({location.part for location in manifest.slices}):
            self._read(CheckpointFileReader(store, name), workers)
        # A worker that is new, or had already finished, starts from the clock that the slices recorded for it.
        for rank in set(range(workers)) - manifest.clocks.keys():
            slowest_clock = min((clock_W[rank] for clock_W in self.resume_state.slice_clocks.values()), default=0)
            self.resume_state.clock_W[rank] = max(self.resume_state.clock_W[rank], slowest_clock)

    def _read(self, reader: CheckpointFileReader, workers: int) -> None:
        state = self.resume_state
        clock_EW, (live_W, done_W) = reader.read_array("clocks"), reader.read_array("workers")
        for (slice_id, version, steps), clock_W in zip(reader.read_array("slices").tolist(), clock_EW, strict=True):
            self._reader_of[slice_id] = reader
            state.version_and_steps[slice_id] = version, steps
            state.slice_clocks[slice_id] = _resize_clocks(clock_W, live_W > 0, done_W > 0, workers).tolist()
        state.ahead += [(s, w, clock) for s, w, clock in reader.read_array("ahead").tolist() if w < workers]
        state.lr_changes = state.lr_changes or [
            LrChanged(lr, clock) for lr, clock in json.loads(reader.metadata["rates"])
        ]
        self._metadata |= {
            int(slice_id): metadata for slice_id, metadata in json.loads(reader.metadata["notes"]).items()
        }

    def read_slice(self, slice_id: int) -> tuple[Mapping[str, Array], str]:
        """Return a slice's arrays and JSON metadata, in the format of `ps.server.storage.slice_state`."""
        reader, prefix = self._reader_of[slice_id], f"{slice_id}/"
        names = [name for name in reader.names if name.startswith(prefix)]
        return {name.removeprefix(prefix): reader.read_array(name) for name in names}, self._metadata.get(slice_id, "")


def resume_clocks(manifest: Manifest, workers: int) -> list[int]:
    """Return the clock at which each worker resumes: its saved clock, or the lowest saved clock if it is new."""
    min_clock = min(manifest.clocks.values(), default=manifest.clock)
    return [manifest.clocks.get(rank, min_clock) for rank in range(workers)]


def _resize_clocks(clock_W: Int64, live_W: Array, done_W: Array, workers: int) -> Int64:
    """Adapt a slice's saved clocks to this run's worker count. Lost and new workers get the slowest worker's clock."""
    known_W = live_W | done_W
    min_clock = int(clock_W[live_W if live_W.any() else known_W].min(initial=2**62)) if known_W.any() else 0
    row = np.full(workers, min_clock, np.int64)
    common = min(workers, len(clock_W))
    np.copyto(row[:common], clock_W[:common], where=known_W[:common])
    return row
