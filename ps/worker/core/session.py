"""One worker's decisions: what it sends, what it waits for, what it sends again. No I/O, no arrays of values.

Calls of the training loop and messages in, actions out. S: all registered slices by id; E: slices of one message.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import Any

from ps.consistency import Consistency
from ps.messages import (
    Ask,
    Code,
    Gap,
    Init,
    InitDone,
    Join,
    Leave,
    LeaveDone,
    Pull,
    Push,
    Rejected,
    Tick,
    Ticked,
    Values,
    Verdicts,
    Waiting,
    Welcome,
)
from ps.transport.priorities import priority_of
from ps.types import Clock, WorkerId, server_peer
from ps.wire import LEAST_BYTES, PART_BYTES
from ps.worker.core.actions import Action, Deliver, PullEntry, PushEntry, Send, Settled, Thin
from ps.worker.core.progress import Progress
from ps.worker.core.retransmit import INIT, Key, Resends

GATHERED = int(Code.GATHERED)
VERDICTS = {int(code): code for code in Code}  # `Code(1)` takes ten times as long
NOTHING_THIN: Mapping[int, Thin] = {}
NO_VERSION = 1 << 62  # as the base of a tick: whatever round is open, it is not delivered
PUSHES_IN_FLIGHT_MAX = 32  # per slice, from the oldest without a verdict; the shard keeps more verdicts than that


class Session(Progress):
    """The worker's side of every exchange with the shards.

    Lists that it is given, and those that it gives, are in messages and entries: nobody changes them.
    """

    def __init__(
        self,
        rank: int,
        incarnation: int,
        model: Consistency,
        shards: int,
        overlays: bool = False,
        resend_s: float = 1.0,
        inflight_clocks: int = 2,
    ) -> None:
        super().__init__(model, shards, overlays)
        self.rank, self.incarnation = WorkerId(rank), incarnation
        self.inflight_clocks = inflight_clocks
        self.lr, self.rate = 0.0, 1.0
        self.late_clock = -1  # last clock that some shard closed too late for a round
        self.pushes: dict[int, PushEntry] = {}
        self.pulls: dict[int, PullEntry] = {}
        self.fenced: str | None = None
        self.heard: dict[int, float] = {}  # shard -> last sign of life
        self._peers = [server_peer(shard) for shard in range(shards)]
        self._push_of: dict[tuple[int, int], PushEntry] = {}  # (slice, number) -> its push
        self.resends = Resends(resend_s)
        self._ticks: dict[tuple[int, int], Tick] = {}  # (shard, clock)
        self._last_tick: dict[int, Tick] = {}  # by shard, after its Ticked, too
        self._inits: dict[int, set[int]] = {}  # shard -> slices whose values are not confirmed
        self._left: set[int] = set()
        self._next_id = (incarnation << 32) + 1  # a late answer to an earlier incarnation meets no id of this one
        self._series, self._in_series = 1, set[int]()  # pushes that may overtake each other, and their slices
        self._met = 0  # pulls with a lower id were asked for before all workers were last at one place

    # ---- joining and slices -----------------------------------------------------------------------------------------

    def join(self, now: float) -> list[Action]:
        """Asks every shard where this worker stands."""
        return [send for shard in range(self.shards) for send in self._again(("join", shard), now)]

    @property
    def is_joined(self) -> bool:
        return len(self.welcomed) == self.shards

    def init(self, slice_ids: Iterable[int], now: float) -> list[Action]:
        """Sends the initial values of these slices."""
        for slice_id in slice_ids:
            self._inits.setdefault(self.shard_S[slice_id], set()).add(slice_id)
        return [send for shard in sorted(self._inits) for send in self._again(("init", shard, INIT), now)]

    @property
    def is_initialised(self) -> bool:
        return not self._inits

    # ---- the training loop ------------------------------------------------------------------------------------------

    def priority(self, send: Send) -> int:
        """That of a part of a push, see `Message`."""
        return priority_of(self.pushes[send.push].series, send.body.slice_E[0])

    def must_wait(self, slice_ids: list[int]) -> bool:
        """Too many frames are unsettled: pushing now would keep more than `inflight_clocks` of them."""
        if not self.pushes:
            return False
        oldest = next(iter(self.pushes.values()))  # no other is of an earlier clock
        late = self.late_clock == self.clock - 1  # others may wait for this very push
        if oldest.clock <= self.clock - self.inflight_clocks and not late:
            return True
        return self._is_full(slice_ids, 0)

    def is_full_until_tick(self, slice_ids: list[int]) -> bool:
        """As many pushes as can be in flight wait for the end of this clock: no verdict comes before."""
        return self.gathers and self._is_full(slice_ids, self.clock)

    def _is_full(self, slice_ids: list[int], since: int) -> bool:
        """One of these slices has a push without final verdict, of clock `since` or later, and so many behind it that
        its shard would soon forget what became of it."""
        if not self.pushes or self._next_id - next(iter(self.pushes)) < PUSHES_IN_FLIGHT_MAX:
            return False
        oldest: dict[int, int] = {}
        for entry in self.pushes.values():
            for slice_id, (seq, _) in entry.open.items() if entry.clock >= since else ():
                oldest.setdefault(slice_id, seq)
        return any(self.seq_S[i] - oldest[i] + 1 >= PUSHES_IN_FLIGHT_MAX for i in slice_ids if i in oldest)

    def push(
        self, slice_ids: list[int], weight: float, now: float, thin: Mapping[int, Thin] = NOTHING_THIN
    ) -> tuple[PushEntry, list[Action]]:
        """Gives out the push numbers; what an earlier incarnation has pushed of this clock is left out.

        thin: what travels of the slices that are pushed as factors.
        """
        ids, left_out = slice_ids, list[int]()
        if weight and (self.is_back or self.ahead):  # notes may come twice
            ids = [i for i in slice_ids if self.finished_S[i] <= self.clock and not self._is_repeated(i)]
            kept = set(ids)
            left_out = [i for i in slice_ids if i not in kept]
        of_shard = self._by_shard(ids)
        if not self._in_series.isdisjoint(ids):
            self._begin_series()
        self._in_series.update(ids)
        entry = PushEntry(self._take_id(), self.clock, self._series, weight, {}, of_shard, set(), thin, left_out)
        seq_S, base_S, wrote_S, still, push_of = self.seq_S, self.base_S, self.wrote_S, entry.open, self._push_of
        for slice_id in ids:
            seq_S[slice_id] = seq = seq_S[slice_id] + 1
            wrote_S[slice_id] = True
            still[slice_id] = (seq, base_S[slice_id])
            push_of[slice_id, seq] = entry
        if ids:
            self.pushes[entry.id] = entry
        sends: list[Action] = []
        for shard in sorted(of_shard):
            self.resends.sent(("push", shard, entry.id), now)
            sends += self._push_messages(shard, entry)
        return entry, sends

    def tick(self, now: float) -> list[Action]:
        """This worker has finished a clock. Told to every shard when a push or pull may follow."""
        cadence = self.cadence
        clock, self.clock = self.clock, Clock(self.clock + 1)
        self._begin_series()
        if self.clock % cadence.stretch and self.clock % cadence.pull_every:
            return []
        self.told = self.clock
        seq_S, base_S = self.seq_S, self.base_S
        sends: list[Action] = []
        for shard, ids in enumerate(self.ids_of):
            tick = Tick(self.rank, self.incarnation, clock, ids, [seq_S[i] for i in ids], [base_S[i] for i in ids])
            self._ticks[shard, clock] = self._last_tick[shard] = tick
            self.resends.sent(("tick", shard, clock), now)
            sends.append(Send(self._peers[shard], tick))
        return sends

    def pull(self, slice_ids: list[int], now: float) -> tuple[PullEntry, list[Action]]:
        """Asks the shards for these slices."""
        seq_S, of_shard = self.seq_S, self._by_shard(slice_ids)
        entry = PullEntry(self._take_id(), self.told, {})
        self.pulls[entry.id] = entry
        sends: list[Action] = []
        for shard in sorted(of_shard):
            ids = of_shard[shard]
            entry.missing[shard] = (ids, [seq_S[i] for i in ids])
            self.resends.sent(("pull", shard, entry.id), now)
            sends.append(self._pull_message(shard, entry))
        return entry, sends

    def take_back(self, pull: PullEntry, slice_ids: list[int], now: float) -> None:
        """These answers could not be read: they are asked for again, whole."""
        self._set_marks(dict.fromkeys(slice_ids, 0))
        self.pulls[pull.id] = pull
        for shard, here in sorted(self._by_shard(slice_ids).items()):
            ids, seq_E = pull.missing.get(shard, ([], []))
            pull.missing[shard] = (ids + here, seq_E + [self.seq_S[i] for i in here])
            self.resends.at_once(("pull", shard, pull.id), now)

    def ask_whole(self, shard: int, answer: Values, now: float) -> None:
        """This answer is of no use: what of it is still missing is asked for again, whole."""
        entry = self.pulls.get(answer.id)
        if entry is not None and shard in entry.missing:
            missing = set(entry.missing[shard][0])
            self._set_marks(dict.fromkeys(missing.intersection(answer.slice_E), 0))
            self.resends.at_once(("pull", shard, answer.id), now)

    def ask_again(self, now: float) -> None:
        """What is not answered of all pulls is asked for at the next chance: a shard then says for whom it waits."""
        for entry in self.pulls.values():
            for shard in entry.missing:
                self.resends.at_once(("pull", shard, entry.id), now)

    def abandon(self, pull: PullEntry) -> None:
        """Nobody waits for this pull any more."""
        self.pulls.pop(pull.id, None)
        for shard in pull.missing:
            self.resends.answered(("pull", shard, pull.id))

    @property
    def is_settled(self) -> bool:
        """Every push has a verdict (gathered is one) and every tick is known."""
        return not self._ticks and all(len(e.gathered) == len(e.open) for e in self.pushes.values())

    @property
    def closed(self) -> Clock:
        """Every shard has all of the clocks below this one: a new incarnation would not begin before it."""
        return min([Clock(clock) for _, clock in self._ticks], default=self.told)

    def has_closed(self, clock: Clock) -> bool:
        """This clock is finished, and every shard has all that was pushed up to its end."""
        return clock < self.closed

    def met(self, unsent: Iterable[int]) -> None:
        """All workers have been at one place: what was in hand before is old, and the next pull fetches.

        Not where it has steps of this worker in it that the servers do not know: unsent are such slices.
        """
        self._met = self._next_id
        self.old_S = [self.cadence.carries == "gradient"] * len(self.old_S)
        for slice_id in unsent:
            self.old_S[slice_id] = False
        self.has_old = any(self.old_S)

    def moved(self, shard: int, now: float) -> None:
        """Another server leads this shard from now on. It has all that had a final verdict; what was gathered, and the
        clocks that this closed, it hears again."""
        for entry in self.pushes.values():
            entry.gathered.difference_update(entry.of_shard.get(shard, ()))
        if (tick := self._last_tick.get(shard)) is not None and shard not in self._left:
            self._ticks[shard, tick.clock] = tick
            self.resends.sent(("tick", shard, tick.clock), now)
        if not self.gathers:
            self._set_marks(dict.fromkeys(self.ids_of[shard], 0))  # views of its own are lost with a server
        self.resends.anew(shard, now)

    def leave(self, now: float) -> list[Action]:
        """Leaves the clock minimum of every shard."""
        return [send for shard in range(self.shards) for send in self._again(("leave", shard), now)]

    @property
    def has_left(self) -> bool:
        return len(self._left) == self.shards

    # ---- messages and time ------------------------------------------------------------------------------------------

    def handle(self, shard: int, message: Any, now: float) -> list[Action]:
        """One message of a shard. What was asked by an earlier incarnation is passed over."""
        self.heard[shard] = now
        kind = type(message)
        if kind is Values:  # these three come in every step
            return self._values(shard, message, now)
        if kind is Verdicts:
            return self._verdicts(message, now) if message.incarnation == self.incarnation else []
        if kind is Ticked:
            return self._ticked(shard, message, now) if message.incarnation == self.incarnation else []
        match message:
            case Gap(incarnation) if incarnation == self.incarnation:
                self._gap(message, now)
            case Waiting() if message.id in self.pulls:
                self.pulls[message.id].note = message
            case Welcome(incarnation) if incarnation == self.incarnation:
                return self._welcome(shard, message, now)
            case InitDone(slice_E):
                left = self._inits.get(shard, set()) - set(slice_E)
                self._inits[shard] = left
                self.resends.moves(("init", shard, INIT), now)
                if not left:
                    del self._inits[shard]
                    self.resends.answered(("init", shard, INIT))
            case LeaveDone(incarnation) if incarnation == self.incarnation:
                self._left.add(shard)
            case Rejected() if message.incarnation in (0, self.incarnation):
                self.fenced = message.reason
        return []

    def on_timer(self, now: float) -> list[Action]:
        """Sends again what has been unanswered for too long."""
        due = self.resends.take_due(now, self._is_open)
        return [send for key in due for send in self._again(key, now)] if due else []

    def next_timer(self) -> float:
        """When `on_timer` has something to do; infinity when nothing is unanswered."""
        return self.resends.earliest

    # ---- inside -----------------------------------------------------------------------------------------------------

    def _by_shard(self, slice_ids: list[int]) -> dict[int, list[int]]:
        """These slices by the shard that they live on."""
        if self.shards == 1:
            return {0: slice_ids} if slice_ids else {}
        of_shard: dict[int, list[int]] = {}
        for slice_id in slice_ids:
            of_shard.setdefault(self.shard_S[slice_id], []).append(slice_id)
        return of_shard

    def _begin_series(self) -> None:
        self._series += 1
        self._in_series.clear()

    def _set_marks(self, mark_of: Mapping[int, int]) -> None:
        for slice_id, mark in mark_of.items():
            self.mark_S[slice_id] = mark
        self.has_marks = any(self.mark_S)

    def _take_id(self) -> int:
        self._next_id += 1
        return self._next_id - 1

    def _is_open(self, key: Key) -> bool:
        match key:
            case ("join", shard):
                return shard not in self.welcomed
            case ("init", shard, _):
                return shard in self._inits
            case ("push", shard, push):
                entry = self.pushes.get(push)
                return entry is not None and any(slice_id in entry.open for slice_id in entry.of_shard[shard])
            case ("tick", shard, clock):
                return (shard, clock) in self._ticks
            case ("pull", shard, pull):
                return pull in self.pulls and shard in self.pulls[pull].missing
            case _:
                return key[1] not in self._left

    def _again(self, key: Key, now: float) -> list[Send]:
        """The message that `key` stands for, in parts where it is large, and the time of its next try."""
        self.resends.sent(key, now)
        to, rank, incarnation = self._peers[key[1]], self.rank, self.incarnation
        match key:
            case ("join", _):
                return [Send(to, Join(rank, incarnation))]
            case ("init", shard, _):
                parts = cut(sorted(self._inits[shard]), self.nbytes_S)
                return [Send(to, Init(rank, incarnation, part), init=True) for part in parts]
            case ("push", shard, push):
                return self._push_messages(shard, self.pushes[push])
            case ("tick", shard, clock):
                return [Send(to, self._ticks[shard, clock])]
            case ("pull", shard, pull):
                return [self._pull_message(shard, self.pulls[pull])]
            case _ if self._owes(key[1]):  # a new primary drops what it has not got by then
                self.resends.waits(key)
                return []
            case _:
                return [Send(to, Leave(rank, incarnation))]

    def _owes(self, shard: int) -> bool:
        """This shard lacks a push or a tick of ours."""
        if any(key[0] == shard for key in self._ticks):
            return True
        here = ((one, one.of_shard.get(shard, ())) for one in self.pushes.values())
        return any(s in one.open and s not in one.gathered for one, ids in here for s in ids)

    def _push_messages(self, shard: int, entry: PushEntry) -> list[Send]:
        """The push itself for slices that have not answered; once all have it, a question for the final verdict."""
        to, rank, incarnation = self._peers[shard], self.rank, self.incarnation
        still, gathered = entry.open, entry.gathered
        ids: list[int] = []
        seq_E: list[int] = []
        base_E: list[int] = []
        for slice_id in entry.of_shard[shard]:
            if slice_id in still and slice_id not in gathered:
                seq, base = still[slice_id]
                ids.append(slice_id)
                seq_E.append(seq)
                base_E.append(base)
        if not ids:
            here = [i for i in entry.of_shard[shard] if i in still]
            return [Send(to, Ask(rank, incarnation, here, [still[i][0] for i in here]))]
        fits = self.bytes_of[shard] < PART_BYTES and not entry.thin
        sends, first = [], 0
        for part in [ids] if fits else cut(ids, self.nbytes_S, entry.thin):
            last = first + len(part)
            columns = (part, seq_E[first:last], base_E[first:last])
            sends.append(Send(to, Push(rank, incarnation, entry.clock, entry.weight, *columns), entry.id))
            first = last
        return sends

    def _pull_message(self, shard: int, entry: PullEntry) -> Send:
        ids, seq_E = entry.missing[shard]
        late = 0 < entry.clock == self.late_clock + 1
        mark_K = [self.mark_S[i] for i in ids] if self.has_marks else []
        oldest = min(self.pulls)
        body = Pull(self.rank, self.incarnation, entry.id, oldest, entry.clock, late, ids, seq_E, mark_K)
        return Send(self._peers[shard], body)

    def _verdicts(self, message: Verdicts, now: float) -> list[Action]:
        actions: list[Action] = []
        moved, push_of = None, self._push_of  # the push at hand, and by number all of them
        final: dict[int, tuple[Code, int]] = {}
        keys = zip(message.slice_E, message.seq_E, strict=True)
        for key, code, version in zip(keys, message.code_E, message.version_E, strict=True):
            entry = push_of.get(key) if code == GATHERED else push_of.pop(key, None)
            if entry is None:
                continue
            slice_id = key[0]
            if entry is not moved:
                moved, final = entry, {}
                self.resends.moves(("push", self.shard_S[slice_id], entry.id), now)
            if code == GATHERED:
                entry.gathered.add(slice_id)
                continue
            entry.gathered.discard(slice_id)
            del entry.open[slice_id]
            if not final:
                actions.append(Settled(entry.id, final))
            final[slice_id] = VERDICTS[code], version
            if not entry.open:
                del self.pushes[entry.id]
                for shard in entry.of_shard:
                    self.resends.answered(("push", shard, entry.id))
        return actions

    def _values(self, shard: int, message: Values, now: float) -> list[Action]:
        entry = self.pulls.get(message.id)
        if entry is None or shard not in entry.missing:
            return []
        asked, seq_E = entry.missing[shard]
        ids = message.slice_E
        if message.mark_K and not self.follows(message):
            return []  # the view has moved since this pull was sent: it is asked again, with the new mark
        if asked == ids:
            del entry.missing[shard]
            self.resends.answered(("pull", shard, entry.id))
        else:
            came = set(ids)
            left = [(i, seq) for i, seq in zip(asked, seq_E, strict=True) if i not in came]
            if len(asked) - len(left) != len(ids):
                return []  # a second copy, or one cut at other places: what is missing is asked for again
            entry.missing[shard] = ([i for i, _ in left], [seq for _, seq in left])
            self.resends.moves(("pull", shard, entry.id), now)
        base_S, min_clock_S, cached_S, wrote_S = self.base_S, self.min_clock_S, self.cached_S, self.wrote_S
        for slice_id, version, min_clock in zip(ids, message.version_E, message.min_clock_E, strict=True):
            base_S[slice_id] = version
            min_clock_S[slice_id] = min_clock
            cached_S[slice_id] = True
            wrote_S[slice_id] = False
        if self.has_old and entry.id >= self._met:  # else it was asked for before, and may have come late
            for slice_id in ids:
                self.old_S[slice_id] = False
            self.has_old = any(self.old_S)
        if message.mark_K:
            self._set_marks(dict(zip(ids, message.mark_K, strict=True)))
        if self.steps_locally:
            for slice_id in ids:
                self.round_S[slice_id] = self._round(slice_id)
        self.lr, self.rate = message.lr, message.rate
        if not entry.missing:
            del self.pulls[entry.id]
        return [Deliver(entry.id)]

    def _ticked(self, shard: int, ticked: Ticked, now: float) -> list[Action]:
        for key in [k for k in self._ticks if k[0] == shard and k[1] <= ticked.clock]:
            del self._ticks[key]
            self.resends.answered(("tick", *key))
        if not ticked.late or ticked.clock <= self.late_clock:
            return []
        self.late_clock = ticked.clock  # the other shards have to know, or workers could wait for one another
        waiting = [entry for entry in self.pulls.values() if entry.clock == ticked.clock + 1]
        keys = [("pull", shard, entry.id) for entry in waiting for shard in entry.missing]
        return [send for key in keys for send in self._again(key, now)]

    def _gap(self, gap: Gap, now: float) -> None:
        """The shard misses pushes of these slices: they are due at once, in order."""
        last_of = dict(zip(gap.slice_E, gap.seq_E, strict=True))
        for entry in self.pushes.values():
            for slice_id, (seq, _) in entry.open.items():
                if seq > last_of.get(slice_id, 2**62):
                    entry.gathered.discard(slice_id)
                    self.resends.at_once(("push", self.shard_S[slice_id], entry.id), now)

    def _welcome(self, shard: int, welcome: Welcome, now: float) -> list[Action]:
        """Once all have answered: a member goes on where it stood, a joiner starts at the latest clock of any shard."""
        if shard in self.welcomed:
            return []
        self.welcomed[shard] = welcome
        if not welcome.joined:
            self.ahead.update(zip(welcome.ahead_slice_P, welcome.ahead_clock_P, strict=True))
        if not self.is_joined:
            return []
        stretch = self.cadence.stretch
        if not (self.by_version or any(w.joined for w in self.welcomed.values())):
            return self._goes_on(now)
        latest = max(max([w.clock, *w.clock_E]) for w in self.welcomed.values())
        start = -(-latest // stretch) * stretch
        if start == 0:
            return []
        self.clock = Clock(start - 1)
        actions = self.tick(now)  # on shards that are behind, it has finished everything before without a push
        return self._jumps(Clock(start - 1)) if self.by_version else actions

    def _goes_on(self, now: float) -> list[Action]:
        """From the last exchange that all slices have seen; what was accumulated since then has died.

        A shard may have missed ticks that meant nothing for its slices: it is told.
        """
        self.clock = self.told = self.last_exchange()
        holders = [w for w in self.welcomed.values() if w.slice_E]  # nobody waits for ticks of the others
        if all(w.clock >= self.clock for w in holders):
            return []
        self.clock = Clock(self.clock - 1)
        return self.tick(now)

    def _jumps(self, clock: Clock) -> list[Action]:
        """Where rounds are versions, that delivers nothing: it enters the open round of every slice alike.

        Had it delivered on some, others could wait for it on the rest while it waits for them.
        """
        for shard, w in self.welcomed.items():
            tick = Tick(self.rank, self.incarnation, clock, w.slice_E, w.seq_E, [NO_VERSION] * len(w.slice_E))
            self._ticks[shard, clock] = self._last_tick[shard] = tick
        return [Send(self._peers[shard], self._ticks[shard, clock]) for shard in self.welcomed]


def cut(ids: list[int], nbytes_S: list[int], thin: Mapping[int, Thin] = NOTHING_THIN) -> list[list[int]]:
    """Cuts a list of slices where their bytes pass PART_BYTES: the shard works on the first while the next come.

    Slices that share a buffer stay together: it travels once.
    """
    parts: list[list[int]] = []
    nbytes, before = 0, None  # the slice before, where factors travel of it
    for slice_id in ids:
        one, full = thin.get(slice_id), nbytes // PART_BYTES
        nbytes += max(nbytes_S[slice_id] if one is None else one.nbytes, LEAST_BYTES)
        shares = one is not None and before is not None and one.group == before.group
        if not parts or (nbytes // PART_BYTES > full and not shares):
            parts.append([])
        parts[-1].append(slice_id)
        before = one
    return parts
