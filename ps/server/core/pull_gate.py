"""Pull gating: whether a worker may read a slice now, at which version, and which worker is blocking it."""

from __future__ import annotations

from typing import Any

import numpy as np

from ps.consistency import Consistency
from ps.messages import Pull, Waiting
from ps.server.core.async_commit import AsyncCommitter
from ps.server.core.ledger import Ledger
from ps.server.core.sync_commit import SyncCommitter
from ps.server.core.worker_state import ShardWorkerState
from ps.types import NO_WORKER, WorkerId


class PullGate:
    """The read condition for pulls: rules common to all consistency models, followed by the model's own gate.

    index_E: local indices of the slices in a pull.
    """

    def __init__(
        self,
        ledger: Ledger,
        committer: SyncCommitter | AsyncCommitter,
        model: Consistency,
        members: list[ShardWorkerState],
        keep_versions: bool,
    ) -> None:
        self.ledger, self.committer, self.model, self.members = ledger, committer, model, members
        self.by_clock = isinstance(committer, SyncCommitter) and committer.by_clock
        # Retain the versions of rounds that other shards may not have committed: a restarted worker pulls them again.
        self.keep_versions = keep_versions and self.by_clock
        self.oldest_retained_clock = 0  # oldest clock whose versions are still retained

    def readable_E(self, pull: Pull, index_E: list[int], seq_E: list[int]) -> list[bool]:
        """Return whether each slice of a pull is readable now.

        A slice is readable when it is initialized, the worker's own earlier ticks and pushes have been processed, and
        the consistency model allows the read.
        """
        prefix_S = self.committer.prefix_S(pull.worker)
        ready_E = [prefix_S[index] >= seq for index, seq in zip(index_E, seq_E, strict=True)]
        if self.ledger.uninitialized:
            ready_E = [ready and self.ledger.ready_S[index] for ready, index in zip(ready_E, index_E, strict=True)]
        if True in ready_E and (ticks := self.members[pull.worker].ticks):
            for tick in ticks:
                ready_E = [ready and index not in tick.pending for ready, index in zip(ready_E, index_E, strict=True)]
        if True not in ready_E or (pull.late and isinstance(self.committer, SyncCommitter) and not self.by_clock):
            return ready_E  # a late worker skips the gate, because others may be waiting for its next push
        open_E = self._open_E(pull, index_E)
        return open_E if False not in ready_E else [a and b for a, b in zip(ready_E, open_E, strict=True)]

    def version_E(self, index_E: list[int], clock: int) -> list[int] | None:
        """Return the versions that a worker at `clock` reads, or None if they have already been pruned."""
        version_S = self.ledger.version_S
        version_E = [version_S[index] for index in index_E]
        if isinstance(self.committer, SyncCommitter) and self.keep_versions:
            exact_E = self.committer.version_E(index_E, clock)  # a clock maps to the same version on every shard
            if version_E != exact_E and any(map(int.__gt__, version_E, exact_E)):
                return list(map(min, version_E, exact_E)) if clock >= self.oldest_retained_clock else None
        return version_E

    def find_blocker(self, pull: Pull, index_E: list[int], now: float) -> Waiting:
        """Report what blocks a pull: missing initial values (rank -1), the puller itself, or the slowest worker."""
        for slice_id, index in zip(pull.slice_E, index_E, strict=True):
            if not self.ledger.ready_S[index]:
                return Waiting(pull.id, slice_id, NO_WORKER, 0, 0.0)
        open_E = self._open_E(pull, index_E)
        if False not in open_E:
            any_slice = max(pull.slice_E, default=-1)
            return Waiting(pull.id, any_slice, pull.worker, self.members[pull.worker].clock, 0.0)
        position = open_E.index(False)
        clock_W = self.committer.clock_W(index_E[position])
        live = [worker for worker, is_live in enumerate(self.ledger.live_W) if is_live]
        blocker = min(live, key=clock_W.__getitem__, default=0)
        if self._open_E(pull, index_E, first=True)[position]:  # the gate is open only for the first live worker
            blocker = self.ledger.first_live
        last_seen = self.members[blocker].last_seen
        silent_s = now - last_seen if last_seen >= 0 else -1.0
        return Waiting(pull.id, pull.slice_E[position], WorkerId(blocker), clock_W[blocker], silent_s)

    def _open_E(self, pull: Pull, index_E: list[int], first: bool = False) -> list[bool]:
        ledger = self.ledger
        clock_E = self.committer.gate_clock_E(pull.worker, index_E, pull.clock)
        version_E = [ledger.version_S[index] for index in index_E]
        clocks, min_clocks, versions = np.array((clock_E, ledger.min_clock_E(index_E), version_E), np.int64)
        decision: Any = self.model.gate(clocks, min_clocks, versions, first or pull.worker == ledger.first_live)
        is_elementwise = type(decision) is np.ndarray  # otherwise a single decision covers all slices
        open_E: list[bool] = decision.tolist() if is_elementwise else [bool(decision)] * len(index_E)
        return open_E
