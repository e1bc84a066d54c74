"""A follower: the primary's log, replayed. Same records, same bytes."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import replace

from ps.compression.codecs import Frame
from ps.keyspace import Slice
from ps.optim import optimizer
from ps.server.core.ledger import Ledger
from ps.server.core.log_records import Added, Adopted, Commit, Initialised, Record, Resumed, Sent, Stays
from ps.server.storage.slice_state import put
from ps.server.storage.values import Values
from ps.types import Array


class Follower:
    """Ledger and values fed with ordered records; decides nothing."""

    def __init__(self, workers: int, values: Values) -> None:
        self.ledger = Ledger(workers)
        self.values = values
        self.stays: dict[int, tuple[Stays, list[Frame]]] = {}  # by worker
        self.filled = 0  # slices below this index are here: of the others only the ledger knows

    def feed(
        self,
        record: Record,
        payload: Sequence[Array],
        slices: Sequence[Slice] = (),
        frames: Sequence[Frame] = (),
        pieces: Sequence[tuple[Mapping[str, Array], str]] = (),
    ) -> None:
        """One record and what travels beside it: what `Values.step` takes of a commit, the values of an Initialised.

        `slices` describe the new ones of an Added. frames: what a commit took, from which its gradient is combined.
        pieces: of the slices of a Resumed.
        """
        match record:
            case Adopted(spec):
                self.values.optimizer = optimizer(spec)
            case Added():
                is_whole = self.filled == len(self.values.slices)
                self.values.add(slices)
                self.filled = len(self.values.slices) if is_whole else self.filled
            case Initialised(indices):
                for index, initial_N in zip(indices, payload, strict=True):
                    if index < self.filled:
                        self.values.store(index, initial_N)
            case Resumed(indices):
                for index, piece in zip(indices, pieces, strict=True):
                    if index < self.filled:
                        put(self.values, index, *piece)
            case Commit(index) if index >= self.filled:
                pass
            case Commit(index) if frames or index in self.values.tables:
                self.values.commit(record, frames)
            case Commit():
                self.values.step(record, *payload)
            case Sent(worker, indices):
                for index in indices:
                    if index < self.filled:
                        self.values.remember(worker, index)
            case _:
                pass
        self.ledger.apply(record)

    def entrust(self, stays: Stays, frames: list[Frame]) -> None:
        """What is needed only if it leads one day."""
        self.stays[stays.worker] = stays, frames

    def forget(self, version_S: Sequence[int]) -> None:
        """Kept versions below these are needed no longer."""
        self.values.forget(version_S)

    def open_stays(self) -> list[tuple[Stays, dict[tuple[int, int, int], Frame]]]:
        """Of what was entrusted the pushes that are not in the ledger yet; frames by (worker, slice, number)."""
        found = []
        for stays, frames in self.stays.values():
            pairs = zip(stays.pushes, frames, strict=True)
            left = [(one, f) for one, f in pairs if one[2].seq > self.ledger.last_WS[stays.worker][one[0]]]
            of = {(stays.worker, one[0], one[2].seq): frame for one, frame in left}
            found.append((replace(stays, pushes=[one for one, _ in left]), of))
        return found
