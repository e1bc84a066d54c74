"""A worker's clock and per-slice state: push sequence numbers, cached versions and the synchronization schedule.

Shape suffixes: S is all registered slices, indexed by id; E is a subset of them.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable

import numpy as np

from ps.compression.slice_codecs import Codecs
from ps.config import RunConfig
from ps.consistency import Consistency, Gather
from ps.keyspace import Parameter
from ps.messages import RAW, UNCHANGED, JoinReply, PullReply
from ps.optim.sgd import Sgd
from ps.static_data_sharding import cursors_at
from ps.types import Clock
from ps.wire import SLICE_BYTES_MIN


def can_reproduce_updates(config: RunConfig, parameters: Iterable[Parameter] = ()) -> bool:
    """Return whether the worker can reproduce the servers' update of these parameters exactly.

    If so, it can apply its own pushes to its cache and serve pulls from there.
    """
    rule = config.rule()
    is_plain_sgd = type(rule) is Sgd and rule.weight_decay == 0 and config.clip_value is None
    is_lossless = config.codecs() == Codecs() and all(p.options.push_compression in (None, "none") for p in parameters)
    return config.model().cadence.lazy and is_plain_sgd and is_lossless


class WorkerProgress:
    """Per-slice worker state that decides, under the consistency model, when to push and which slices to fetch."""

    def __init__(self, model: Consistency, shards: int, updates_cache: bool) -> None:
        self.model, self.shards = model, shards
        self.updates_cache = updates_cache  # the worker applies its own pushes to its cache exactly as the server would
        self.cadence, decision = model.cadence, model.commit(1)
        self.is_synchronous = isinstance(decision, Gather)  # synchronous aggregation: pushes are committed in rounds
        # rounds are keyed by version, not by clock
        self.by_version = isinstance(decision, Gather) and decision.by == "version"
        self.is_lockstep = self.is_synchronous and not self.by_version  # all workers read the same version in a clock
        self.steps_locally = self.cadence.steps_locally
        # the local parameters differ from the servers' by design, even when a round has just ended
        self.keeps_own_replica = self.cadence.elastic is not None or bool(self.cadence.overlap or self.cadence.mix)
        self.clock = Clock(0)
        self.reported_clock = Clock(0)  # last clock reported to the shards; ticks between exchanges are not sent
        self.shard_S: list[int] = []
        self.ids_by_shard: list[list[int]] = [[] for _ in range(shards)]  # slice ids per shard
        self.bytes_by_shard = [0] * shards  # total wire size of each shard's slices
        self.nbytes_S: list[int] = []
        self.seq_S: list[int] = []  # last push sequence number assigned
        self.base_S: list[int] = []  # last pulled version
        self.min_clock_S: list[int] = []
        self.view_version_S: list[int] = []  # view version for compressed pulls, or 0 if there is no view
        self.has_views = False  # at least one view version is nonzero
        self.exact_slices = frozenset[int]()  # slices whose pulls bypass compression in this clock
        self.pulled_exact = frozenset[int]()  # slices that have been pulled that way in this clock
        self.steps = self.cadence.stretch  # local steps between exchanges; a slow worker may take fewer
        self.shift_S: list[int] = []  # offset of each slice's rounds, in clocks
        self.round_S: list[int] = []  # with local steps, the pull round in which the slice was last fetched
        self.cached_S: list[bool] = []  # pulled at least once
        self.wrote_S: list[bool] = []  # pushed since the last pull
        self.invalidated_S: list[bool] = []  # invalidated: the next pull fetches it regardless of the staleness bound
        self.has_invalidated = False  # at least one slice is invalidated
        self.finished_S: list[int] = []  # clocks finished by an earlier incarnation
        self.is_restarted = False  # an earlier incarnation finished at least one clock
        # (slice, clock) -> applied pushes of an earlier incarnation
        self.already_applied: Counter[tuple[int, int]] = Counter()
        self.join_replies: dict[int, JoinReply] = {}  # each shard's reply to Join
        self.discards_until = 0  # after a rejoin, updates before this clock belong to batches that others have taken
        self.outdated: set[int] = set()  # after a rejoin, the slices whose local steps must wait for a new pull
        self._received_S: list[int] = []  # last sequence number that the shards had at the latest rejoin
        self.cursors: dict[int, int] = {}  # data cursors by key, which the next exchange reports to the shards

    # ---- slices -----------------------------------------------------------------------------------------------------

    def add_slices(self, shard_S: list[int], nbytes_S: list[int]) -> None:
        """Append newly registered slices, given the shard and size in bytes of each."""
        first, count = len(self.shard_S), len(shard_S)
        self.shard_S += shard_S
        self.nbytes_S += nbytes_S
        # copy, because sent messages reference the old lists
        self.ids_by_shard = [ids.copy() for ids in self.ids_by_shard]
        for slice_id in range(first, first + count):
            shard = self.shard_S[slice_id]
            self.ids_by_shard[shard].append(slice_id)
            self.bytes_by_shard[shard] += max(self.nbytes_S[slice_id], SLICE_BYTES_MIN)
        self.seq_S += [0] * count
        self.base_S += [0] * count
        self.min_clock_S += [0] * count
        self.view_version_S += [0] * count
        self.finished_S += [0] * count
        self.round_S += [-1] * count
        self.shift_S += self.cadence.shift_E(np.arange(first, first + count)).tolist()
        self.cached_S += [False] * count
        self.wrote_S += [False] * count
        self.invalidated_S += [False] * count
        for welcome in self.join_replies.values():  # resume from an earlier incarnation, if there was one
            for slice_id, seq, clock in zip(welcome.slice_E, welcome.seq_E, welcome.clock_E, strict=True):
                if first <= slice_id < first + count:
                    self.seq_S[slice_id] = seq
                    if not (welcome.joined or self.by_version):
                        self.finished_S[slice_id] = clock
        self.is_restarted = any(self.finished_S)

    def has_cached(self, slice_ids: list[int]) -> bool:
        """Return whether every given slice has been pulled at least once."""
        return False not in [self.cached_S[i] for i in slice_ids]

    # ---- synchronization schedule -----------------------------------------------------------------------------------

    @property
    def is_push_due(self) -> bool:
        """Whether this clock sends the round's pushes to the servers instead of accumulating them further."""
        return self.clock % self.cadence.stretch + 1 >= self.steps

    @property
    def is_tick_reported(self) -> bool:
        """Whether the tick that ends this clock is sent to the servers."""
        return self.is_push_due or (self.clock + 1) % self.cadence.pull_every == 0

    def slices_ending_round(self, slice_ids: list[int]) -> list[int]:
        """Return the given slices whose round ends with the current clock."""
        return [i for i in slice_ids if (self.clock + 1 + self.shift_S[i]) % self.cadence.push_every == 0]

    @property
    def is_pull_due(self) -> bool:
        """Whether a pull after this clock fetches from the servers, however fresh the cache is."""
        cadence = self.cadence
        ends = (cadence.carries == "delta" and self.is_push_due) or bool(self.outdated)
        return ends or (self.clock + 1 - cadence.overlap) % (cadence.pull_every // cadence.fragments) == 0

    @property
    def slices_with_ended_round(self) -> list[int]:
        """The cached slices whose round ended with the previous clock."""
        push_every = self.cadence.push_every
        return [
            i for i, shift in enumerate(self.shift_S) if self.cached_S[i] and (self.clock + shift) % push_every == 0
        ]

    def slices_to_fetch(self, slice_ids: list[int]) -> list[int]:
        """Return the given slices that a pull must fetch from the servers. The rest are served from the cache."""
        cadence = self.cadence
        if cadence.elastic is not None or cadence.overlap:
            return [i for i in slice_ids if not self.cached_S[i]]
        if self.steps_locally:  # once per round: a second fetch would undo the local steps
            return [i for i in slice_ids if self.round_S[i] != self._round(i) or self.invalidated_S[i]]
        if not cadence.lazy:
            return slice_ids
        clock_E = np.full(len(slice_ids), self.clock)
        min_clock_E = np.array([self.min_clock_S[i] for i in slice_ids], np.int64)
        version_E = np.array([self.base_S[i] for i in slice_ids], np.int64)
        open_E = self.model.gate(clock_E, min_clock_E, version_E, False).tolist()
        return [i for i, is_open in zip(slice_ids, open_E, strict=True) if not (is_open and self._cache_is_valid(i))]

    def begin_local_step(self) -> None:
        """Withdraw a barrier's request for fresh values, because fetching them now would undo local steps."""
        self.exact_slices = frozenset()
        if self.has_invalidated:
            self.invalidated_S, self.has_invalidated = [False] * len(self.invalidated_S), False

    def _cache_is_valid(self, slice_id: int) -> bool:
        """Return whether the slice is cached, has not been invalidated, and includes this worker's own pushes."""
        has_own_pushes = self.updates_cache or not self.wrote_S[slice_id]
        return has_own_pushes and self.cached_S[slice_id] and not self.invalidated_S[slice_id]

    def _round(self, slice_id: int) -> int:
        """Return the index of the slice's current pull round."""
        return (self.clock + self.shift_S[slice_id]) // self.cadence.pull_every

    def skip_to_exchange(self) -> None:
        """Advance to the last clock before the next exchange with the servers, skipping the remaining local steps."""
        stretch = self.cadence.stretch
        self.clock = Clock(self.clock - self.clock % stretch + stretch - 1)

    def matches_views(self, message: PullReply) -> bool:
        """Return whether each compressed difference in a pull reply is relative to the values this worker holds."""
        return not message.codec_K or all(
            codec == RAW or self.view_version_S[slice_id] + (codec != UNCHANGED) == mark
            for slice_id, codec, mark in zip(message.slice_E, message.codec_K, message.mark_K, strict=True)
        )

    # ---- resuming after a restart -----------------------------------------------------------------------------------

    @property
    def is_repeating_clock(self) -> bool:
        """Whether this worker partly completed this clock before it restarted, so some pushes will be skipped."""
        has_applied_pushes = any(
            count > 0 and clock >= self.clock for (_, clock), count in self.already_applied.items()
        )
        return has_applied_pushes or any(clock > self.clock for clock in self.finished_S)

    def _is_repeated(self, slice_id: int) -> bool:
        """Return whether this worker made this push to the slice before it restarted, and count it as matched."""
        repeated = self.already_applied[slice_id, self.clock] > 0
        if repeated:
            self.already_applied[slice_id, self.clock] -= 1
        return repeated

    def adopt_join_replies(self) -> None:
        """After a rejoin, continue the shards' sequence numbers, and forget what was pulled before."""
        count = len(self.shard_S)
        self._received_S = [0] * count
        for reply in self.join_replies.values():
            for slice_id, seq in zip(reply.slice_E, reply.seq_E, strict=True):
                if slice_id < count:
                    self._received_S[slice_id] = seq
        self.seq_S, self.finished_S, self.is_restarted = self._received_S.copy(), [0] * count, False
        self.view_version_S, self.has_views = [0] * count, False
        if self.cadence.elastic is None:
            self.cached_S, self.round_S = [False] * count, [-1] * count
        self.already_applied.clear()

    def was_received(self, slice_id: int, seq: int) -> bool:
        """Return whether a push from before a rejoin has reached its shard."""
        return seq <= self._received_S[slice_id]

    def cursors_at_join(self) -> dict[int, int]:
        """Return the data cursors that earlier incarnations had reached at this clock, by key."""
        flat = [number for reply in self.join_replies.values() for number in reply.cursor_history]
        return cursors_at(zip(flat[::3], flat[1::3], flat[2::3], strict=False), self.clock)

    def last_exchange(self) -> Clock:
        """Return the clock after the last exchange that every slice completed. All shards must have answered Join."""
        cadence, clock = self.cadence, max(reply.clock for reply in self.join_replies.values())
        every = cadence.push_every
        for reply in self.join_replies.values():
            shifts = cadence.shift_E(np.array(reply.slice_E, np.int64)).tolist()
            rows = zip(reply.clock_E, shifts, strict=True)
            # where each slice's open round ends
            ends = [((done + shift) // every + 1) * every - shift for done, shift in rows]
            clock = Clock(min([clock + cadence.stretch, *ends]) - cadence.stretch)
        return Clock(clock - clock % cadence.stretch)
