"""Which slices live here: the keyspace of the job, and this shard's part of it."""

from __future__ import annotations

import numpy as np

from ps.errors import ConfigError, PeerError
from ps.keyspace import Keyspace
from ps.messages import Place, Placed
from ps.optim import optimizer
from ps.server.core.actions import Send
from ps.server.core.context import Desk
from ps.server.core.log_records import Added, Adopted, Resumed
from ps.server.core.resume_state import Stand
from ps.server.core.sync_commit import Rounds
from ps.types import CONTROLLER


class Slices:
    """Ids are the cluster's, local indices this shard's own."""

    def __init__(self, desk: Desk) -> None:
        self.desk = desk
        self.keyspace = Keyspace()
        self.epoch = 0
        self.adopted = ""  # the script's optimizer
        self.nbytes_S: list[int] = []
        self.all_S: list[int] = []  # local indices
        self.stand: Stand | None = None  # of the checkpoint that the run goes on from
        self._local_of: dict[int, int] = {}  # slice id -> local index

    @property
    def are_to_come(self) -> bool:
        """The controller has not placed all that a checkpoint has."""
        return self.stand is not None and self.epoch < self.stand.epoch

    def place(self, place: Place) -> None:
        """A batch of parameters, or the part of it that lives here."""
        if place.epoch > self.epoch:
            try:
                ids = self.keyspace.extend([spec.parameter() for spec in place.specs])
            except ConfigError as error:
                raise PeerError(f"controller: {error}") from None
            if len(ids) != len(place.shard_E):
                raise PeerError(f"placement map: expected {len(ids)} new slices, got {len(place.shard_E)}")
            self.epoch = place.epoch
            if place.optimizer and not place.batch:
                self.adopted = place.optimizer
                self.desk.optimizer = optimizer(place.optimizer)
                self.desk.record(Adopted(place.optimizer))
            self._add_slices((np.flatnonzero(place.shard_E == self.desk.shard) + ids.start).tolist())
        self.desk.actions.append(Send(CONTROLLER, Placed(self.desk.shard, self.epoch)))

    def _add_slices(self, ids: list[int]) -> None:
        first, count = len(self.nbytes_S), len(ids)
        is_new = len(self.desk.ledger.ids_S) == first  # else the ledger comes from a primary that had them
        if is_new:
            self._enter(ids)
        new = list(range(first, first + count))
        self.nbytes_S += [self.keyspace.slices[slice_id].nbytes for slice_id in ids]
        self.all_S = self.all_S + new
        self._local_of.update(zip(self.desk.ledger.ids_S[first : first + count], new, strict=True))
        engine = self.desk.engine
        if is_new and isinstance(engine, Rounds) and engine.by_clock:  # nothing was pushed on them: closed there
            for worker, member in enumerate(self.desk.members):
                if member.clock:
                    engine.finish(worker, new, member.clock, [0] * count)

    def _enter(self, ids: list[int]) -> None:
        """Into the ledger: as new ones, or where a checkpoint has left them."""
        first, stand, engine = len(self.nbytes_S), self.stand, self.desk.engine
        if stand is None or not ids or ids[0] not in stand.row_of:
            version_E, clock_WE = engine.start_of_new(ids, [member.clock for member in self.desk.members])
            self.desk.record(Added(ids, version_E, tuple(clock_WE)))
            engine.add_slices(len(ids))
            return
        version_E, number_E = map(list, zip(*[stand.row_of[i] for i in ids], strict=True))
        clock_WE = [list(row) for row in zip(*[stand.clocks_of[i] for i in ids], strict=True)]
        self.desk.record(Added(ids, version_E, tuple(clock_WE)))
        engine.add_slices(len(ids))
        index_of = {slice_id: first + place for place, slice_id in enumerate(ids)}
        ahead = tuple((worker, index_of[i], clock) for i, worker, clock in stand.ahead_of(set(ids)))
        self.desk.record(Resumed(list(range(first, first + len(ids))), number_E, ahead))

    def local(self, slice_E: list[int]) -> list[int]:
        """Local indices. Raises: PeerError for a slice that does not live here."""
        local_of = self._local_of
        try:
            return [local_of[slice_id] for slice_id in slice_E]
        except KeyError as error:
            wrong, known = error.args[0], len(self.keyspace.slices)
        if wrong >= known:
            raise PeerError(f"slice {wrong}: expected one below {known}; fetch the placement map")
        raise PeerError(f"slice {wrong}: it does not live on shard {self.desk.shard}; fetch placement map {self.epoch}")
