"""A run that goes on from a checkpoint: what this server has to know of it, whichever servers wrote it."""

from __future__ import annotations

import json
from collections.abc import Mapping

import numpy as np

from ps.checkpoint.manifest import Manifest
from ps.checkpoint.process_files import PartReader
from ps.checkpoint.store import Store
from ps.server.core.log_records import LrChanged
from ps.server.core.resume_state import Stand
from ps.types import Array, Int64


class Source:
    """The files of one checkpoint."""

    def __init__(self, store: Store, manifest: Manifest, workers: int) -> None:
        self._reader_of: dict[int, PartReader] = {}
        self._notes: dict[int, str] = {}
        self.stand = Stand(clocks_of_workers(manifest, workers), len(manifest.job["batches"]))
        for name in sorted({one.part for one in manifest.slices}):
            self._read(PartReader(store, name), workers)
        for rank in set(range(workers)) - manifest.clocks.keys():  # new, or done before: at what slices know of it
            known = min((clock_W[rank] for clock_W in self.stand.clocks_of.values()), default=0)
            self.stand.clock_W[rank] = max(self.stand.clock_W[rank], known)

    def _read(self, reader: PartReader, workers: int) -> None:
        stand = self.stand
        clock_EW, (live_W, done_W) = reader.array("clocks"), reader.array("workers")
        for (slice_id, version, steps), clock_W in zip(reader.array("slices").tolist(), clock_EW, strict=True):
            self._reader_of[slice_id] = reader
            stand.row_of[slice_id] = version, steps
            stand.clocks_of[slice_id] = _of_run(clock_W, live_W > 0, done_W > 0, workers).tolist()
        stand.ahead += [(s, w, clock) for s, w, clock in reader.array("ahead").tolist() if w < workers]
        stand.rates = stand.rates or [LrChanged(lr, clock) for lr, clock in json.loads(reader.text["rates"])]
        self._notes |= {int(slice_id): notes for slice_id, notes in json.loads(reader.text["notes"]).items()}

    def piece(self, slice_id: int) -> tuple[Mapping[str, Array], str]:
        """Arrays and notes, as `ps.server.storage.slice_state` has taken them."""
        reader, begin = self._reader_of[slice_id], f"{slice_id}/"
        names = [name for name in reader.names if name.startswith(begin)]
        return {name.removeprefix(begin): reader.array(name) for name in names}, self._notes.get(slice_id, "")


def clocks_of_workers(manifest: Manifest, workers: int) -> list[int]:
    """Where each worker of this run goes on: at its own clock, who is new at the least of the others."""
    least = min(manifest.clocks.values(), default=manifest.clock)
    return [manifest.clocks.get(rank, least) for rank in range(workers)]


def _of_run(clock_W: Int64, live_W: Array, done_W: Array, workers: int) -> Int64:
    """Finished clocks of the workers of this run. Who was lost, or is new, stands where the last of the others does."""
    known_W = live_W | done_W
    least = int(clock_W[live_W if live_W.any() else known_W].min(initial=2**62)) if known_W.any() else 0
    row = np.full(workers, least, np.int64)
    both = min(workers, len(clock_W))
    np.copyto(row[:both], clock_W[:both], where=known_W[:both])
    return row
