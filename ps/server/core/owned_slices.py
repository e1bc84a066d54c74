"""Slice placement as one shard sees it: the job's keyspace and the slices that this shard owns."""

from __future__ import annotations

import numpy as np

from ps.errors import ConfigError, PeerError
from ps.keyspace import Keyspace
from ps.messages import PlaceSlices, SlicesPlaced
from ps.optim import optimizer
from ps.server.core.actions import ShardSend
from ps.server.core.context import ShardContext
from ps.server.core.log_records import OptimizerAdopted, SlicesAdded, SlicesRestored
from ps.server.core.resume_state import ResumeState
from ps.server.core.sync_commit import SyncCommitter
from ps.types import CONTROLLER


class OwnedSlices:
    """The slices that a shard owns, with the mapping from cluster-wide slice ids to local indices."""

    def __init__(self, context: ShardContext) -> None:
        self.context = context
        self.keyspace = Keyspace()
        self.epoch = 0
        self.optimizer_spec = ""  # spec of the training script's optimizer, if it supplied one
        self.nbytes_S: list[int] = []
        self.all_S: list[int] = []  # local indices
        self.resume_state: ResumeState | None = None  # set when the run resumes from a checkpoint
        self._local_of: dict[int, int] = {}  # slice id -> local index

    @property
    def is_restoring(self) -> bool:
        """Whether the controller has yet to place some slices of the checkpoint being restored."""
        return self.resume_state is not None and self.epoch < self.resume_state.epoch

    def place(self, place: PlaceSlices) -> None:
        """Add newly registered parameters to the keyspace, create this shard's slices and acknowledge the placement."""
        if place.epoch > self.epoch:
            try:
                ids = self.keyspace.extend([spec.to_parameter() for spec in place.specs])
            except ConfigError as error:
                raise PeerError(f"controller: {error}") from None
            if len(ids) != len(place.shard_E):
                raise PeerError(f"placement map: expected {len(ids)} new slices, got {len(place.shard_E)}")
            self.epoch = place.epoch
            if place.optimizer and not place.batch:
                self.adopt_optimizer(place.optimizer)
            self._add_slices((np.flatnonzero(place.shard_E == self.context.shard) + ids.start).tolist())
        self.context.actions.append(ShardSend(CONTROLLER, SlicesPlaced(self.context.shard, self.epoch)))

    def adopt_optimizer(self, spec: str) -> None:
        """Replace the run's optimizer with the one that the training script requests."""
        try:
            self.optimizer_spec, self.context.optimizer = spec, optimizer(spec)
        except ConfigError as error:
            raise PeerError(f"controller: {error}") from None
        self.context.record(OptimizerAdopted(spec))

    def _add_slices(self, ids: list[int]) -> None:
        first, count = len(self.nbytes_S), len(ids)
        is_new = len(self.context.ledger.ids_S) == first  # after a failover, the inherited ledger already has them
        if is_new:
            self._add_to_ledger(ids)
        new = list(range(first, first + count))
        self.nbytes_S += [self.keyspace.slices[slice_id].nbytes for slice_id in ids]
        self.all_S = self.all_S + new
        self._local_of.update(zip(self.context.ledger.ids_S[first : first + count], new, strict=True))
        committer = self.context.committer
        # earlier clocks have no pushes here, so close them
        if is_new and isinstance(committer, SyncCommitter) and committer.by_clock:
            for worker, member in enumerate(self.context.members):
                if member.clock:
                    committer.close_clock(worker, new, member.clock, [0] * count)

    def _add_to_ledger(self, ids: list[int]) -> None:
        """Add slices to the ledger, either as new or with their checkpointed versions and clocks."""
        first, state, committer = len(self.nbytes_S), self.resume_state, self.context.committer
        if state is None or not ids or ids[0] not in state.version_and_steps:
            version_E, clock_WE = committer.initial_slice_state(ids, [member.clock for member in self.context.members])
            self.context.record(SlicesAdded(ids, version_E, tuple(clock_WE)))
            committer.add_slices(len(ids))
            return
        version_E, number_E = map(list, zip(*[state.version_and_steps[i] for i in ids], strict=True))
        clock_WE = [list(row) for row in zip(*[state.slice_clocks[i] for i in ids], strict=True)]
        self.context.record(SlicesAdded(ids, version_E, tuple(clock_WE)))
        committer.add_slices(len(ids))
        index_of = {slice_id: first + position for position, slice_id in enumerate(ids)}
        ahead = tuple((worker, index_of[i], clock) for i, worker, clock in state.pushes_ahead(set(ids)))
        self.context.record(SlicesRestored(list(range(first, first + len(ids))), number_E, ahead))

    def local_indices(self, slice_E: list[int]) -> list[int]:
        """Map slice ids to local indices. Raises PeerError for a slice that this shard does not own."""
        local_of = self._local_of
        try:
            return [local_of[slice_id] for slice_id in slice_E]
        except KeyError as error:
            missing_id, slice_count = error.args[0], len(self.keyspace.slices)
        if missing_id >= slice_count:
            raise PeerError(f"Unknown slice {missing_id}: ids must be below {slice_count}. Fetch the placement map.")
        raise PeerError(f"Slice {missing_id} is not on shard {self.context.shard}. Fetch placement map {self.epoch}.")
