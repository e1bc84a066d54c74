"""Where a process that begins above clock 0 finds its state: a live peer, the published snapshot or a checkpoint."""

from __future__ import annotations

import logging
from functools import cached_property
from typing import Any

from ps.checkpoint.numbered_checkpoints import CheckpointSeries
from ps.checkpoint.state_encoding import read_state, unpack_state
from ps.checkpoint.store import CheckpointStore
from ps.checkpoint.whole_model import chief_file
from ps.client.state_entry import SavedState, StateEntry, StepPoint
from ps.errors import ConfigError
from ps.worker.ops.state_transfer import SnapshotDownload, StateTransfer
from ps.worker.runtime import Worker

log = logging.getLogger("ps")

MOMENT = "ps.moment"  # the entry that holds the clock, step point and rank of a saved state


def parse_snapshot(data: bytes | bytearray) -> SavedState | None:
    """Decode a snapshot that a worker has uploaded, or return None if it is empty."""
    if not data:
        return None
    entries = unpack_state(bytes(data))
    clock, point, rank = entries.pop(MOMENT)
    return SavedState(entries, clock, StepPoint(point), f"worker {rank}")


class StateSources:
    """The saved states that one process can restore from. Each is loaded when it is first needed.

    Args:
        resumed: This rank's state in the checkpoint that the whole job resumes from, if it has one.
    """

    def __init__(self, worker: Worker, transfer: StateTransfer, resumed: dict[str, Any]) -> None:
        self._worker, self._transfer = worker, transfer
        self._resumed = _from_file(resumed, worker.session.clock, "the checkpoint", True) if resumed else None
        self._download: SnapshotDownload | None = None
        self._snapshot: SavedState | None = None
        self._has_asked_peer = False

    def find(self, name: str, entry: StateEntry) -> SavedState | None:
        """Return the best saved state that has an entry, or None if it is lost."""
        if self._resumed is not None:
            return self._resumed if name in self._resumed.entries else None
        if entry.is_internal:
            return None
        if self._worker.joins_late and (self._download is None or (entry.replicated and not self._has_asked_peer)):
            self.download(entry.replicated)
        candidates = [self._own_file]
        if entry.replicated:
            snapshot = self._snapshot
            if snapshot is not None and name in snapshot.entries and snapshot.clock >= self._worker.session.clock:
                return snapshot
            candidates += [snapshot, self._chief_file]
        found = [saved for saved in candidates if saved is not None and name in saved.entries]
        return max(found, key=lambda saved: saved.clock, default=None)

    def download(self, from_peer: bool) -> None:
        """Fetch the state of a live peer, or only the published snapshot."""
        self._download, self._has_asked_peer = self._transfer.download(from_peer), from_peer
        self._snapshot = parse_snapshot(self._download.data)

    @property
    def is_peer_behind(self) -> bool:
        """Whether the peer gave its state before it began this worker's current step, which it will have by now."""
        snapshot, session = self._snapshot, self._worker.session
        if snapshot is None or not (self._has_asked_peer and session.is_lockstep):
            return False
        return (snapshot.clock, snapshot.point) < (session.clock, StepPoint.UPDATE)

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
            return _from_file(read_state(store, name), manifest.clock, f"checkpoint {number}", is_own)
        except (ConfigError, OSError) as error:
            log.warning("worker %d: Cannot read the state in checkpoint %d: %s", worker.rank, number, error)
            return None


def _from_file(entries: dict[str, Any], default_clock: int, origin: str, is_own: bool) -> SavedState:
    clock, point, _ = entries.pop(MOMENT, (default_clock, StepPoint.UPDATE, 0))
    return SavedState(entries, clock, StepPoint(point), origin, True, is_own)
