"""One server's decisions: orders commits, answers pulls, fences the dead. No I/O, no arrays of values.

Events in (messages, finished applies), actions out; the runtime performs them in order. Same events, same actions.
"""

from __future__ import annotations

from collections.abc import Callable, Collection
from typing import Any

from ps.consistency import Consistency
from ps.errors import PeerError
from ps.keyspace import Keyspace
from ps.messages import (
    Ask,
    Code,
    Committed,
    CommittedByAll,
    Confirmed,
    Cut,
    Gap,
    InitDone,
    Join,
    Leave,
    LeaveDone,
    Lost,
    Place,
    Pull,
    Push,
    Rate,
    Read,
    Rejected,
    Rest,
    Tick,
    Ticked,
)
from ps.messages.codec_ids import NOTES
from ps.optim.base import Optimizer
from ps.optim.schedules import Schedule
from ps.server.core.actions import Action, Drop, Forget, Keep, Send, Store
from ps.server.core.checkpoint_cut import Cuts
from ps.server.core.context import Desk, Settled
from ps.server.core.gate import Gate
from ps.server.core.ledger import VERDICTS_KEPT, Ledger
from ps.server.core.log_records import Commit, Initialised, LrChanged, Refused, Stays
from ps.server.core.membership import Membership
from ps.server.core.pulls import Pulls
from ps.server.core.resume_state import Stand
from ps.server.core.slices import Slices
from ps.server.core.sync_commit import Rounds
from ps.server.core.worker_state import OpenTick
from ps.types import CONTROLLER, Clock, PeerId

GATHERED, APPLIED, LATE = int(Code.GATHERED), int(Code.APPLIED), int(Code.LATE)
WEIGHT_MIN, WEIGHT_MAX = 2.0**-150, (2 - 2.0**-24) * 2.0**127  # what rounds to 0 in float32, or to infinity


