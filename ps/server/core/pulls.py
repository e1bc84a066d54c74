"""A shard's pull handling: a pull waits (is parked) until its slices are readable; large ones are answered in parts."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import replace
from itertools import compress

from ps.messages import Pull, Read
from ps.messages.data_plane import PullStatus, PullStatusRequest
from ps.messages.version_pulls import VERSION_ONLY, PullVersions
from ps.server.core.actions import AnswerPull, ReportPullWait, SendAfterReplies
from ps.server.core.context import ShardContext
from ps.server.core.log_records import SlicesSent
from ps.server.core.owned_slices import OwnedSlices
from ps.server.core.pull_gate import PullGate
from ps.server.core.worker_state import ParkedPull
from ps.types import PeerId, worker_peer
from ps.wire import CHUNK_BYTES

NO_SLICES: frozenset[int] = frozenset()
NO_VIEW_VERSIONS: dict[int, int] = {}


class PullQueue:
    """The component that parks and answers one shard's pulls from workers and read-only clients."""

    def __init__(self, context: ShardContext, slices: OwnedSlices, gate: PullGate) -> None:
        self.context, self.slices, self.gate = context, slices, gate
        self.parked: set[int] = set()  # workers with parked pulls; some may have left since
        self._dirty_workers: set[int] = set()  # parked workers whose pulls need rechecking
        # slices to recheck for all parked workers; None means all slices
        self._dirty_slices: frozenset[int] | None = NO_SLICES

    def park(self, pull: Pull) -> None:
        """Park a pull until its slices are readable."""
        context, worker = self.context, pull.worker
        if not context.ledger.live_W[worker]:
            return  # a duplicate that arrived after the worker left
        member, index_E = context.members[worker], self.slices.local_indices(pull.slice_E)
        if pull.oldest > member.oldest_pull:
            member.oldest_pull = pull.oldest
            for stale in [i for i in member.pulls if i < pull.oldest]:
                del member.pulls[stale]
        if pull.id < member.oldest_pull:
            return  # a late duplicate of an answered pull
        parked = member.pulls.get(pull.id)
        since = context.now if parked is None else parked.since
        view_versions = dict(zip(index_E, pull.mark_K, strict=True)) if pull.mark_K else NO_VIEW_VERSIONS
        member.pulls[pull.id] = ParkedPull(pull, dict(zip(index_E, pull.seq_E, strict=True)), view_versions, since)
        self.parked.add(worker)
        self._dirty_workers.add(worker)

    def report_status(self, query: PullStatusRequest) -> None:
        """Tell a worker how much of a pull is still parked, and what blocks it. Nothing is sent a second time."""
        context, worker = self.context, query.worker
        if not context.ledger.live_W[worker]:
            return
        pulls = context.members[worker].pulls
        if (parked := pulls.get(query.id)) is not None:
            parked.pull = replace(parked.pull, late=query.late or parked.pull.late)
            self.answer_worker(worker, None)
        if (parked := pulls.get(query.id)) is not None:
            index_E = list(parked.pending)
            rest = replace(parked.pull, slice_E=[context.ledger.ids_S[index] for index in index_E])
            context.send(worker, self.gate.find_blocker(rest, index_E, context.now))
        status = PullStatus(query.id, query.attempt, 0 if parked is None else len(parked.pending))
        context.actions.append(SendAfterReplies(worker_peer(worker), status))

    def mark_dirty(self, worker: int, slices: Iterable[int] | None = None) -> None:
        """Schedule a recheck of one worker's parked pulls on these slices (None means all)."""
        if worker in self.parked:
            self._dirty_workers.add(worker)
            for parked in self.context.members[worker].pulls.values():
                parked.dirty = None if slices is None or parked.dirty is None else parked.dirty.union(slices)

    def mark_all_dirty(self, slices: Iterable[int] | None = None) -> None:
        """Schedule a recheck of every worker's parked pulls on these slices (None means all)."""
        if self.parked:
            self._dirty_slices = (
                None if slices is None or self._dirty_slices is None else self._dirty_slices.union(slices)
            )

    def answer_ready(self) -> None:
        """Recheck the pulls marked dirty and answer those that have become readable."""
        dirty, workers = self._dirty_slices, self._dirty_workers
        if dirty is None or dirty:
            self._dirty_slices, workers = NO_SLICES, self.parked
        for worker in sorted(workers):
            self.answer_worker(worker, dirty)
        self._dirty_workers.clear()

    def answer_worker(self, worker: int, dirty_for_all: frozenset[int] | None) -> None:
        """Answer a worker's parked pulls where readable. A partial reply is sent only if it fills a message chunk."""
        context, member = self.context, self.context.members[worker]
        pulls = member.pulls
        for parked in list(pulls.values()):
            pull, pending = parked.pull, parked.pending
            dirty = None if dirty_for_all is None or parked.dirty is None else parked.dirty | dirty_for_all
            if pull.clock > member.clock or (dirty is not None and not dirty):
                parked.dirty = dirty
                continue
            if dirty is None or len(dirty) >= len(pending):
                index_E, seq_E = list(pending), list(pending.values())
            else:
                index_E = sorted(dirty & pending.keys())
                seq_E = [pending[index] for index in index_E]
            readable_E = self.gate.readable_E(pull, index_E, seq_E)
            if False in readable_E:
                index_E = list(compress(index_E, readable_E))
            if len(index_E) == len(pending):
                del pulls[pull.id]
                if context.now > parked.since:
                    context.actions.append(ReportPullWait(worker, context.current_worker, context.now - parked.since))
            elif sum([self.slices.nbytes_S[index] for index in index_E]) < CHUNK_BYTES:
                parked.dirty = frozenset(index_E)  # too small to send now; recheck them with the next slices
                continue
            else:
                parked.dirty = NO_SLICES
                for index in index_E:
                    del pending[index]
            if not parked.view_versions:
                view_version_E = [0] * len(index_E)
            elif index_E := self._answer_versions(parked, index_E):
                view_version_E = [parked.view_versions[index] for index in index_E]
            else:
                continue
            if (version_E := self.gate.version_E(index_E, pull.clock)) is not None:
                self._answer(worker_peer(worker), pull.id, pull.clock, index_E, version_E, view_version_E)
            if context.optimizer.needs_base:
                context.record(SlicesSent(worker, index_E))
        if not pulls:
            self.parked.discard(worker)

    def _answer_versions(self, parked: ParkedPull, index_E: list[int]) -> list[int]:
        """Answer for those readable slices whose values the worker does not want. Return the other slices."""
        ledger, pull, marks = self.context.ledger, parked.pull, parked.view_versions
        if not (unread := [index for index in index_E if marks[index] == VERSION_ONLY]):
            return index_E
        ids, version_E = [ledger.ids_S[index] for index in unread], [ledger.version_S[index] for index in unread]
        self.context.send(pull.worker, PullVersions(pull.id, ids, version_E))
        return [index for index in index_E if marks[index] != VERSION_ONLY]

    def _answer(
        self, to: PeerId, id: int, clock: int, index_E: list[int], version_E: list[int], view_version_E: list[int]
    ) -> None:
        ledger = self.context.ledger
        min_clock_E = ledger.min_clock_E(index_E)
        lr = self.context.lr(min(min_clock_E)) if index_E else 0.0
        columns = (index_E, view_version_E, version_E, min_clock_E)
        self.context.actions.append(AnswerPull(to, id, clock, *columns, lr, self.context.lr_multiplier()))

    def read(self, to: PeerId, read: Read) -> None:
        """Answer a read-only client with the current values.

        The request is ignored while any slice is uninitialized.
        """
        index_E, ledger = self.slices.local_indices(read.slice_E), self.context.ledger
        if all(ledger.ready_S[index] for index in index_E):
            changed_E = [ledger.changed_S[index] for index in index_E]
            self._answer(to, read.id, -1, index_E, changed_E, read.mark_K or [0] * len(index_E))
