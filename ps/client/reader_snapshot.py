"""Versioned parameter snapshots, updated incrementally so that only changed slices are transferred."""

from __future__ import annotations

import operator
from dataclasses import dataclass
from typing import Any

from ps.client.validation import checked_number
from ps.errors import ConfigError
from ps.keyspace import Keyspace
from ps.types import Array
from ps.worker.encoding.array_store import WorkerArrays


@dataclass(frozen=True, slots=True, repr=False, eq=False)
class Snapshot:
    """A read-only copy of all dense parameters, with its version and clock."""

    values: dict[str, Array]  # read-only arrays by name; later snapshots do not modify them
    version: int  # increases whenever a value may have changed; comparable only within one reader
    clock: int  # number of clocks that every worker has finished; the values include their pushes

    def __repr__(self) -> str:
        return f"Snapshot(version={self.version}, clock={self.clock}, values of {len(self.values)} parameters)"


class SnapshotCache:
    """A reader's latest snapshot. `mark_S` holds each slice's cached version plus 1, or 0 if it is not cached."""

    def __init__(self) -> None:
        self.last = Snapshot({}, 0, 0)
        self.mark_S: list[int] = []
        self.refreshed_at = 0.0

    def replace(self, values: dict[str, Array], clock: int, now: float) -> None:
        """Store values that a worker held at `clock`."""
        for array in values.values():
            array.flags.writeable = False
        self.last, self.refreshed_at = Snapshot(values, clock + 1, clock), now

    def copy_latest(self) -> Snapshot:
        """Return the snapshot with a new dictionary, which the caller may modify."""
        return Snapshot(dict(self.last.values), self.last.version, self.last.clock)


class SnapshotBuilder:
    """A builder that combines the cached snapshot with newer slices from the servers."""

    def __init__(self, cache: SnapshotCache, keyspace: Keyspace, arrays: WorkerArrays, now: float) -> None:
        self._cache, self._keyspace, self._arrays, self._now = cache, keyspace, arrays, now
        self.mark_S = cache.mark_S + [0] * (len(keyspace.slices) - len(cache.mark_S))
        self._names = keyspace.names(None)  # fixed now, because more may be registered during the read
        self._fresh = arrays.allocate_outputs([name for name in self._names if name not in cache.last.values], None)
        self._unchanged: list[int] = []  # slice ids
        self._clocks: list[int] = []

    def add_slice(self, slice_id: int, values_N: Array | None, version: int, clock: int) -> None:
        """Add a server's reply for one slice. `values_N` is None if the slice is unchanged."""
        self._clocks.append(clock)
        if values_N is None:
            self._unchanged.append(slice_id)
            return
        self.mark_S[slice_id] = version + 1
        self._fresh |= self._arrays.allocate_outputs(self._parameter_names(slice_id) - self._fresh.keys(), None)
        self._arrays.deliver(slice_id, values_N, self._fresh)

    def finish(self) -> None:
        """Complete the snapshot and store it in the cache. Call it after all slices have arrived."""
        old, fresh = self._cache.last.values, self._fresh
        for slice_id in self._unchanged:  # fill in the unchanged slices of partly changed parameters
            for piece in self._keyspace.slices[slice_id].pieces:
                name = self._keyspace.parameters[piece.parameter].name
                if name in fresh:
                    fresh[name].reshape(-1)[piece.start : piece.stop] = old[name].reshape(-1)[piece.start : piece.stop]
        for array in fresh.values():
            array.flags.writeable = False
        values = {name: fresh[name] if name in fresh else old[name] for name in self._names}
        # Slice versions never decrease between snapshots, so equal sums imply equal versions.
        self._cache.last = Snapshot(values, sum(self.mark_S), min(self._clocks, default=0))
        self._cache.mark_S, self._cache.refreshed_at = self.mark_S, self._now

    def _parameter_names(self, slice_id: int) -> set[str]:
        return {self._keyspace.parameters[piece.parameter].name for piece in self._keyspace.slices[slice_id].pieces}


def checked_age(max_age: Any) -> float:
    """Validate `max_age` and return it in seconds. None becomes -1, which always forces a refresh."""
    seconds = -1.0 if max_age is None else checked_number("snapshot: max_age", max_age)
    if max_age is not None and not seconds >= 0:
        raise ConfigError(f"snapshot: max_age: expected seconds >= 0, got {max_age!r}. Pass None to always refresh.")
    return seconds


def checked_timeout(timeout: Any) -> float | None:
    """Validate an optional timeout in seconds."""
    if timeout is not None and not checked_number("snapshot: timeout", timeout) > 0:
        raise ConfigError(f"snapshot: timeout: expected seconds > 0, got {timeout!r}. Pass None for the run's default.")
    return None if timeout is None else float(timeout)


def checked_version(have: Any) -> int | None:
    """Validate the `have` argument, an optional snapshot version."""
    if isinstance(have, Snapshot):
        raise ConfigError("snapshot: have: expected the version of a snapshot, got a snapshot; add .version to it")
    try:
        return None if have is None else operator.index(have)
    except TypeError:
        raise ConfigError(
            f"snapshot: have: expected the integer version of an earlier snapshot, or None, got {have!r}"
        ) from None
