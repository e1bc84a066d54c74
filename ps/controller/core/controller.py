"""The controller's decisions: who takes part, where slices live, when the job ends. No I/O.

It is asked rarely; training goes on without it. Control links are reliable and ordered (one process, or gRPC).
"""

from __future__ import annotations

import math
import sys
from collections.abc import Callable
from typing import Any, Literal

import numpy as np

from ps.controller.core.actions import Send
from ps.controller.core.checkpoint import Checkpoints
from ps.controller.core.context import ControllerContext
from ps.controller.core.data_leases import Leases
from ps.controller.core.deadlock import Knots
from ps.controller.core.lbfgs.coordinator import Minimiser
from ps.controller.core.members import Member, Members
from ps.controller.core.pipeline import Parts
from ps.controller.core.registration import Batches, Settle
from ps.controller.core.replica_roles import Seats
from ps.intervals import Spans
from ps.messages import (
    Barrier,
    BarrierOpen,
    BatchAsked,
    BatchReady,
    Blocked,
    BlockedOnReceive,
    Combined,
    Committed,
    CommittedByAll,
    Confirmed,
    Copied,
    Done,
    Enroll,
    Enrolled,
    EpochDone,
    EpochEnd,
    Followed,
    Lease,
    Led,
    Log,
    Lost,
    LrSet,
    Missed,
    Passed,
    Placed,
    Progress,
    Rate,
    Register,
    Rejected,
    Seek,
    SetLr,
    Skipped,
    StateKept,
    Stop,
    Summed,
    Waiting,
    Withheld,
    Written,
)
from ps.types import JOIN_AHEAD_MAX, Clock, PeerId, WorkerId, server_peer, worker_peer

TELL_S = 0.05  # at the end it is looked so often whether the last checkpoint is whole
ASLEEP_S = 1.0  # a timer that comes so much too late says that nobody was there to hear