class Shard:
    """S: slices of this shard by local index; E: slices of one event; W: workers by rank."""

    def __init__(
        self,
        shard: int,
        workers: int,
        model: Consistency,
        optimizer: Optimizer,
        schedule: Schedule,
        keep_versions: bool = False,
        ledger: Ledger | None = None,
        parts: int = 1,
    ) -> None:
        """ledger: of a follower that leads from now on; see `take_over`. parts: see `Desk`."""
        self.shard = shard
        self.desk = Desk(shard, Ledger(workers) if ledger is None else ledger, model, optimizer, schedule, parts)
        self.ledger: Ledger = self.desk.ledger
        self.engine = self.desk.engine
        self.rounds = self.engine if isinstance(self.engine, Rounds) else None  # else commits are made on arrival
        self.members = self.desk.members
        self.gate = Gate(self.ledger, self.engine, model, self.members, keep_versions)
        self.slices = Slices(self.desk)
        self.membership = Membership(self.desk)
        self.pulls = Pulls(self.desk, self.slices, self.gate)
        self.cuts = Cuts(self.desk)
        self._early: list[Join] = []  # answered once the slices of a checkpoint are here
        self._of_worker: dict[type[Any], Callable[[Any], None]] = {
            Push: self._push,
            Pull: self.pulls.park,
            Tick: self._tick,
            Ask: self._ask,
            Join: self._join,
            Leave: self._leave,
        }
        self._of_controller: dict[type[Any], Callable[[Any], None]] = {
            Lost: self._lost,
            Place: self._place,
            Cut: self.cuts.begin,
            CommittedByAll: self._committed_by_all,
            Rate: self._rate,
            Rest: self._rest,
        }

    @property
    def optimizer(self) -> Optimizer:
        """The run's, or the one that its script asked for."""
        return self.desk.optimizer

    @property
    def keyspace(self) -> Keyspace:
        """All parameters of the job, as far as this shard knows."""
        return self.slices.keyspace

    def resume(self, stand: Stand) -> None:
        """Before the first event: workers, and the slices that are about to come, go on from a checkpoint."""
        self.slices.stand = stand
        for member, clock in zip(self.members, stand.clock_W, strict=False):
            member.clock = clock
        for rate in stand.rates:
            self.desk.record(rate)

    def take_over(self, stays: Collection[Stays]) -> None:
        """Before the first event of a new primary: what its ledger says of the workers, and what nobody sends again.

        A worker may be ahead of what it has finished here: its next tick says so.
        """
        ledger, engine = self.ledger, self.engine
        self.membership.make_room(max((one.worker for one in stays), default=0))  # some were lost before they joined
        clocks = {one.worker: one.clock for one in stays}
        for worker, member in enumerate(self.members):
            if not self.membership.by_version:
                member.clock = min(engine.clock_S(worker), default=0)
            member.clock = max(member.clock, clocks.get(worker, 0))
            known = bool(ledger.incarnation_W[worker])
            member.fenced = known and not ledger.live_W[worker] and not ledger.done_W[worker]
            member.joined = ledger.joined_W[worker]
        for one in stays:
            engine.put_back(one)

    # ---- events -----------------------------------------------------------------------------------------------------

    def handle(self, message: Any, now: float, more: bool = False) -> list[Action]:
        """One message of a worker or of the controller. A PeerError becomes a Rejected to its sender.

        more: others came with it; what can be answered or started is left to `go_on` after the last of them.
        """
        desk = self.desk
        desk.now = now
        if (act := self._of_worker.get(type(message))) is not None:
            desk.cause = message.worker
            try:
                if self.membership.is_welcome(message):
                    act(message)
            except PeerError as error:
                desk.send(message.worker, Rejected(message.incarnation, str(error), fenced=False))
        elif (act := self._of_controller.get(type(message))) is not None:
            act(message)
        else:
            raise PeerError(f"shard {self.shard}: expected a message for servers, got {type(message).__name__}")
        return self._end(more)

    def go_on(self, now: float) -> list[Action]:
        """What the messages that came together have made possible."""
        self.desk.now = now
        return self._end()

    def on_applied(self, commits: list[Commit], now: float) -> list[Action]:
        """The commits are in the values."""
        desk, engine = self.desk, self.engine
        settled: Settled = {}
        desk.now = now
        before = self._committed if self.gate.keep_versions else 0
        for commit in commits:
            index, version = commit.slice, commit.version
            desk.record(commit)
            for push in commit.contributions:
                told = index, push.seq, APPLIED, version
                if entries := settled.get(push.worker):
                    entries.append(told)
                else:
                    settled[push.worker] = [told]
            late = [(worker, index, seq) for worker, seq in commit.late]
            for refused in engine.applied(commit):
                desk.record(refused)
                late.append((refused.worker, index, refused.seq))
            for worker, _, seq in late:
                settled.setdefault(worker, []).append((index, seq, LATE, version))
            if late:
                desk.actions.append(Drop(late))
        desk.send_verdicts(settled)
        if self.gate.keep_versions and self._committed > before:
            desk.actions.append(Send(CONTROLLER, Committed(self.shard, self._committed)))
        if self.rounds is None:
            for worker, entries in sorted(settled.items()):
                self._have_verdicts(worker, [entry[0] for entry in entries])
        if self.rounds is not None or not desk.model.BY_CLOCKS:
            self._news([commit.slice for commit in commits])
        return self._end()

    def on_bad_payload(self, push: Push, why: str, now: float, more: bool = False) -> list[Action]:
        """The runtime found bytes or numbers that no honest worker sends: refused whole, the worker is fenced."""
        self.desk.now = now
        if self.membership.is_welcome(push):
            self.members[push.worker].fenced = True
            self.desk.send(push.worker, Rejected(push.incarnation, f"worker {push.worker}: {why}; it is fenced", True))
        return self._end(more)

    @property
    def _committed(self) -> int:
        """The clock below which no kept version is needed here."""
        assert self.rounds is not None
        return self.rounds.committed

    # ---- who may speak ----------------------------------------------------------------------------------------------

    def on_init(self, worker: int, slice_E: list[int], now: float, more: bool = False) -> list[Action]:
        """Initial values came; the first that came stay."""
        self.desk.now = now
        try:
            index_E = self.slices.local(slice_E)
        except PeerError as error:
            self.desk.send(worker, Rejected(0, str(error), fenced=False))
            return self._end(more)
        places = [place for place, index in enumerate(index_E) if not self.ledger.ready_S[index]]
        if places:
            new = [index_E[place] for place in places]
            self.desk.actions.append(Store(places, new))
            self.desk.record(Initialised(new))
        self.desk.send(worker, InitDone(slice_E))
        self._news(index_E)
        return self._end(more)

    def read(self, to: PeerId, read: Read, now: float, more: bool = False) -> list[Action]:
        """A reader's request: the current values, at once; nothing while some are not initialised (it asks again)."""
        self.desk.now = now
        self.pulls.read(to, read)
        return self._end(more)

    def _join(self, join: Join) -> None:
        if self.slices.are_to_come:
            self._early.append(join)
            return
        self.membership.join(join)
        self._news()

    def _leave(self, leave: Leave) -> None:
        self.membership.leave(leave)
        self._news()

    # ---- what the controller says -----------------------------------------------------------------------------------

    def _lost(self, lost: Lost) -> None:
        self.desk.cause = lost.worker
        self.membership.lost(lost)
        self._news()

    def _place(self, place: Place) -> None:
        self.slices.place(place)
        if self._early and not self.slices.are_to_come:
            early, self._early = self._early, []
            for join in early:
                self._join(join)

    def _committed_by_all(self, told: CommittedByAll) -> None:
        if self.rounds is not None:
            oldest = self.gate.oldest_kept = max(self.gate.oldest_kept, told.clock)
            self.desk.actions.append(Forget(self.rounds.version_E(self.slices.all_S, oldest)))

    def _rate(self, rate: Rate) -> None:
        self.desk.record(LrChanged(rate.lr, rate.at_clock))
        self.desk.actions.append(Send(CONTROLLER, Confirmed(self.shard, rate.order)))

    def _rest(self, rest: Rest) -> None:
        self.membership.make_room(rest.worker)
        self.engine.rest(rest.worker, rest.resting)
        self.desk.actions.append(Send(CONTROLLER, Confirmed(self.shard, rest.order)))
        self._news()

    # ---- pushes and ticks -------------------------------------------------------------------------------------------

    def _push(self, push: Push) -> None:
        worker, ledger, engine, desk = push.worker, self.ledger, self.engine, self.desk
        if not ledger.live_W[worker]:
            self._answer_left(push)
            return
        index_E = self.slices.local(push.slice_E)
        if push.codec_K or not WEIGHT_MIN < push.weight < WEIGHT_MAX:
            self._check_weight(push)
        if ledger.unready and False in [ledger.ready_S[index] for index in index_E]:
            raise PeerError(f"worker {worker}: pushed a slice that has no initial values yet; pull it first")
        if self.rounds is None and any(map(int.__gt__, push.base_E, [ledger.version_S[index] for index in index_E])):
            raise PeerError(f"worker {worker}: pushed a gradient of values that do not exist yet; pull first")
        admitted_S, weight, clock = engine.admitted_WS[worker], push.weight, push.clock
        kept = Keep(worker, [], [], [])
        gaps: list[tuple[int, int]] = []
        settled: list[tuple[int, int, int, int]] = []
        for place, (index, seq, base) in enumerate(zip(index_E, push.seq_E, push.base_E, strict=True)):
            last = admitted_S[index]
            if seq == last + 1:
                code = engine.take(worker, index, seq, base, weight, clock)
                if code == LATE:
                    desk.record(Refused(worker, index, seq, ledger.version_S[index]))
                else:
                    kept.place_E.append(place)
                    kept.slice_E.append(index)
                    kept.seq_E.append(seq)
                if code is not None:
                    settled.append((index, seq, int(code), ledger.version_S[index]))
            elif seq > last:
                gaps.append((index, last))
            else:
                settled += self._stored(worker, index, seq)
        if kept.place_E:
            desk.actions.append(kept)
        if settled:
            desk.send_verdicts({worker: settled})
        if gaps:
            self._send_gaps(worker, gaps)
        if self.rounds is not None:  # else verdicts of new pushes come with their commits
            self._have_verdicts(worker, index_E)

    def _check_weight(self, push: Push) -> None:
        """Notes weigh nothing, and nothing else does."""
        kinds = {codec in NOTES for codec in push.codec_K} or {False}
        if kinds != {push.weight == 0} or (push.weight and not WEIGHT_MIN < push.weight < WEIGHT_MAX):
            raise PeerError(f"worker {push.worker}: push weight: expected > 0 and finite in float32, got {push.weight}")

    def _answer_left(self, message: Push | Tick) -> None:
        """A copy that came after its Leave: what was unfinished then is dropped for good. Or the answer to that one has
        died with the server that led before."""
        if self.ledger.done_W[message.worker]:
            self.desk.send(message.worker, LeaveDone(message.incarnation))

    def _ask(self, ask: Ask) -> None:
        worker, gaps, settled = ask.worker, list[tuple[int, int]](), list[tuple[int, int, int, int]]()
        for index, seq in zip(self.slices.local(ask.slice_E), ask.seq_E, strict=True):
            last = self.engine.admitted_WS[worker][index]
            if seq > last:
                gaps.append((index, last))
            else:
                settled += self._stored(worker, index, seq)
        if settled:
            self.desk.send_verdicts({worker: settled})
        if gaps:
            self._send_gaps(worker, gaps)

    def _send_gaps(self, worker: int, gaps: list[tuple[int, int]]) -> None:
        ids, last_E = [self.ledger.ids_S[index] for index, _ in gaps], [last for _, last in gaps]
        self.desk.send(worker, Gap(self.ledger.incarnation_W[worker], ids, last_E))

    def _stored(self, worker: int, index: int, seq: int) -> list[tuple[int, int, int, int]]:
        """The verdict of a push that came again; none while it waits for its apply."""
        last = self.ledger.last_WS[worker][index]
        if seq <= last - VERDICTS_KEPT:
            return []  # a very late copy: its sender has had the verdict long ago
        if seq <= last:
            code, version = self.ledger.verdict(worker, index, seq)
            return [(index, seq, int(code), version)]
        return [] if self.rounds is None else [(index, seq, GATHERED, self.ledger.version_S[index])]

    def _tick(self, tick: Tick) -> None:
        """Ticked goes out when the clock is closed on every slice; for a copy of a closed one at once."""
        worker, member = tick.worker, self.members[tick.worker]
        if not self.ledger.live_W[worker] and self.ledger.done_W[worker]:
            self._answer_left(tick)
        elif tick.clock >= member.clock:
            index_E, seq_E, base_E = self.slices.local(tick.slice_E), tick.seq_E, tick.base_E
            if index_E != self.slices.all_S:
                index_E, seq_E, base_E = self._of_all(index_E, seq_E, base_E)
            waits, base_of = dict(zip(index_E, seq_E, strict=True)), dict(zip(index_E, base_E, strict=True))
            member.ticks.append(OpenTick(tick.clock, waits, base_of))
            member.clock = tick.clock + 1
            self._close_ticks(worker, index_E)
            self.pulls.stir(worker)
        elif not member.ticks:  # else the answer to the open one covers it
            self.desk.send(worker, Ticked(tick.incarnation, tick.clock, tick.clock == member.late_clock))

    def _of_all(
        self, index_E: list[int], seq_E: list[int], base_E: list[int]
    ) -> tuple[list[int], list[int], list[int]]:
        """What a tick says of some slices, of all: nothing was pushed on the others."""
        seq_S = [0] * len(self.slices.all_S)
        base_S = seq_S.copy() if self.rounds is None else self.rounds.open_S.copy()
        for index, seq, base in zip(index_E, seq_E, base_E, strict=True):
            seq_S[index], base_S[index] = seq, base
        return self.slices.all_S, seq_S, base_S

    def _have_verdicts(self, worker: int, slices: list[int]) -> None:
        """Pushes of this worker have got theirs on these slices: it may be through with a clock there, and read."""
        self._close_ticks(worker, slices)
        self.pulls.stir(worker, slices)

    def _close_ticks(self, worker: int, slices: list[int]) -> None:
        """Closes the worker's clocks on those of these slices where all pushes of them have a verdict."""
        member, desk, ledger = self.members[worker], self.desk, self.ledger
        if not member.ticks:
            return
        prefix_S = self.engine.prefix_S(worker)
        for tick in member.ticks:
            waits = tick.waits
            if closed := {index for index in slices if index in waits and prefix_S[index] >= waits[index]}:
                index_E = sorted(closed)
                for index in index_E:
                    del waits[index]
                base_E = [tick.base_of[index] for index in index_E]
                record, late = self.engine.finish(worker, index_E, tick.clock + 1, base_E)
                tick.late |= late
                if record is not None:
                    desk.record(record)
                self.cuts.stir(index_E)
                if self.rounds is None and (ledger.has_moved or not desk.model.BY_CLOCKS):
                    ledger.has_moved = False  # in rounds only a commit opens others
                    self.pulls.stir_all(index_E)
        for tick in [tick for tick in member.ticks if not tick.waits]:
            member.ticks.remove(tick)
            if tick.late:
                member.late_clock = max(member.late_clock, tick.clock)
            desk.send(worker, Ticked(ledger.incarnation_W[worker], Clock(tick.clock), tick.late))

    def _news(self, slices: list[int] | None = None) -> None:
        """Something that any worker may have waited for, or a cut, has changed on these slices; None: on all."""
        self.pulls.stir_all(slices)
        self.cuts.stir(slices)

    def _end(self, more: bool = False) -> list[Action]:
        """Answers pulls that have become open, then starts what can start.

        In this order: a commit may be done as soon as it starts, and the versions that are answered must be there.
        """
        if self.cuts.cut is not None:
            self.cuts.look()
        if not more:
            if self.pulls.parked:
                self.pulls.answer()
            self.desk.apply()
        return self.desk.take_actions()
