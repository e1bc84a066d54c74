"""Where a process that begins above clock 0 finds its state: a live peer, the published snapshot or a checkpoint."""

from __future__ import annotations

import logging
from functools import cached_property
from typing import Any

from ps.checkpoint.merge_worker_tensors import chief_file
from ps.checkpoint.numbered_checkpoints import CheckpointSeries
from ps.checkpoint.state_encoding import read_state, unpack_states
from ps.checkpoint.store import CheckpointStore
from ps.checkpoint.worker_state_keys import MOMENT
from ps.client.state_entry import SavedState, StateEntry, StepPoint
from ps.errors import ConfigError
from ps.worker.ops.state_transfer import SnapshotDownload, StateTransfer
from ps.worker.runtime import Worker

log = logging.getLogger("ps")


def parse_snapshot(data: bytes | bytearray) -> list[SavedState]:
    """Decode the parts of a snapshot that a worker has uploaded. Each was captured at its own moment."""
    parts = []
    for entries in unpack_states(bytes(data)) if data else ():
        clock, point, rank, is_approximate = entries.pop(MOMENT)
        parts.append(SavedState(entries, clock, StepPoint(point), f"worker {rank}", is_approximate=is_approximate))
    return parts


class StateSources:
    """The saved states that one process can restore from. Each is loaded when it is first needed.

    Args:
        resumed: This rank's state in the checkpoint that the whole job resumes from, if it has one.
    """

    def __init__(self, worker: Worker, transfer: StateTransfer, resumed: dict[str, Any]) -> None:
        self._worker, self._transfer = worker, transfer
        self._resumed = _from_file(resumed, worker.session.clock, "the checkpoint") if resumed else None
        self._download: SnapshotDownload | None = None
        self._snapshot: list[SavedState] = []
        self._has_asked_peer, self._requested_at = False, 0

    def find(self, name: str, entry: StateEntry) -> SavedState | None:
        """Return the best saved state that has an entry, or None if it is lost."""
        if self._resumed is not None:
            return self._resumed if name in self._resumed.entries else None
        if entry.is_internal:
            return None
        if self._worker.joins_late and (self._download is None or (entry.replicated and not self._has_asked_peer)):
            self.download(entry.replicated)
        shared = [part for part in self._snapshot if entry.replicated and name in part.entries]
        if shared and shared[0].clock >= self._worker.session.clock:
            return shared[0]
        candidates = [self._own_file, *shared, self._chief_file if entry.replicated else None]
        found = [saved for saved in candidates if saved is not None and name in saved.entries]
        return max(found, key=lambda saved: saved.clock, default=None)

    def download(self, from_peer: bool) -> None:
        """Fetch the state of a live peer, or only the published snapshot. That also supplements a peer that lags."""
        self._download, self._has_asked_peer = self._transfer.download(from_peer), from_peer
        self._snapshot, self._requested_at = parse_snapshot(self._download.data), self._worker.session.clock
        # The chief may have been ahead of the peer.
        if from_peer and self._snapshot and self._snapshot[0].clock < self._requested_at:
            published = parse_snapshot(self._transfer.download(from_peer=False).data)
            self._snapshot += [part for part in published if part.clock <= self._requested_at]

    def can_improve(self, point: StepPoint) -> bool:
        """Return whether a peer can by now give state that matches this point of this worker's clock more closely."""
        if not (self._snapshot and self._has_asked_peer):
            return False
        first, clock = self._snapshot[0], self._worker.session.clock
        if self._requested_at < clock:  # this worker has ticked to fall in step with the others
            return True
        return point is StepPoint.UPDATE and first.is_approximate and first.clock <= clock

    @cached_property
    def _own_file(self) -> SavedState | None:
        return self._read_checkpoint(is_own=True)

    @cached_property
    def _chief_file(self) -> SavedState | None:
        return self._read_checkpoint(is_own=False)

    def _read_checkpoint(self, is_own: bool) -> SavedState | None:
        worker, config = self._worker, self._worker.config
        resumed_from = int(config.resume) if config.resume.isdecimal() else 0
        number = resumed_from if self._download is None else self._download.checkpoint
        if config.checkpoint_dir is None or not number:
            return None
        try:
            store = CheckpointStore(config.checkpoint_dir)
            manifest = CheckpointSeries(store).open(number)
            name = manifest.workers.get(worker.rank) if is_own else chief_file(manifest, worker.stage)
            if name is None:
                return None
            return _from_file(read_state(store, name), manifest.clock, f"checkpoint {number}")
        except (ConfigError, OSError) as error:
            log.warning("worker %d: Cannot read the state in checkpoint %d: %s", worker.rank, number, error)
            return None


def _from_file(entries: dict[str, Any], default_clock: int, origin: str) -> SavedState:
    clock, point, _ = entries.pop(MOMENT, (default_clock, StepPoint.UPDATE, 0))
    return SavedState(entries, clock, StepPoint(point), origin, is_file=True)
