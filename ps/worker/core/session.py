"""The worker's protocol state machine, which decides what to send, wait for and retransmit.

It takes training-loop calls and server messages and returns actions. It does no I/O and holds no parameter values.

Silence does not prove loss, because a slow link can hold a payload for any length of time. An expired timer therefore
sends a small query behind the payload. The payload is resent only if the answer shows a loss, or on a new connection.

Shape suffixes: S is all registered slices, indexed by id; E is the slices of one message.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import Any

from ps.consistency import Consistency
from ps.messages import (
    Committed,
    CommittedByAll,
    Gap,
    Init,
    InitDone,
    Join,
    JoinReply,
    Leave,
    LeaveDone,
    Probe,
    PullReply,
    Push,
    PushResults,
    PushStatus,
    PushStatusRequest,
    Rejected,
    Tick,
    TickAck,
    Waiting,
)
from ps.messages.data_plane import PullStatus, Reconnected, TransferProgress
from ps.messages.version_pulls import PullVersions
from ps.transport.priorities import send_priority
from ps.types import Clock
from ps.wire import CHUNK_BYTES, SLICE_BYTES_MIN
from ps.worker.core.actions import Action, FrameSize, PullEntry, PushEntry, PushSettled, SendToShard
from ps.worker.core.pull_tracker import PullTracker
from ps.worker.core.retransmit import INIT, Key

GATHERED = int(PushStatus.GATHERED)
STATUS_BY_CODE = {int(code): code for code in PushStatus}  # ten times faster than calling the enum
ALL_DENSE: Mapping[int, FrameSize] = {}
NO_VERSION = 1 << 62  # base version for a tick that must not count toward any open round
NO_INCARNATION = -1  # matches no reply
PUSHES_IN_FLIGHT_MAX = 32  # per slice, counted from the oldest unsettled push; shards retain more results than this


class Session(PullTracker):
    """The worker's side of the protocol with all shards.

    Lists passed in or returned are shared with messages and entries, so callers must not modify them.
    """

    def __init__(
        self,
        rank: int,
        incarnation: int,
        model: Consistency,
        shards: int,
        updates_cache: bool = False,
        resend_s: float = 1.0,
        inflight_clocks: int = 2,
    ) -> None:
        super().__init__(rank, incarnation, model, shards, updates_cache, resend_s)
        self.inflight_clocks = inflight_clocks
        self.first_clock = 0  # where the job resumed, if its new rounds began there, possibly between two exchanges
        self.pushes: dict[int, PushEntry] = {}
        self.fenced: str | None = None
        self.last_seen: dict[int, float] = {}  # shard -> time of its last message
        self._push_by_seq: dict[tuple[int, int], PushEntry] = {}  # (slice, sequence number) -> push
        self._ticks: dict[tuple[int, int], Tick] = {}  # unacknowledged ticks by (shard, clock)
        self._last_tick: dict[int, Tick] = {}  # by shard; retained after acknowledgment, for failover
        self._inits: dict[int, set[int]] = {}  # shard -> slices whose initial values are unacknowledged
        self.init_slices: list[int] = []  # the slices of the latest `init` call
        self._lost_inits: set[int] = set()  # shards to which the initial values must be sent (again)
        self._init_probes = [incarnation << 32] * shards  # id of the probes behind each shard's latest initial values
        self._committed: dict[int, int] = {}  # shard -> its `Committed` clock, if it cannot reach the controller
        self._left_shards: set[int] = set()
        self._is_leaving = False
        # a series is a run of pushes to disjoint slices, which may be reordered
        self._series, self._in_series = 1, set[int]()

    # ---- joining and slices -----------------------------------------------------------------------------------------

    def join(self, now: float) -> list[Action]:
        """Send Join to every shard to learn where this worker starts or resumes."""
        return [send for shard in range(self.shards) for send in self._transmit(("join", shard), now)]

    def suspend(self) -> tuple[list[PushEntry], list[PullEntry]]:
        """Stop retransmitting and ignore the shards until the next `join`. Return the unfinished pushes and pulls."""
        unfinished = list(self.pushes.values()), list(self.pulls.values())
        for state in (self.pushes, self.pulls, self._push_by_seq, self._ticks, self._last_tick, self.join_replies):
            state.clear()
        self.cursors.clear()
        self.resends.cancel_all()
        self.incarnation, self.fenced, self.first_clock, self._needs_versions = NO_INCARNATION, None, 0, self.by_version
        return unfinished

    @property
    def is_joined(self) -> bool:
        return len(self.join_replies) == self.shards

    def init(self, slice_ids: Iterable[int], now: float) -> list[Action]:
        """Send the initial values of the given slices."""
        self.init_slices = list(slice_ids)
        for slice_id in self.init_slices:
            self._inits.setdefault(self.shard_S[slice_id], set()).add(slice_id)
        self._lost_inits.update(self._inits)
        return [send for shard in sorted(self._inits) for send in self._transmit(("init", shard, INIT), now)]

    @property
    def is_initialized(self) -> bool:
        return not self._inits

    @property
    def unacknowledged_inits(self) -> list[int]:
        """The slices whose initial values the shards have not confirmed."""
        return [slice_id for ids in self._inits.values() for slice_id in ids]

    # ---- the training loop ------------------------------------------------------------------------------------------

    def priority(self, send: SendToShard) -> int:
        """Return the transport priority of a push chunk; see `Message`."""
        return send_priority(self.pushes[send.push].series, send.body.slice_E[0])

    def must_wait(self, slice_ids: list[int]) -> bool:
        """Return whether a push to these slices must wait because too many clocks or pushes are in flight."""
        if not self.pushes:
            return False
        oldest = next(iter(self.pushes.values()))  # pushes are stored in clock order
        late = self.late_clock == self.clock - 1  # other workers may be waiting for this push
        if oldest.clock <= self.clock - self.inflight_clocks and not late:
            return True
        return self._is_full(slice_ids, 0)

    def is_full_until_tick(self, slice_ids: list[int]) -> bool:
        """Return whether the in-flight window is full of pushes that cannot be committed before this worker ticks."""
        return self.is_synchronous and self._is_full(slice_ids, self.clock)

    def _is_full(self, slice_ids: list[int], since: int) -> bool:
        """Return whether a slice has reached its in-flight limit, counting unsettled pushes from clock `since` onward.

        Beyond the limit, the shard could discard the oldest result before this worker has received it.
        """
        if not self.pushes or self._next_id - next(iter(self.pushes)) < PUSHES_IN_FLIGHT_MAX:
            return False
        oldest: dict[int, int] = {}
        for entry in self.pushes.values():
            for slice_id, (seq, _) in entry.open.items() if entry.clock >= since else ():
                oldest.setdefault(slice_id, seq)
        return any(self.seq_S[i] - oldest[i] + 1 >= PUSHES_IN_FLIGHT_MAX for i in slice_ids if i in oldest)

    def push(
        self, slice_ids: list[int], weight: float, now: float, frame_sizes: Mapping[int, FrameSize] = ALL_DENSE
    ) -> tuple[PushEntry, list[Action]]:
        """Assign sequence numbers to a push, and return its entry and the messages to send.

        Slices that an earlier incarnation already pushed in this clock are skipped. `frame_sizes` gives the wire size
        of each frame that is not dense.
        """
        ids, left_out = slice_ids, list[int]()
        if self.clock < self.discards_until:
            ids = []
        elif weight and (self.is_restarted or self.already_applied):  # overrides have weight 0 and are safe to repeat
            ids = [i for i in slice_ids if self.finished_S[i] <= self.clock and not self._is_repeated(i)]
            included = set(ids)
            left_out = [i for i in slice_ids if i not in included]
        ids_by_shard = self._by_shard(ids)
        if not self._in_series.isdisjoint(ids):
            self._begin_series()
        self._in_series.update(ids)
        entry = PushEntry(
            self._take_id(), self.clock, self._series, weight, {}, ids_by_shard, set(), frame_sizes, left_out
        )
        seq_S, base_S, wrote_S, open_slices, push_by_seq = (
            self.seq_S,
            self.base_S,
            self.wrote_S,
            entry.open,
            self._push_by_seq,
        )
        for slice_id in ids:
            seq_S[slice_id] = seq = seq_S[slice_id] + 1
            wrote_S[slice_id] = True
            open_slices[slice_id] = (seq, base_S[slice_id])
            push_by_seq[slice_id, seq] = entry
        if ids:
            self.pushes[entry.id] = entry
        sends: list[Action] = []
        for shard in sorted(ids_by_shard):
            self.resends.record_send(("push", shard, entry.id), now)
            sends += self._push_messages(shard, entry, ids_by_shard[shard])
        return entry, sends

    def tick(self, now: float) -> list[Action]:
        """Finish the current clock, and notify every shard if a push or pull can follow it."""
        cadence = self.cadence
        clock, self.clock = self.clock, Clock(self.clock + 1)
        if self.exact_slices or self.pulled_exact:
            self.exact_slices = self.pulled_exact = frozenset()
        self._begin_series()
        self._needs_versions = self.by_version
        if self.clock % cadence.stretch and self.clock % cadence.pull_every:
            return []
        self.reported_clock = self.clock
        seq_S, base_S = self.seq_S, self.base_S
        is_exchange = self.cursors and not self.clock % cadence.stretch
        cursors = [number for pair in self.cursors.items() for number in pair] if is_exchange else []
        sends: list[Action] = []
        for shard, ids in enumerate(self.ids_by_shard):
            seq_E, base_E = [seq_S[i] for i in ids], [base_S[i] for i in ids]
            tick = Tick(self.rank, self.incarnation, clock, ids, seq_E, base_E, cursors)
            self._ticks[shard, clock] = self._last_tick[shard] = tick
            self.resends.record_send(("tick", shard, clock), now)
            sends.append(SendToShard(self._peers[shard], tick))
        return sends

    @property
    def is_settled(self) -> bool:
        """Whether the servers have acknowledged every push and tick, whether or not the pushes are committed."""
        return not self._ticks and all(len(e.gathered) == len(e.open) for e in self.pushes.values())

    @property
    def closed_clock(self) -> Clock:
        """The first clock that not all shards have acknowledged. A restarted worker would not resume before it."""
        return min([Clock(clock) for _, clock in self._ticks], default=self.reported_clock)

    def has_closed(self, clock: Clock) -> bool:
        """Return whether every shard has acknowledged the end of `clock`, and with it all pushes up to then."""
        return clock < self.closed_clock

    def on_failover(self, shard: int, now: float) -> None:
        """Schedule the retransmissions that a shard's new primary needs after a failover.

        The new primary has every push with a final result, but lacks uncommitted pushes and the ticks that followed
        them.
        """
        for entry in self.pushes.values():
            entry.gathered.difference_update(entry.ids_by_shard.get(shard, ()))
        if (tick := self._last_tick.get(shard)) is not None and shard not in self._left_shards:
            self._ticks[shard, tick.clock] = tick
            self.resends.record_send(("tick", shard, tick.clock), now)
        if not self.is_synchronous:
            self._set_view_versions(dict.fromkeys(self.ids_by_shard[shard], 0))  # per-worker views are not replicated
        self._resend_unacknowledged(shard, now)

    def leave(self, now: float) -> list[Action]:
        """Tell every shard to stop waiting for this worker's clock."""
        self._is_leaving = True
        return [send for shard in range(self.shards) for send in self._transmit(("leave", shard), now)]

    def skip_leave(self) -> bool:
        """Complete a `leave` that the shards need not confirm. Return False if none has begun."""
        if self._is_leaving:
            self._left_shards.update(range(self.shards))
        return self._is_leaving

    @property
    def has_left(self) -> bool:
        return len(self._left_shards) == self.shards

    # ---- messages and time ------------------------------------------------------------------------------------------

    def handle(self, shard: int, message: Any, now: float) -> list[Action]:
        """Process one message from a shard. Replies addressed to an earlier incarnation are ignored."""
        self.last_seen[shard] = now
        kind = type(message)
        if kind is PullReply:  # fast path for the three messages of every step
            return self._on_pull_reply(shard, message, now)
        if kind is PushResults:
            return self._on_push_results(message, now) if message.incarnation == self.incarnation else []
        if kind is TickAck:
            return self._on_tick_ack(shard, message, now) if message.incarnation == self.incarnation else []
        match message:
            case PullVersions():
                self._on_versions(shard, message, now)
            case Gap(incarnation) if incarnation == self.incarnation:
                self._on_gap(message, now)
            case PullStatus():
                self._on_pull_status(shard, message, now)
            case TransferProgress():
                self.progress_at = now
            case Reconnected():
                self._resend_unacknowledged(shard, now)
            case Committed():
                return self._relay_committed(shard, message.clock)
            case Waiting() if message.id in self.pulls:
                self.pulls[message.id].status = message
            case JoinReply(incarnation) if incarnation == self.incarnation:
                return self._on_join_reply(shard, message, now)
            case InitDone(slice_E) if shard in self._inits:
                self._on_init_done(shard, slice_E, now)
            case Probe() if shard in self._inits and message.id == self._init_probes[shard]:
                self._lost_inits.add(shard)
                self.resends.restart(("init", shard, INIT), now)
            case LeaveDone(incarnation) if incarnation == self.incarnation:
                self._left_shards.add(shard)
            case Rejected() if message.incarnation in (0, self.incarnation):
                self.fenced = message.reason
        return []

    def on_timer(self, now: float) -> list[Action]:
        """Query or retransmit the messages whose timers have expired."""
        due = self.resends.take_due(now, self._is_open)
        return [send for key in due for send in self._transmit(key, now)] if due else []

    def next_timer(self) -> float:
        """Return when `on_timer` must run next, or infinity if no message is unacknowledged."""
        return self.resends.earliest

    # ---- internals--------------------------------------------------------------------------------------------------

    def _begin_series(self) -> None:
        self._series += 1
        self._in_series.clear()

    def _is_open(self, key: Key) -> bool:
        match key:
            case ("join", shard):
                return shard not in self.join_replies
            case ("init", shard, _):
                return shard in self._inits
            case ("push", shard, push):
                entry = self.pushes.get(push)
                return entry is not None and any(slice_id in entry.open for slice_id in entry.ids_by_shard[shard])
            case ("tick", shard, clock):
                return (shard, clock) in self._ticks
            case ("pull", shard, pull):
                return pull in self.pulls and shard in self.pulls[pull].missing
            case _:
                return key[1] not in self._left_shards

    def _transmit(self, key: Key, now: float) -> list[SendToShard]:
        """Build the messages for a timer's key, and schedule the next attempt."""
        self.resends.record_send(key, now)
        to, rank, incarnation = self._peers[key[1]], self.rank, self.incarnation
        match key:
            case ("join", _):
                return [SendToShard(to, Join(rank, incarnation))]
            case ("init", shard, _):
                return self._init_messages(shard)
            case ("push", shard, push):
                return self._retry_push(shard, self.pushes[push])
            case ("tick", shard, clock):
                return [SendToShard(to, self._ticks[shard, clock])]
            case ("pull", shard, pull):
                return [self._retry_pull(shard, self.pulls[pull])]
            case _ if self._has_unacked(key[1]):  # delay Leave: a new primary would drop anything that arrives after it
                self.resends.reset_backoff(key)
                return []
            case _:
                return [SendToShard(to, Leave(rank, incarnation))]

    def _has_unacked(self, shard: int) -> bool:
        """Return whether the shard has yet to acknowledge a push or tick."""
        if any(key[0] == shard for key in self._ticks):
            return True
        pushes = ((entry, entry.ids_by_shard.get(shard, ())) for entry in self.pushes.values())
        return any(
            slice_id in entry.open and slice_id not in entry.gathered for entry, ids in pushes for slice_id in ids
        )

    def _init_messages(self, shard: int) -> list[SendToShard]:
        """Build the chunks of the unacknowledged initial values or, while they may be in transit, a probe."""
        to = self._peers[shard]
        if shard not in self._lost_inits:
            return [SendToShard(to, Probe(self._init_probes[shard]), is_query=True)]
        self._lost_inits.remove(shard)
        self._init_probes[shard] += 1
        chunks = split_into_chunks(sorted(self._inits[shard]), self.nbytes_S)
        return [SendToShard(to, Init(self.rank, self.incarnation, chunk), init=True) for chunk in chunks]

    def _retry_push(self, shard: int, entry: PushEntry) -> list[SendToShard]:
        """Resend a push's frames that are known to be lost, and ask for the results of its other open slices."""
        open_ids = [i for i in entry.ids_by_shard[shard] if i in entry.open]
        lost = entry.lost.intersection(open_ids) - entry.gathered
        entry.lost = entry.lost.difference(open_ids)
        sends = self._push_messages(shard, entry, [i for i in open_ids if i in lost]) if lost else []
        if others := [i for i in open_ids if i not in lost]:
            query = PushStatusRequest(self.rank, self.incarnation, others, [entry.open[i][0] for i in others])
            sends.append(SendToShard(self._peers[shard], query, is_query=True))
        return sends

    def _push_messages(self, shard: int, entry: PushEntry, ids: list[int]) -> list[SendToShard]:
        """Build the chunks that carry the given slices of a push."""
        to, rank, incarnation, open_slices = self._peers[shard], self.rank, self.incarnation, entry.open
        seq_E, base_E = [open_slices[i][0] for i in ids], [open_slices[i][1] for i in ids]
        fits = self.bytes_by_shard[shard] < CHUNK_BYTES and not entry.frame_sizes
        sends, first = [], 0
        for chunk in [ids] if fits else split_into_chunks(ids, self.nbytes_S, entry.frame_sizes):
            last = first + len(chunk)
            columns = (chunk, seq_E[first:last], base_E[first:last])
            sends.append(SendToShard(to, Push(rank, incarnation, entry.clock, entry.weight, *columns), entry.id))
            first = last
        return sends

    def _on_push_results(self, message: PushResults, now: float) -> list[Action]:
        actions: list[Action] = []
        current, push_by_seq = None, self._push_by_seq  # consecutive results usually belong to the same push
        final: dict[int, tuple[PushStatus, int]] = {}
        keys = zip(message.slice_E, message.seq_E, strict=True)
        for key, code, version in zip(keys, message.code_E, message.version_E, strict=True):
            entry = push_by_seq.get(key) if code == GATHERED else push_by_seq.pop(key, None)
            if entry is None:
                continue
            slice_id = key[0]
            if entry is not current:
                current, final = entry, {}
                self.resends.postpone(("push", self.shard_S[slice_id], entry.id), now)
            if code == GATHERED:
                if slice_id not in entry.gathered:  # otherwise only the answer to a query
                    self.progress_at = now
                    entry.gathered.add(slice_id)
                continue
            self.progress_at = now
            entry.gathered.discard(slice_id)
            del entry.open[slice_id]
            if not final:
                actions.append(PushSettled(entry.id, final))
            final[slice_id] = STATUS_BY_CODE[code], version
            if not entry.open:
                del self.pushes[entry.id]
                for shard in entry.ids_by_shard:
                    self.resends.cancel(("push", shard, entry.id))
        return actions

    def _on_tick_ack(self, shard: int, ticked: TickAck, now: float) -> list[Action]:
        for key in [k for k in self._ticks if k[0] == shard and k[1] <= ticked.clock]:
            del self._ticks[key]
            self.resends.cancel(("tick", *key))
        if not ticked.late or ticked.clock <= self.late_clock:
            return []
        self.late_clock = ticked.clock  # tell the other shards, or workers could deadlock
        waiting = [entry for entry in self.pulls.values() if entry.clock == ticked.clock + 1]
        keys = [("pull", shard, entry.id) for entry in waiting for shard in entry.missing]
        return [send for key in keys for send in self._transmit(key, now)]

    def _on_gap(self, gap: Gap, now: float) -> None:
        """Schedule the pushes that a shard reports missing for immediate, in-order retransmission."""
        last_seq = dict(zip(gap.slice_E, gap.seq_E, strict=True))
        for entry in self.pushes.values():
            if lost := [i for i, (seq, _) in entry.open.items() if seq > last_seq.get(i, 2**62)]:
                entry.gathered.difference_update(lost)
                entry.lost = entry.lost.union(lost)
                self.resends.restart(("push", self.shard_S[lost[0]], entry.id), now)

    def _resend_unacknowledged(self, shard: int, now: float) -> None:
        """Schedule everything that may have been lost with the previous connection to a shard."""
        for push in self.pushes.values():
            push.lost = push.lost.union(push.ids_by_shard.get(shard, ()))
        for pull in self.pulls.values():
            pull.lost |= pull.missing.keys() & {shard}
        self._lost_inits.add(shard)
        self.resends.reset_shard(shard, now)

    def _on_init_done(self, shard: int, slice_ids: list[int], now: float) -> None:
        self.progress_at = now
        self._inits[shard].difference_update(slice_ids)
        self.resends.postpone(("init", shard, INIT), now)
        if not self._inits[shard]:
            del self._inits[shard]
            self.resends.cancel(("init", shard, INIT))

    def _relay_committed(self, shard: int, clock: int) -> list[Action]:
        """Tell the shards which clock all of them have committed, in place of a controller that does not."""
        holders = [s for s, reply in sorted(self.join_replies.items()) if reply.slice_E or self.ids_by_shard[s]]
        before = min((self._committed.get(s, 0) for s in holders), default=0)
        self._committed[shard] = max(clock, self._committed.get(shard, 0))
        by_all = min((self._committed.get(s, 0) for s in holders), default=0)
        return [SendToShard(self._peers[s], CommittedByAll(by_all)) for s in holders if by_all > before]

    def _on_join_reply(self, shard: int, welcome: JoinReply, now: float) -> list[Action]:
        """Record a shard's reply to Join, and choose the starting clock once all shards have replied.

        A restarted member resumes where it stopped. A new member starts at the highest clock of any shard.
        """
        if shard in self.join_replies:
            return []
        self.join_replies[shard] = welcome
        if not welcome.joined:
            self.already_applied.update(zip(welcome.ahead_slice_P, welcome.ahead_clock_P, strict=True))
        if not self.is_joined:
            return []
        if self.shard_S:  # only a worker that rejoins has slices already
            self._adopt_join_replies()
        stretch = self.cadence.stretch
        if not (self.by_version or any(reply.joined for reply in self.join_replies.values())):
            return self._resume(now)
        latest = max(max([reply.clock, *reply.clock_E]) for reply in self.join_replies.values())
        start = -(-latest // stretch) * stretch
        if start == 0:
            return []
        self.clock = Clock(start - 1)
        actions = self.tick(now)  # on lagging shards, this finishes all earlier clocks without a push
        return self._skip_to(Clock(start - 1)) if self.by_version else actions

    def _resume(self, now: float) -> list[Action]:
        """Resume from the last exchange that every slice completed. Updates accumulated after it are lost.

        A shard may have missed ticks that ended no round of its slices, so the last tick is sent again if needed.
        """
        first = self.first_clock
        if first and self.incarnation == 1:  # a worker that had finished is further ahead
            first = max(first, *(reply.clock for reply in self.join_replies.values()))
        self.clock = self.reported_clock = self.last_exchange()
        # ticks do not matter on shards without slices
        holders = [reply for reply in self.join_replies.values() if reply.slice_E]
        actions: list[Action] = []
        if any(reply.clock < self.clock for reply in holders):
            self.clock = Clock(self.clock - 1)
            actions = self.tick(now)
        self.clock = Clock(max(self.clock, first))
        return actions

    def _skip_to(self, clock: Clock) -> list[Action]:
        """Move to `clock` under version-keyed rounds without contributing to the open round of any slice.

        Contributing on only some slices could deadlock: other workers would wait for this one on the remaining slices
        while it waits for them.
        """
        for shard, reply in self.join_replies.items():
            tick = Tick(
                self.rank, self.incarnation, clock, reply.slice_E, reply.seq_E, [NO_VERSION] * len(reply.slice_E)
            )
            self._ticks[shard, clock] = self._last_tick[shard] = tick
        return [SendToShard(self._peers[shard], self._ticks[shard, clock]) for shard in self.join_replies]


def split_into_chunks(
    ids: list[int], nbytes_S: list[int], frame_sizes: Mapping[int, FrameSize] = ALL_DENSE
) -> list[list[int]]:
    """Split slice ids into chunks of about CHUNK_BYTES, so that a server can process one while the next arrives.

    Slices that share a buffer stay in one chunk, so that the buffer is sent once.
    """
    chunks: list[list[int]] = []
    nbytes, previous = 0, None  # `previous` is the preceding slice's frame size, unless it is dense
    for slice_id in ids:
        frame, full_chunks = frame_sizes.get(slice_id), nbytes // CHUNK_BYTES
        nbytes += max(nbytes_S[slice_id] if frame is None else frame.nbytes, SLICE_BYTES_MIN)
        shares_buffer = frame is not None and previous is not None and frame.group == previous.group
        if not chunks or (nbytes // CHUNK_BYTES > full_chunks and not shares_buffer):
            chunks.append([])
        chunks[-1].append(slice_id)
        previous = frame
    return chunks
