"""Checkpointing the local steps that the servers have not received: open rounds, and replicas that differ by design.

Shape suffixes: N is the elements of a slice.
"""

from __future__ import annotations

from typing import Any

import numpy as np

from ps.checkpoint.exit_files import LOCAL_STEPS
from ps.types import Array
from ps.worker.io.event_loop import EventLoop
from ps.worker.ops.pull import fetch
from ps.worker.ops.resumed_job import ResumedJob

SavedSlice = dict[str, Any]  # `values`; for an open round also `accumulator` and, if pulls are compressed, `pulled`


def capture_replica(worker: EventLoop) -> dict[str, SavedSlice]:
    """Copy, by slice id, the local values that a pull would not reproduce. Call it right after a tick."""
    arrays, saved = worker.arrays, dict[str, SavedSlice]()
    if worker.session.cadence.carries != "delta":
        return saved
    compressed = set(arrays.slices_with_compressed_pulls)
    for slice_id, values_N in arrays.cache.items():
        if (accumulator := arrays.accumulators.get(slice_id)) is not None:
            saved[str(slice_id)] = {"values": values_N.copy(), "accumulator": accumulator.state()}
            if slice_id in compressed:  # a barrier may have replaced the servers' view with exact values
                saved[str(slice_id)]["pulled"] = arrays.pulled[slice_id].copy()
        elif worker.session.keeps_own_replica and arrays.is_trained(slice_id):
            saved[str(slice_id)] = {"values": values_N.copy()}
    return saved


class ReplicaRestorer:
    """The component that restores a worker's local steps as their slices are registered.

    With the saved ranks, each worker continues bitwise. With other ranks, the open rounds still commit what they would
    have: if the servers sum pushes, one worker adds a removed rank's delta to its own, and if they average, every
    worker continues from the weighted mean of all replicas.
    """

    def __init__(self, worker: EventLoop, job: ResumedJob) -> None:
        self._worker, self._job = worker, job
        self._is_elastic = job.model.cadence.elastic is not None
        self.has_same_cadence = job.model.cadence == worker.session.cadence

    def restore(self, slice_ids: list[int], timeout_s: float) -> None:
        """Fetch newly registered slices, and put the saved local steps on top of the servers' values."""
        worker, job = self._worker, self._job
        fetch(worker, slice_ids, timeout_s)
        own = self._read(worker.rank, slice_ids)
        for slice_id, saved in own.items():
            self._restore_slice(slice_id, saved)
        if worker.optimizer.TAKES == "sum" and not self._is_elastic:
            for rank in job.adopted:
                self._add_deltas(self._read(rank, slice_ids))
        elif job.removed or (not self._is_elastic and len(job.manifest.workers) != worker.config.workers):
            self._average(slice_ids)

    def _read(self, rank: int, slice_ids: list[int]) -> dict[int, SavedSlice]:
        saved = self._job.read(rank, LOCAL_STEPS)
        return {slice_id: saved[str(slice_id)] for slice_id in slice_ids if str(slice_id) in saved}

    def _restore_slice(self, slice_id: int, saved: SavedSlice) -> None:
        arrays, cadence = self._worker.arrays, self._worker.session.cadence
        if "accumulator" in saved:
            np.copyto(arrays.cache[slice_id], saved["values"])
            np.copyto(arrays.pulled[slice_id], saved.get("pulled", arrays.pulled[slice_id]))
            arrays.get_accumulator(slice_id).load_state(saved["accumulator"])
        elif self.has_same_cadence or (self._is_elastic and cadence.elastic is not None):
            np.copyto(arrays.cache[slice_id], saved["values"])
            if not cadence.overlap:  # the round had just ended, so merge its result as the next pull would have
                arrays.store(slice_id, arrays.pulled[slice_id])

    def _delta(self, slice_id: int, saved: SavedSlice) -> Array:
        delta_N: Array = saved["values"] - saved.get("pulled", self._worker.arrays.pulled[slice_id])
        return delta_N

    def _open_round(self, slice_id: int, saved: SavedSlice) -> float:
        """Make sure that this worker pushes the slice when its round ends, and return the weight of that push."""
        arrays = self._worker.arrays
        if slice_id not in arrays.accumulators:
            arrays.get_accumulator(slice_id).load_state(saved["accumulator"])
        return float(arrays.accumulators[slice_id].weight_M.max())

    def _add_deltas(self, other: dict[int, SavedSlice]) -> None:
        for slice_id, saved in other.items():
            if "accumulator" in saved:
                scale = saved["accumulator"]["weight"] / self._open_round(slice_id, saved)
                self._worker.arrays.cache[slice_id] += scale * self._delta(slice_id, saved)

    def _average(self, slice_ids: list[int]) -> None:
        arrays, totals, weights = self._worker.arrays, dict[int, Array](), dict[int, float]()
        stays_elastic = self._is_elastic and self._worker.session.cadence.elastic is not None
        for rank in sorted(self._job.manifest.workers):  # one file in memory at a time
            for slice_id, saved in self._read(rank, slice_ids).items():
                if "accumulator" in saved:
                    self._open_round(slice_id, saved)
                elif not stays_elastic:
                    continue
                weight = 1.0 if stays_elastic else saved["accumulator"]["weight"]
                totals[slice_id] = totals.get(slice_id, 0.0) + weight * self._delta(slice_id, saved)
                weights[slice_id] = weights.get(slice_id, 0.0) + weight
        for slice_id, total_N in totals.items():
            np.add(arrays.pulled[slice_id], total_N / weights[slice_id], out=arrays.cache[slice_id])
