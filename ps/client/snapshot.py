"""What a reader keeps between two looks at the values, so that only what has changed travels again."""

from __future__ import annotations

import operator
from dataclasses import dataclass
from typing import Any

from ps.client.validation import checked_number
from ps.errors import ConfigError
from ps.keyspace import Keyspace
from ps.types import Array
from ps.worker.encoding.arrays import Arrays


@dataclass(frozen=True, slots=True, repr=False, eq=False)
class Snapshot:
    """The values of all parameters, and which ones they are."""

    values: dict[str, Array]  # by name; nobody can write to the arrays, and no later snapshot changes them
    version: int  # grows whenever a value may have changed; of one reader: others count for themselves
    clock: int  # every worker has finished so many clocks; what it pushed in them is in the values

    def __repr__(self) -> str:
        return f"Snapshot(version={self.version}, clock={self.clock}, values of {len(self.values)} parameters)"


class Kept:
    """The last snapshot. mark_S: by slice id the version that it has, plus 1; 0: none."""

    def __init__(self) -> None:
        self.last = Snapshot({}, 0, 0)
        self.mark_S: list[int] = []
        self.asked_at = 0.0

    def given(self) -> Snapshot:
        """As its own: what a caller does to the dictionary is nobody else's."""
        return Snapshot(dict(self.last.values), self.last.version, self.last.clock)


class Renewal:
    """A snapshot in the making: the last one, and what the servers have that is newer."""

    def __init__(self, kept: Kept, keyspace: Keyspace, arrays: Arrays, now: float) -> None:
        self._kept, self._keyspace, self._arrays, self._now = kept, keyspace, arrays, now
        self.mark_S = kept.mark_S + [0] * (len(keyspace.slices) - len(kept.mark_S))
        self._names = keyspace.names(None)  # of now: others may come meanwhile
        self._fresh = arrays.outputs([name for name in self._names if name not in kept.last.values], None)
        self._same: list[int] = []  # slices
        self._clocks: list[int] = []

    def take(self, slice_id: int, values_N: Array | None, version: int, clock: int) -> None:
        """What a server says of a slice. No values: they are those of the last snapshot."""
        self._clocks.append(clock)
        if values_N is None:
            self._same.append(slice_id)
            return
        self.mark_S[slice_id] = version + 1
        self._fresh |= self._arrays.outputs(self._members(slice_id) - self._fresh.keys(), None)
        self._arrays.deliver(slice_id, values_N, self._fresh)

    def end(self) -> None:
        """All slices have come: this is the last snapshot now."""
        old, fresh = self._kept.last.values, self._fresh
        for slice_id in self._same:  # of parameters that have changed elsewhere
            for piece in self._keyspace.slices[slice_id].pieces:
                name = self._keyspace.parameters[piece.parameter].name
                if name in fresh:
                    fresh[name].reshape(-1)[piece.start : piece.stop] = old[name].reshape(-1)[piece.start : piece.stop]
        for array in fresh.values():
            array.flags.writeable = False
        values = {name: fresh[name] if name in fresh else old[name] for name in self._names}
        # Marks only grow, and each of these was read after those of any earlier snapshot: equal sums are equal marks.
        self._kept.last = Snapshot(values, sum(self.mark_S), min(self._clocks, default=0))
        self._kept.mark_S, self._kept.asked_at = self.mark_S, self._now

    def _members(self, slice_id: int) -> set[str]:
        return {self._keyspace.parameters[piece.parameter].name for piece in self._keyspace.slices[slice_id].pieces}


def checked_age(max_age: Any) -> float:
    """Seconds; None: below any. Raises: ConfigError."""
    seconds = -1.0 if max_age is None else checked_number("snapshot: max_age", max_age)
    if max_age is not None and not seconds >= 0:
        raise ConfigError(f"snapshot: max_age: expected seconds >= 0, got {max_age!r}; None: always ask the servers")
    return seconds


def checked_timeout(timeout: Any) -> float | None:
    """Seconds, as given. Raises: ConfigError."""
    if timeout is not None and not checked_number("snapshot: timeout", timeout) > 0:
        raise ConfigError(f"snapshot: timeout: expected seconds > 0, got {timeout!r}; None: as long as the run says")
    return None if timeout is None else float(timeout)


def checked_version(have: Any) -> int | None:
    """Raises: ConfigError unless it can be the version of a snapshot."""
    if isinstance(have, Snapshot):
        raise ConfigError("snapshot: have: expected the version of a snapshot, got a snapshot; add .version to it")
    try:
        return None if have is None else operator.index(have)
    except TypeError:
        raise ConfigError(
            f"snapshot: have: expected the version of an earlier snapshot, a whole number, got {have!r}; None: no "
            f"snapshot is here yet"
        ) from None
