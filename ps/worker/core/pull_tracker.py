"""A worker's pulls in flight: which slices each shard still owes, and what its replies change.

Shape suffixes: S is all registered slices, indexed by id; E is the slices of one message.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping

from ps.consistency import Consistency
from ps.messages import Pull, PullReply
from ps.messages.data_plane import EXACT_VALUES, PullStatus, PullStatusRequest
from ps.messages.version_pulls import VERSION_ONLY, PullVersions
from ps.types import Clock, WorkerId, server_peer
from ps.worker.core.actions import Action, Deliver, PullEntry, SendToShard
from ps.worker.core.clocks_and_versions import WorkerProgress
from ps.worker.core.retransmit import RetransmitTimers


class PullTracker(WorkerProgress):
    """The part of a `Session` that starts pulls and matches replies to them."""

    def __init__(
        self, rank: int, incarnation: int, model: Consistency, shards: int, updates_cache: bool, resend_s: float
    ) -> None:
        super().__init__(model, shards, updates_cache)
        self.rank, self.incarnation = WorkerId(rank), incarnation
        self.lr, self.rate = 0.0, 1.0
        self.pull_clock_max: int | None = None  # pulls claim at most this clock, so that no gate blocks them
        self.late_clock = -1  # last clock whose tick missed a round on some shard
        self.progress_at = 0.0  # when a payload last advanced in either direction
        self.pulls: dict[int, PullEntry] = {}
        self.resends = RetransmitTimers(resend_s)
        self._peers = [server_peer(shard) for shard in range(shards)]
        self._next_id = (incarnation << 32) + 1  # ids differ between incarnations, so stale replies never match
        self._first_id_after_barrier = 0  # pulls with a lower id were issued before the last barrier
        self._exact_pulls: dict[int, frozenset[int]] = {}  # pull id -> slices that bypass compression
        self._needs_versions = self.by_version  # no pull has asked for this clock's version-keyed rounds yet

    def pull(self, slice_ids: list[int], now: float) -> tuple[PullEntry, list[Action]]:
        """Start a pull of the given slices, and return its entry and the messages to send.

        With version-keyed rounds, a tick counts only toward the rounds whose versions the worker knows. A clock's
        first pull therefore also fetches the versions of all other slices.
        """
        clock = self.reported_clock if self.pull_clock_max is None else min(self.reported_clock, self.pull_clock_max)
        entry = PullEntry(self._take_id(), Clock(clock), {}, slice_ids)
        if self.exact_slices:
            self._exact_pulls[entry.id] = self.exact_slices
            self.pulled_exact |= self.exact_slices.intersection(slice_ids)
        if self.by_version:
            slice_ids = slice_ids + self._request_versions(entry, slice_ids)
        self.pulls[entry.id] = entry
        seq_S, ids_by_shard = self.seq_S, self._by_shard(slice_ids)
        sends: list[Action] = []
        for shard in sorted(ids_by_shard):
            ids = ids_by_shard[shard]
            entry.missing[shard] = (ids, [seq_S[i] for i in ids])
            self.resends.record_send(("pull", shard, entry.id), now)
            sends.append(self._pull_message(shard, entry))
        return entry, sends

    def repeat_pull(self, entry: PullEntry, now: float) -> list[Action]:
        """Request the rest of a pull from before a rejoin, at the new clock."""
        self.pulls[entry.id], entry.clock, entry.status, entry.lost = entry, self.reported_clock, None, frozenset()
        sends: list[Action] = []
        for shard, (ids, _) in entry.missing.items():
            entry.missing[shard] = (ids, [self.seq_S[i] for i in ids])
            self.resends.record_send(("pull", shard, entry.id), now)
            sends.append(self._pull_message(shard, entry))
        return sends

    def reopen_pull(self, pull: PullEntry, slice_ids: list[int], now: float) -> None:
        """Reopen a pull whose reply could not be decoded, and request those slices uncompressed."""
        self._set_view_versions(dict.fromkeys(slice_ids, 0))
        self.pulls[pull.id] = pull
        for shard, shard_slices in sorted(self._by_shard(slice_ids).items()):
            ids, seq_E = pull.missing.get(shard, ([], []))
            pull.missing[shard] = (ids + shard_slices, seq_E + [self.seq_S[i] for i in shard_slices])
            self.resends.expire(("pull", shard, pull.id), now)

    def request_full_values(self, shard: int, answer: PullReply, now: float) -> None:
        """Discard an unusable pull reply, and request its outstanding slices uncompressed."""
        entry = self.pulls.get(answer.id)
        if entry is not None and shard in entry.missing:
            missing = set(entry.missing[shard][0])
            self._set_view_versions(dict.fromkeys(missing.intersection(answer.slice_E), 0))
            self.resends.expire(("pull", shard, answer.id), now)

    def retry_pulls(self, now: float) -> None:
        """Schedule an immediate query about each pending pull, which makes shards report what blocks them."""
        for entry in self.pulls.values():
            for shard in entry.missing:
                self.resends.expire(("pull", shard, entry.id), now)

    def cancel_pull(self, pull: PullEntry) -> None:
        """Cancel a pull and its retransmissions."""
        self.pulls.pop(pull.id, None)
        self._exact_pulls.pop(pull.id, None)
        for shard in pull.missing:
            self.resends.cancel(("pull", shard, pull.id))
            self._needs_versions = self.by_version

    def invalidate_cache(self, unsent: Iterable[int], exact: Iterable[int]) -> None:
        """Invalidate the cache after a barrier, so that the next pull fetches from the servers.

        The slices in `unsent` stay valid, because they contain local steps that the servers have not received. Pulls
        of the slices in `exact` bypass compression until the next tick.
        """
        if self.keeps_own_replica:
            return
        self._first_id_after_barrier, self._needs_versions = self._next_id, self.by_version
        self.exact_slices = frozenset(exact)
        may_be_stale = self.cadence.carries == "gradient" or not self.is_synchronous
        self.invalidated_S = [may_be_stale or i in self.exact_slices for i in range(len(self.invalidated_S))]
        for slice_id in unsent:
            self.invalidated_S[slice_id] = False
        self.has_invalidated = any(self.invalidated_S)

    def _pull_message(self, shard: int, entry: PullEntry) -> SendToShard:
        ids, seq_E = entry.missing[shard]
        mark_K = [self.view_version_S[i] for i in ids] if self.has_views else []
        if exact := self._exact_pulls.get(entry.id):
            mark_K = [EXACT_VALUES if i in exact else self.view_version_S[i] for i in ids]
        if entry.version_only:
            marks = zip(ids, mark_K or [0] * len(ids), strict=True)
            mark_K = [VERSION_ONLY if i in entry.version_only else mark for i, mark in marks]
        oldest = min(self.pulls)
        body = Pull(
            self.rank, self.incarnation, entry.id, oldest, entry.clock, self._is_late(entry), ids, seq_E, mark_K
        )
        return SendToShard(self._peers[shard], body)

    def _is_late(self, entry: PullEntry) -> bool:
        return 0 < entry.clock == self.late_clock + 1

    def _retry_pull(self, shard: int, entry: PullEntry) -> SendToShard:
        """Resend a pull whose request or reply is known to be lost. Otherwise ask for its status."""
        attempt = entry.attempts.get(shard, 0)
        if shard not in entry.lost:
            query = PullStatusRequest(self.rank, self.incarnation, entry.id, attempt, self._is_late(entry))
            return SendToShard(self._peers[shard], query, is_query=True)
        entry.lost -= {shard}
        entry.attempts[shard] = attempt + 1
        return self._pull_message(shard, entry)

    def _on_pull_status(self, shard: int, status: PullStatus, now: float) -> None:
        entry = self.pulls.get(status.id)
        if entry is None or shard not in entry.missing or status.attempt != entry.attempts.get(shard, 0):
            return
        if len(entry.missing[shard][0]) > status.parked:
            entry.lost |= {shard}
            self.resends.restart(("pull", shard, entry.id), now)

    def _request_versions(self, entry: PullEntry, slice_ids: list[int]) -> list[int]:
        """Return the slices of which a new pull fetches only the versions."""
        for earlier in self.pulls.values():
            earlier.superseded = earlier.superseded.union(slice_ids)
        if self._needs_versions and len(slice_ids) < len(self.shard_S):
            entry.version_only = frozenset(range(len(self.shard_S))).difference(slice_ids)
        self._needs_versions = False
        return sorted(entry.version_only)

    def _accept_reply(self, shard: int, pull: int, ids: list[int], now: float) -> PullEntry | None:
        """Record that a shard has answered a pull for these slices. Return the pull, or None to ignore the reply."""
        entry = self.pulls.get(pull)
        if entry is None or shard not in entry.missing:
            return None
        requested, seq_E = entry.missing[shard]
        if requested == ids:
            del entry.missing[shard]
            self.resends.cancel(("pull", shard, entry.id))
        else:
            received = set(ids)
            remaining = [(i, seq) for i, seq in zip(requested, seq_E, strict=True) if i not in received]
            if len(requested) - len(remaining) != len(ids):
                return None  # a duplicate, or chunked differently; the retry requests what is missing
            entry.missing[shard] = ([i for i, _ in remaining], [seq for _, seq in remaining])
            self.resends.postpone(("pull", shard, entry.id), now)
        if ids:
            self.progress_at = now
        if not entry.missing:
            del self.pulls[entry.id]
        return entry

    def _on_versions(self, shard: int, message: PullVersions, now: float) -> None:
        if (entry := self._accept_reply(shard, message.id, message.slice_E, now)) is not None:
            for slice_id, version in zip(message.slice_E, message.version_E, strict=True):
                if slice_id not in entry.superseded:
                    self.base_S[slice_id] = version

    def _on_pull_reply(self, shard: int, message: PullReply, now: float) -> list[Action]:
        ids = message.slice_E
        if message.mark_K and not (message.id in self.pulls and self.matches_views(message)):
            return []  # the view has changed since the request; the retry carries the new view version
        if (entry := self._accept_reply(shard, message.id, ids, now)) is None:
            return []
        base_S, min_clock_S, cached_S, wrote_S = self.base_S, self.min_clock_S, self.cached_S, self.wrote_S
        for slice_id, version, min_clock in zip(ids, message.version_E, message.min_clock_E, strict=True):
            base_S[slice_id] = version
            min_clock_S[slice_id] = min_clock
            cached_S[slice_id] = True
            wrote_S[slice_id] = False
        # a pull issued before the barrier may return older values
        if self.has_invalidated and entry.id >= self._first_id_after_barrier:
            for slice_id in ids:
                self.invalidated_S[slice_id] = False
            self.has_invalidated = any(self.invalidated_S)
        if message.mark_K:
            marks, exact = zip(ids, message.mark_K, strict=True), self._exact_pulls.get(entry.id, ())
            self._set_view_versions({i: mark for i, mark in marks if mark or i not in exact})
        if self.steps_locally:
            for slice_id in ids:
                self.round_S[slice_id] = self._round(slice_id)
        self.lr, self.rate = message.lr, message.rate
        return [Deliver(entry.id)]

    def _set_view_versions(self, versions: Mapping[int, int]) -> None:
        for slice_id, mark in versions.items():
            self.view_version_S[slice_id] = mark
        self.has_views = any(self.view_version_S)

    def _by_shard(self, slice_ids: list[int]) -> dict[int, list[int]]:
        """Group slice ids by their shard."""
        if self.shards == 1:
            return {0: slice_ids} if slice_ids else {}
        ids_by_shard: dict[int, list[int]] = {}
        for slice_id in slice_ids:
            ids_by_shard.setdefault(self.shard_S[slice_id], []).append(slice_id)
        return ids_by_shard

    def _take_id(self) -> int:
        self._next_id += 1
        return self._next_id - 1
