"""An undo log for table buckets, which lets a restarted worker read the same row versions as before its crash."""

from __future__ import annotations

from collections.abc import Mapping

import numpy as np

from ps.kernels.embedding_rows import UInt64
from ps.types import Array, Float32


class UndoLog:
    """The previous values of the rows that each commit changed. Logging starts with the first call to `begin`."""

    def __init__(self) -> None:
        self._changes: dict[int, list[tuple[UInt64, Float32]]] = {}  # version -> (sorted keys, old rows)
        self.current: list[tuple[UInt64, Float32]] | None = None  # the current commit's entries

    def begin(self, version: int) -> None:
        """Start logging the commit that replaces `version`."""
        self.current = self._changes[version] = []

    def discard_before(self, version: int) -> None:
        """Discard the log entries for versions older than `version`."""
        for old in [logged_version for logged_version in self._changes if logged_version < version]:
            del self._changes[old]

    def roll_back(self, version: int, key_U: UInt64, row_UD: Float32) -> None:
        """Roll the current rows `row_UD` back to their values at `version`, in place."""
        for logged_version in reversed(self._changes):
            if logged_version < version:
                return
            for old_key, old_row in reversed(self._changes[logged_version]):
                if len(old_key):
                    index_U = np.searchsorted(old_key, key_U).clip(max=len(old_key) - 1)
                    was_changed = old_key[index_U] == key_U
                    row_UD[was_changed] = old_row[index_U[was_changed]]

    def to_arrays(self) -> dict[str, Array]:
        """Return the undo log as named arrays, for transfer to a follower."""
        arrays: dict[str, Array] = {}
        for version, changes in self._changes.items():
            arrays[f"kept/{version}"] = np.empty(0, np.uint8)  # records the version even if no row changed
            for index, (keys, rows) in enumerate(changes):
                arrays |= {f"kept/{version}/{index}/keys": keys, f"kept/{version}/{index}/rows": rows}
        return arrays

    def restore(self, arrays: Mapping[str, Array]) -> None:
        """Restore the undo log from the result of `to_arrays`."""
        for name, rows in arrays.items():
            kind, *number = name.split("/")
            if kind == "kept" and len(number) == 1:
                self.begin(int(number[0]))
            elif kind == "kept" and number[-1] == "rows":
                self._changes[int(number[0])].append((arrays[name.removesuffix("rows") + "keys"], rows))
