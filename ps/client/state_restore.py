"""Restoring worker state in a process that begins above clock 0: after a resume, a restart or a late join.

Each entry is restored when it is registered, and again when the script's setup code has ended.
"""

from __future__ import annotations

import logging
import zlib
from collections.abc import Callable, Mapping
from typing import Any

from ps.checkpoint.state_encoding import pack_entry
from ps.client.state_entry import SavedState, StateEntry, StepPoint
from ps.client.state_sources import StateSources
from ps.errors import ConfigError
from ps.worker.runtime import Worker

log = logging.getLogger("ps")

BUILT_IN_PREFIX = "ps."
OVERWRITE_REMEDY = "To overwrite restored state on purpose, call client.end_setup() first."


class StateRestorer:
    """The restorer of one process's state. It is discarded after the process's first clock.

    Args:
        load: Applies one value. Its arguments are the entry's name, the value and the saved state that holds it.

    Attributes:
        has_read_clock: The script has read the clock.
        knows_clock: It has done so, or has restored state of its own that may hold a step count.
        uses_data: The script takes its batches from `ps.data` or a sampler.
        is_released: The script has declared its setup finished, so nothing is applied a second time.
    """

    def __init__(
        self,
        worker: Worker,
        sources: StateSources,
        states: Mapping[str, StateEntry],
        load: Callable[[str, Any, SavedState], None],
    ) -> None:
        self._worker, self._sources, self._states, self._load = worker, sources, states, load
        self.has_read_clock = self.knows_clock = self.uses_data = self.is_released = False
        self._restored: dict[str, SavedState] = {}
        self._overridden: set[str] = set()
        self._digests: dict[str, int] = {}  # of the script's own entries, right after they were restored
        self._applied_at: StepPoint | None = None
        self._applied_clock = worker.session.clock  # it advances while a joiner falls in step with the others

    def on_register(self, name: str) -> None:
        """Restore a newly registered entry."""
        entry = self._states[name]
        if (saved := self._sources.find(name, entry)) is not None:
            self._restored[name] = saved
            self._load(name, saved.entries[name], saved)
            if not name.startswith(BUILT_IN_PREFIX):
                self._digests[name] = _digest(name, entry)
                self.knows_clock |= not (entry.replicated and entry.moves_behind)

    def release(self, name: str) -> None:
        """Stop restoring an entry, because the script has loaded it explicitly."""
        self._overridden.add(name)

    def note_clock_read(self, module: str) -> None:
        """Record that code in `module` has read the clock."""
        if not module.startswith(BUILT_IN_PREFIX) or module == "ps.client.aio":
            self.has_read_clock = self.knows_clock = True

    def rewind(self) -> None:
        """Treat the points reached so far as part of the setup code."""
        self._applied_at = None

    def on_point(self, point: StepPoint) -> bool:
        """Apply the saved state again if this point of the first step calls for it. Return whether it did."""
        self._applied_clock = self._worker.session.clock
        if self.is_released:
            return False
        if self._sources.can_improve(point):
            self._sources.download(from_peer=True)
            found = {name: self._sources.find(name, entry) for name, entry in self._states.items() if entry.replicated}
            self._restored |= {name: saved for name, saved in found.items() if saved is not None}
        is_first = self._applied_at is None
        if point is StepPoint.BATCH:
            self._report_overwritten()
        self._digests.clear()  # from now on, the loop itself changes the state
        names = [name for name, saved in self._restored.items() if self._is_due(name, saved, point)]
        for name in names:
            self._load(name, self._restored[name].entries[name], self._restored[name])
        self._applied_at = point
        return is_first or bool(names)

    def undo_replayed_epoch(self) -> None:
        """Reload registered state that the replayed end-of-epoch code may have changed a second time."""
        for name, saved in self._restored.items():
            is_later = saved.is_file and saved.clock == self._worker.session.clock and saved.point >= StepPoint.BATCH
            if is_later and not (self.is_released or name.startswith(BUILT_IN_PREFIX) or name in self._overridden):
                self._load(name, saved.entries[name], saved)

    def _is_due(self, name: str, saved: SavedState, point: StepPoint) -> bool:
        entry = self._states[name]
        if entry.is_internal or name in self._overridden:
            return False
        is_current = saved.clock == self._worker.session.clock
        if point > StepPoint.BATCH and not (entry.moves_behind or (is_current and not saved.is_file)):
            return False  # it was captured at the tick, and the script may since have advanced it
        return self._applied_at is None or point <= (saved.point if is_current else StepPoint.BATCH)

    def _report_overwritten(self) -> None:
        watched = {name: digest for name, digest in self._digests.items() if name not in self._overridden}
        if names := [name for name, digest in watched.items() if _digest(name, self._states[name]) != digest]:
            log.warning(
                "worker %d: Discarded the setup code's changes to restored state: %s. %s",
                self._worker.rank, ", ".join(names), OVERWRITE_REMEDY,
            )  # fmt: skip

    def finish(self) -> None:
        """Name the script's state that is lost or outdated, and warn if its data seems to start over."""
        rank, clock = self._worker.rank, self._applied_clock
        own = [name for name in self._states if not name.startswith(BUILT_IN_PREFIX) and name not in self._overridden]
        if lost := [name for name in own if name not in self._restored]:
            log.warning(
                "worker %d: No saved state exists for %s, which starts from its initial value at clock %d. If it is "
                "equal on all workers, register it with replicated=True; otherwise enable checkpoints.",
                rank, ", ".join(lost), clock,
            )  # fmt: skip
        for name in own:
            if (saved := self._restored.get(name)) is not None and saved.clock != clock:
                log.warning(
                    "worker %d: Restored %s from %s as of clock %d; this worker continues at clock %d.",
                    rank, name, saved.origin, saved.clock, clock,
                )  # fmt: skip
        if not (self.knows_clock or self.uses_data):
            log.warning(
                "worker %d: Training continues at clock %d, but the script's data loop appears to start over, which "
                "repeats examples. Use ps.data, or ps.torch.DistributedSampler with set_epoch, or start the loop at "
                "client.clock.",
                rank, clock,
            )  # fmt: skip


def _digest(name: str, entry: StateEntry) -> int:
    try:
        return zlib.crc32(pack_entry(name, entry.get()))
    except ConfigError:
        return 0
