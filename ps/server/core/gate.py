"""Who may read now, at which version, and for whom the others wait."""

from __future__ import annotations

from typing import Any

import numpy as np

from ps.consistency import Consistency
from ps.messages import Pull, Waiting
from ps.server.core.async_commit import Arrivals
from ps.server.core.ledger import Ledger
from ps.server.core.sync_commit import Rounds
from ps.server.core.worker_state import Member
from ps.types import NOBODY, WorkerId


class Gate:
    """Asks the model, after the rules that hold under every model. index_E: slices of a pull by local index."""

    def __init__(
        self, ledger: Ledger, engine: Rounds | Arrivals, model: Consistency, members: list[Member], keep_versions: bool
    ) -> None:
        self.ledger, self.engine, self.model, self.members = ledger, engine, model, members
        self.by_clock = isinstance(engine, Rounds) and engine.by_clock
        # Of rounds that other shards may not have committed: a crashed worker pulls them when it comes back.
        self.keep_versions = keep_versions and self.by_clock
        self.oldest_kept = 0  # clock

    def readable_E(self, pull: Pull, index_E: list[int], seq_E: list[int]) -> list[bool]:
        """Values are there, the worker's own ticks and pushes before it are in, and the model lets it through."""
        prefix_S = self.engine.prefix_S(pull.worker)
        ready_E = [prefix_S[index] >= seq for index, seq in zip(index_E, seq_E, strict=True)]
        if self.ledger.unready:
            ready_E = [ready and self.ledger.ready_S[index] for ready, index in zip(ready_E, index_E, strict=True)]
        if True in ready_E and (ticks := self.members[pull.worker].ticks):
            for tick in ticks:
                ready_E = [ready and index not in tick.waits for ready, index in zip(ready_E, index_E, strict=True)]
        if True not in ready_E or (pull.late and isinstance(self.engine, Rounds) and not self.by_clock):
            return ready_E  # others may wait for what it pushes next
        open_E = self._open_E(pull, index_E)
        return open_E if False not in ready_E else [a and b for a, b in zip(ready_E, open_E, strict=True)]

    def version_E(self, index_E: list[int], clock: int) -> list[int] | None:
        """The versions that a worker at this clock reads; None: a late copy asks, nobody who lives waits for it."""
        version_S = self.ledger.version_S
        version_E = [version_S[index] for index in index_E]
        if isinstance(self.engine, Rounds) and self.keep_versions:
            exact_E = self.engine.version_E(index_E, clock)  # one worker's clock is one version, everywhere
            if version_E != exact_E and any(map(int.__gt__, version_E, exact_E)):
                return list(map(min, version_E, exact_E)) if clock >= self.oldest_kept else None
        return version_E

    def why_waiting(self, pull: Pull, index_E: list[int], now: float) -> Waiting:
        """For whom a parked pull waits: the initial values (-1), the worker itself, or the one that is behind."""
        for slice_id, index in zip(pull.slice_E, index_E, strict=True):
            if not self.ledger.ready_S[index]:
                return Waiting(pull.id, slice_id, NOBODY, 0, 0.0)
        open_E = self._open_E(pull, index_E)
        if False not in open_E:
            some = max(pull.slice_E, default=-1)
            return Waiting(pull.id, some, pull.worker, self.members[pull.worker].clock, 0.0)
        place = open_E.index(False)
        clock_W = self.engine.clock_W(index_E[place])
        live = [worker for worker, is_live in enumerate(self.ledger.live_W) if is_live]
        behind = min(live, key=clock_W.__getitem__, default=0)
        if self._open_E(pull, index_E, first=True)[place]:  # it waits for what the first one has to do
            behind = self.ledger.first_live
        heard = self.members[behind].heard
        silent_s = now - heard if heard >= 0 else -1.0
        return Waiting(pull.id, pull.slice_E[place], WorkerId(behind), clock_W[behind], silent_s)

    def _open_E(self, pull: Pull, index_E: list[int], first: bool = False) -> list[bool]:
        ledger = self.ledger
        clock_E = self.engine.gate_clock_E(pull.worker, index_E, pull.clock)
        version_E = [ledger.version_S[index] for index in index_E]
        clocks, least, versions = np.array((clock_E, ledger.min_clock_E(index_E), version_E), np.int64)
        answer: Any = self.model.gate(clocks, least, versions, first or pull.worker == ledger.first_live)
        is_each = type(answer) is np.ndarray  # else one answer for all
        open_E: list[bool] = answer.tolist() if is_each else [bool(answer)] * len(index_E)
        return open_E