class Controller:
    """Membership, registration, barriers, epochs, the end."""

    def __init__(
        self,
        workers: int,
        shards: int,
        config: str,
        on_worker_loss: Literal["wait", "drop"] = "drop",
        epoch_share: float = 1.0,
        lease_s: float = float("inf"),
        restart_s: float = 60.0,
        tells_rest: bool = False,
        settle: Settle | None = None,
        check_optimizer: Callable[[str], object] = str,
        workers_max: int = 0,
        parts: int = 1,
        all_meet: bool = False,
    ) -> None:
        self.size, self.config = workers, config
        self.on_worker_loss, self.epoch_share = on_worker_loss, epoch_share
        self.workers_max = workers_max or sys.maxsize
        least = workers if workers_max else 0
        self.members = Members(workers, lease_s, restart_s, on_worker_loss == "wait", least)
        self.parts = Parts(self.members, parts, all_meet)
        self.context = ControllerContext(self.members, shards, tells_rest)
        self.readers = self.context.readers
        self.batches = Batches(self.context, parts, settle, check_optimizer)
        self.committed: dict[int, int] = {}  # shard -> clock
        self.committed_by_all = 0
        self.leases = Leases()
        self.minimiser = Minimiser(self.context)
        self.idle: set[int] = set()  # ranks that push nothing until they are lent something
        self.knots = Knots()
        self.barrier_opened = 0
        self._awaited = 0  # a rank that the next barrier waited for when somebody last looked
        self.epoch_ended = -1
        self.skipped: dict[int, int] = {}  # data epoch -> examples left out
        self.began_at: float | None = None  # when the first clock of all was finished
        self.checkpoints: Checkpoints | None = None
        self.places: dict[int, str] = {}  # shard -> where its present server listens, if another began
        self.seats = Seats()

    # ---- events -----------------------------------------------------------------------------------------------------

    def handle(self, sender: PeerId, message: Any, now: float) -> list[Send]:
        """One message of a worker, reader or shard."""
        self.context.now = now
        rank = getattr(message, "worker", None) if hasattr(message, "incarnation") else None
        if rank is None:
            self._of_anyone(sender, message)
        elif rank in self.members and message.incarnation == self.members[rank].incarnation:
            self.members[rank].heard = now
            if self.members[rank].is_kept:
                self.members.move(rank, "running")  # it was only slow
                self._cut_anew()
            if not (self.members[rank].state == "lost" and isinstance(message, Done)):  # the others go on without it
                self._of_worker(self.members[rank], message)
        else:
            reason = f"worker {rank}: expected its current incarnation, got {message.incarnation}; it was restarted"
            self.post(sender, Rejected(message.incarnation, reason, fenced=True))
        return self.context.take_outgoing()

    def on_timer(self, now: float) -> list[Send]:
        """Looks for workers without progress, and for lost ones that did not come back."""
        self.context.now, lease_s, restart_s = now, self.members.lease_s, self.members.restart_s
        if self.checkpoints is not None and self.stopped is None:
            self.checkpoints.on_timer(now)
            self._end()
        if now - self.members.next_due() > ASLEEP_S:  # this machine has slept, and perhaps the workers, too
            self.members.excuse(now)
        for rank, member in self.members.items():
            if member.state == "running" and now - member.heard > lease_s:
                self._lose(rank, f"no progress for {now - member.heard:.1f} s, last at clock {member.clock}")
            elif member.is_kept and now - member.heard > restart_s:
                reason = f"worker {rank} was lost at clock {member.clock} and not back in {restart_s:g} s"
                self.context.stop(reason, True, worker_peer(rank))
        return self.context.take_outgoing()

    def next_timer(self) -> float:
        """When `on_timer` may have something to do."""
        failed = self.stopped is not None and self.stopped.failed  # else the others finish their clock, and wait
        if failed:
            return float("inf")
        if self.checkpoints is None or self.stopped is not None:
            return self.members.next_due()
        soon = (
            self.context.now + TELL_S if self._is_through else float("inf")
        )  # a thread of its own ends the checkpoint
        return min(self.members.next_due(), self.checkpoints.next_timer(), soon)

    def worker_lost(self, rank: int, why: str, now: float) -> list[Send]:
        """The runtime knows that a worker is gone (its process or thread ended without a word)."""
        self.context.now = now
        self._lose(rank, why)
        return self.context.take_outgoing()

    def follow(self, shard: int, now: float) -> tuple[int, list[Send]]:
        """Another server follows the one that leads this shard. Its seat."""
        self.context.now = now
        seat = self.seats.follow(shard)
        self.post(server_peer(shard), Followed(shard, seat))
        return seat, self.context.take_outgoing()

    def follower_lost(self, shard: int, now: float) -> list[Send]:
        """First it may not lead any more, then nobody waits for it."""
        self.context.now = now
        self.seats.leave(shard)
        self.post(server_peer(shard), Followed(shard, 0))
        return self.context.take_outgoing()

    def lead(self, shard: int, now: float, place: str = "") -> tuple[list[Any], list[Send]]:
        """The follower of this shard leads it from now on. What it has to hear before anybody else, as its ledger does
        not have it; then what the others hear."""
        self.context.now = now
        seat = self.seats.lead(shard)
        told: list[Any] = [batch.place for batch in self.batches.all]
        gone = [(rank, member) for rank, member in sorted(self.members.items()) if member.state == "lost"]
        told += [Lost(WorkerId(rank), member.incarnation, member.is_kept) for rank, member in gone]
        told += self.context.commands_to_resend(shard)
        if self.committed_by_all:
            told.append(CommittedByAll(self.committed_by_all))
        for peer in [*map(worker_peer, sorted(self.members)), *self.readers]:
            self.post(peer, Led(shard, seat, place))
        self.places[shard] = place
        self._cut_anew()
        return told, self.context.take_outgoing()

    def server_lost(self, shard: int, why: str, now: float) -> list[Send]:
        """A server is gone, and with it the only copy of its slices."""
        self.context.now = now
        ids = self.batches.map.of_shard(shard)
        held = ", ".join(self.batches.keyspace.describe(int(i)) for i in ids[:3])
        more = f" and {len(ids) - 3} more" if len(ids) > 3 else ""
        what = f"with the only copy of {held}{more}" if held else "before it held any values"
        self.context.stop(f"server {shard} was lost ({why}) {what}; start the run again", True, server_peer(shard))
        return self.context.take_outgoing()

    def hurry(self, now: float) -> list[Send]:
        """The run is about to end: a last checkpoint, if the run has any."""
        self.context.now = now
        self.minimiser.hurry()  # its clock may be hours long
        if self.checkpoints is not None:
            self.checkpoints.hurry(now)
        return self.context.take_outgoing()

    @property
    def stopped(self) -> Stop | None:
        """The reason that the job was stopped, or None while it runs."""
        return self.context.stopped

    @property
    def live(self) -> list[int]:
        """Ranks that others may have to wait for, ascending."""
        return self.members.live

    # ---- messages ---------------------------------------------------------------------------------------------------

    def _of_anyone(self, sender: PeerId, message: Any) -> None:
        match message:
            case Enroll():
                self._enroll(sender, message)
            case Placed(shard, epoch):
                self.batches.placed(shard, epoch)
            case Written():
                if self.checkpoints is not None:  # not while the past is gone through
                    self.checkpoints.written(message, self.context.now)
                    self._end()
            case Passed(_, cut):
                if self.checkpoints is not None:
                    self.checkpoints.passed(cut, self.context.now)
            case Committed(shard, clock):
                self._committed(shard, clock)
            case Combined():
                self.minimiser.combined(message)
            case Copied(shard, seat, whole=True):
                self.seats.has(shard, seat)
            case Copied(shard, seat):
                if self.seats.following.get(shard) == seat:
                    self.context.outgoing += self.follower_lost(shard, self.context.now)
            case Confirmed(shard, order):
                self.context.on_confirmed(shard, order)
            case Rejected():
                pass  # replying to a rejection could start an endless exchange
            case Stop(reason, failed):
                self.context.stop(reason, failed)
            case _:
                self.post(sender, Rejected(0, f"controller: no use for a {type(message).__name__}", fenced=False))

    def _of_worker(self, member: Member, message: Any) -> None:
        match message:
            case Register():
                known = len(self.batches.all)
                self.batches.register(message)
                if len(self.batches.all) > known:
                    self._cut_anew()
            case BatchReady(rank, _, number):
                self.batches.ready(number, int(rank))
            case BatchAsked(rank, _, number):
                self.batches.ask(number, int(rank))
            case Progress(_, _, clock):
                member.clock = clock
                if clock and self.began_at is None:
                    self.began_at = self.context.now
                    if self.checkpoints is not None:
                        self.checkpoints.begin(self.context.now)
                if self.checkpoints is not None:
                    self.checkpoints.on_clock(self.context.now)
            case StateKept(rank, _, cut, clock) if self.checkpoints is not None:
                self.checkpoints.kept(int(rank), cut, int(clock), self.context.now)
            case Log():
                member.logged.update(zip(message.names, message.values, strict=False))
                member.logged_clock = message.clock
            case Barrier(rank, _, number, begun):
                asked_again, member.barrier = number == member.barrier, number
                if not begun and member.incarnation == 1:
                    member.opening = number - member.first_barrier
                if number <= self.barrier_opened:  # a joiner's or a restarted worker's: long open
                    self.post(worker_peer(rank), BarrierOpen(number))
                elif asked_again:
                    self.post(worker_peer(rank), self._who_is_behind(number))
                else:
                    self.context.set_idle([rank], True)
                self._open_barriers()
            case EpochDone(rank, _, epoch):
                self.members.been_through(int(rank), epoch)
                self._end_epochs()
            case SetLr(rank, _, number, lr, at_clock):
                self.context.command_shards(
                    lambda order: Rate(order, lr, at_clock), [Send(worker_peer(rank), LrSet(number))]
                )
            case Skipped(_, _, epoch, examples):
                self.skipped[epoch] = self.skipped.get(epoch, 0) + examples
            case Lease():
                self._lease(member, message)
            case Seek():
                self.minimiser.seek(message)
            case Summed():
                self.minimiser.summed(message)
            case Blocked(rank, _, by, why) | BlockedOnReceive(rank, _, by, why):
                if by < 0:
                    self.knots.go_on(int(rank), self.context.now)
                else:
                    self.knots.wait(int(rank), int(by), why, self.context.now, isinstance(message, BlockedOnReceive))
                    self._cut_knot()
            case Missed(rank, _, by):
                awaited = self.parts.awaited(int(rank), int(by))
                self.post(worker_peer(rank), self.context.waiting_for(awaited, awaited))
            case Done(rank, _, _, leaves=True):
                if len(self.live) == 1 and self.members.states["done"]:  # the others are through
                    self._done(int(rank), member, "")
                else:
                    self._lose(int(rank), self.parts.whys.get(int(rank), "it was asked to leave"))
            case Done(rank, _, error):
                self._done(int(rank), member, error)

    def _enroll(self, sender: PeerId, enroll: Enroll) -> None:
        if enroll.reader:  # values can be read after the end
            self.readers.append(sender)
            for batch in self.batches.all:
                self.post(sender, batch.place)
            self.post(sender, Enrolled(WorkerId(-1), 0, enroll.nonce, self.size, self.config))
            self._tell_seats(sender)
            if self.stopped is not None:
                self.post(sender, self.stopped)
        elif self.stopped is not None:
            self.post(sender, self.stopped)
        else:
            rank, members = int(enroll.rank), self.members
            if rank > members.highest + JOIN_AHEAD_MAX:
                why = f"rank: expected one below {members.highest + JOIN_AHEAD_MAX + 1}, got {rank}; see PS_RANK"
                self.post(sender, Rejected(0, why, fenced=False))
                return
            rank = rank if rank >= 0 else members.free()
            if members.states["running"] >= self.workers_max and not (rank in members and members[rank].is_kept):
                why = f"workers: expected at most {self.workers_max}, got one more; see the range of --workers"
                self.post(sender, Rejected(0, why, fenced=False))
                return
            if why := self.parts.is_refused(rank, enroll.place):
                self.post(sender, Rejected(0, why, fenced=False))
                return
            self._tell_replaced(rank, sender)
            member = members.move(rank, "running")
            member.incarnation += 1
            member.peer, member.heard, member.barrier = sender, self.context.now, 0
            if member.incarnation == 1:
                member.first_barrier = self.barrier_opened
            passed = min(member.opening, self.barrier_opened - member.first_barrier)
            size = max(self.size, len(members) - members.states["done"])
            about = (WorkerId(rank), member.incarnation, enroll.nonce, size, self.config)
            self.post(worker_peer(rank), Enrolled(*about, self.barrier_opened, self.epoch_ended + 1, passed))
            self._tell_seats(worker_peer(rank))
            self.context.outgoing += self.parts.begin(rank, enroll.place)
            self.batches.forget(rank)
            self._take_back(rank)
            self._cut_anew()

    def _cut_anew(self) -> None:
        """Another worker runs, another server leads, or slices have come: what is under way would be without them."""
        if self.checkpoints is not None:
            self.checkpoints.again()

    def _tell_seats(self, peer: PeerId) -> None:
        """What has changed between its start and its place here."""
        for shard, seat in sorted(self.seats.leading.items()):
            self.post(peer, Led(shard, seat, self.places[shard]))

    def _tell_replaced(self, rank: int, sender: PeerId) -> None:
        """A process that is still there hears that another one has its rank: it need not find out by its silence."""
        member = self.members.get(rank)
        if member is not None and member.state == "running" and member.peer not in (None, sender):
            why = (
                f"worker {rank}: expected one process of this rank, got another one that has joined as rank {rank} and "
                f"takes its place; give each worker a PS_RANK of its own"
            )
            self.post(member.peer, Rejected(member.incarnation, why, fenced=True))

    def _committed(self, shard: int, clock: int) -> None:
        self.committed[shard] = max(clock, self.committed.get(shard, 0))
        holders = {int(s) for s in np.unique(self.batches.map.shard_S)}
        least = min((self.committed.get(s, 0) for s in holders), default=0)
        if least > self.committed_by_all:
            self.committed_by_all = least
            for s in sorted(holders):
                self.post(server_peer(s), CommittedByAll(least))

    def _open_barriers(self) -> None:
        self._awaited = self.members.behind(self._awaited, lambda member: member.barrier <= self.barrier_opened)
        if self._awaited < 0 and self.live:
            live = list(self.live)
            self.barrier_opened = reached = min(self.members[rank].barrier for rank in live)
            self.context.set_idle(live, False, [Send(worker_peer(rank), BarrierOpen(reached)) for rank in live])
            if self.checkpoints is not None:
                self.checkpoints.met()

    def _who_is_behind(self, barrier: int) -> Waiting:
        return self.context.waiting_for(
            self.members.behind(self._awaited, lambda member: member.barrier < barrier), barrier
        )

    def _end_epochs(self) -> None:
        """Project Adam's rule: an epoch ends when this share of the workers has been through it (OSDI 2014)."""
        needed = max(math.ceil(self.epoch_share * len(self.live)), 1)
        if (through := self.members.epoch_of(needed)) > self.epoch_ended:
            self.epoch_ended = through
            for rank in self.live:
                self.post(worker_peer(rank), EpochEnd(self.epoch_ended))

    def _lease(self, member: Member, message: Lease) -> None:
        rank, what = int(message.worker), f"data set {message.data!r}: "
        if member.state != "running":  # nobody would take back what it got
            why = f"worker {rank}: {what}the others go on without it, it was lost at clock {member.clock}"
            self.post(worker_peer(rank), Rejected(message.incarnation, why, fenced=True))
        elif wrong := self.leases.check(message, member.clock):
            self.post(worker_peer(rank), Rejected(message.incarnation, f"worker {rank}: {what}{wrong}", fenced=False))
        else:
            self.leases.ask(message)
            self._lend()
            if rank in self.leases.sets[message.data].open:
                self._withhold(rank, message)

    def _withhold(self, rank: int, message: Lease) -> None:
        """It waits for others: where that matters, the shards must not wait for it."""
        if not message.waits:
            self.idle.discard(rank)
            self.leases.sets[message.data].let(rank, message.clock + 1)
        elif rank not in self.idle:
            self.idle.add(rank)
            self.context.set_idle([rank], True)
        holder = WorkerId(self.leases.holder(message.data))
        note = self.context.waiting_for(holder, message.id)
        self.post(
            worker_peer(rank), Withheld(message.data, message.id, message.clock, holder, note.clock, note.silent_s)
        )

    def _lend(self) -> None:
        for rank, answer in self.leases.answers():
            if rank in self.idle:
                self.idle.discard(rank)
                self.context.set_idle([rank], False, [Send(worker_peer(rank), answer)])
            else:
                self.post(worker_peer(rank), answer)

    def _cut_knot(self) -> None:
        """Where all wait for each other each one's call fails, and says so."""
        if tied := self.knots.tied(self.live):
            for rank in self.live:
                self.post(worker_peer(rank), Rejected(self.members[rank].incarnation, tied, fenced=False))

    def _take_back(self, rank: int) -> None:
        self.idle.discard(rank)
        self.knots.go_on(rank, self.context.now)
        self.leases.give_back(rank)
        self._lend()
        self.minimiser.give_back(rank)

    # ---- ends -------------------------------------------------------------------------------------------------------

    def _done(self, rank: int, member: Member, error: str) -> None:
        self.members.move(rank, "done")
        self.context.outgoing += self.parts.end(rank, f"its training has ended at clock {member.clock}", is_lost=False)
        if error:
            self.context.announce_loss(rank, wait=False)
            self.context.stop(
                f"worker {rank} failed at clock {member.clock}:\n{error}", failed=True, culprit=worker_peer(rank)
            )
        self._after_loss(rank)
        self._end()

    def _end(self) -> None:
        """Where all workers are done the job is, once a checkpoint of their last clock is whole."""
        if not self._is_through or self.stopped is not None:
            return
        if self.checkpoints is None or not self.checkpoints.outlasts(self.context.now):
            self.context.stop("all workers are done", failed=False)

    @property
    def _is_through(self) -> bool:
        return not self.live and bool(self.members.states["done"])

    def _lose(self, rank: int, why: str) -> None:
        member = self.members.get(rank)
        if member is None or member.state not in ("running", "expected"):
            return
        member.heard = self.context.now
        self.members.move(rank, "lost")
        self.context.announce_loss(rank, wait=member.is_kept)
        if not member.is_kept:
            self.context.outgoing += self.parts.end(rank, why, is_lost=True)
        if not self.live:
            self.context.stop(
                f"worker {rank} was lost ({why}), and no other is left", failed=True, culprit=worker_peer(rank)
            )
        self._after_loss(rank)

    def _after_loss(self, rank: int) -> None:
        self.batches.forget(rank)
        if self.checkpoints is not None:
            self.checkpoints.gone(rank)
        self._open_barriers()
        self._end_epochs()
        self._take_back(rank)

    def post(self, to: PeerId, body: Any) -> None:
        """A message to a peer, among the actions of the event at hand."""
        self.context.post(to, body)

    def clocks(self) -> dict[int, int]:
        """Of the running workers, as far as they have said; empty once the job ends."""
        running = ((rank, member) for rank, member in self.members.items() if member.state == "running")
        return {rank: member.clock for rank, member in running} if self.stopped is None else {}

    def holders(self) -> list[int]:
        """Shards that hold slices, once these have values."""
        return sorted(set(self.batches.map.shard_S.tolist())) if all(b.ready for b in self.batches.all) else []

    def leased(self) -> dict[str, Spans]:
        """What is done of each leased data set, as far as workers have said."""
        return {data.name: data.done for data in self.leases.sets.values()}

    def clock(self) -> Clock:
        """The least clock of the running workers, as far as they have said."""
        return Clock(min((m.clock for m in self.members.values() if m.state == "running"), default=0))
