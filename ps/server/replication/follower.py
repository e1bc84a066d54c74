"""The follower replica of a shard, which replays the primary's log to reach bitwise identical state."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import replace

from ps.compression.slice_codecs import Frame
from ps.keyspace import Slice
from ps.optim import optimizer
from ps.server.core.ledger import Ledger
from ps.server.core.log_records import (
    Commit,
    OptimizerAdopted,
    PendingPushes,
    Record,
    SlicesAdded,
    SlicesInitialized,
    SlicesRestored,
    SlicesSent,
)
from ps.server.storage.slice_state import restore_slice
from ps.server.storage.values import ParameterStore
from ps.types import Array


class Follower:
    """A passive replica of a shard's ledger and parameters, updated by log records in order."""

    def __init__(self, workers: int, values: ParameterStore) -> None:
        self.ledger = Ledger(workers)
        self.values = values
        self.pending: dict[int, tuple[PendingPushes, list[Frame]]] = {}  # by worker
        self.synced_slices = 0  # slices below this index are synced; the rest exist only in the ledger

    def feed(
        self,
        record: Record,
        payload: Sequence[Array],
        slices: Sequence[Slice] = (),
        frames: Sequence[Frame] = (),
        states: Sequence[tuple[Mapping[str, Array], str]] = (),
    ) -> None:
        """Apply one log record and its accompanying data.

        Args:
            record: The next record of the primary's log.
            payload: A commit's combined gradient, as passed to `ParameterStore.step`, or the slices' initial values.
            slices: Descriptions of newly added slices.
            frames: A commit's push frames, when the follower must combine the gradient itself.
            states: The saved states of slices restored from a checkpoint.
        """
        match record:
            case OptimizerAdopted(spec):
                self.values.set_optimizer(optimizer(spec))
            case SlicesAdded():
                is_synced = self.synced_slices == len(self.values.slices)
                self.values.add(slices)
                self.synced_slices = len(self.values.slices) if is_synced else self.synced_slices
            case SlicesInitialized(indices):
                for index, initial_N in zip(indices, payload, strict=True):
                    if index < self.synced_slices:
                        self.values.store(index, initial_N)
            case SlicesRestored(indices):
                for index, state in zip(indices, states, strict=True):
                    if index < self.synced_slices:
                        restore_slice(self.values, index, *state)
            case Commit(index) if index >= self.synced_slices:
                pass
            case Commit(index) if frames or index in self.values.tables:
                self.values.commit(record, frames)
            case Commit():
                self.values.step(record, *payload)
            case SlicesSent(worker, indices):
                for index in indices:
                    if index < self.synced_slices:
                        self.values.retain_base(worker, index)
            case _:
                pass
        self.ledger.apply(record)

    def store_pending(self, pending: PendingPushes, frames: list[Frame]) -> None:
        """Keep a worker's uncommitted pushes in case this follower is promoted."""
        self.pending[pending.worker] = pending, frames

    def prune_versions(self, version_S: Sequence[int]) -> None:
        """Free each slice's versions older than its entry in `version_S`."""
        self.values.prune_versions(version_S)

    def uncommitted_pushes(self) -> list[tuple[PendingPushes, dict[tuple[int, int, int], Frame]]]:
        """Return the stored pushes that are still uncommitted, with frames keyed by (worker, slice, seq)."""
        result = []
        for pending, frames in self.pending.values():
            pairs = zip(pending.pushes, frames, strict=True)
            uncommitted = [
                (entry, f) for entry, f in pairs if entry[2].seq > self.ledger.last_seq_WS[pending.worker][entry[0]]
            ]
            frames_by_key = {(pending.worker, entry[0], entry[2].seq): frame for entry, frame in uncommitted}
            result.append((replace(pending, pushes=[entry for entry, _ in uncommitted]), frames_by_key))
        return result
