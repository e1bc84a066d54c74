"""Who takes part: joins, leaves, losses, and who is not heard any more."""

from __future__ import annotations

from typing import Any

from ps.errors import PeerError
from ps.messages import Join, Leave, LeaveDone, Lost, Rejected, Welcome
from ps.server.core.actions import DropUnfinished, Entrust
from ps.server.core.context import Desk
from ps.server.core.log_records import Joined, Left, Stays
from ps.server.core.sync_commit import Rounds
from ps.server.core.worker_state import Member
from ps.types import JOIN_AHEAD_MAX, Clock


class Membership:
    """The workers of one shard."""

    def __init__(self, desk: Desk) -> None:
        self.desk = desk

    def is_welcome(self, message: Any) -> bool:
        """Fences old incarnations and strangers; notes a sign of life."""
        worker, incarnation, members = message.worker, message.incarnation, self.desk.members
        if not 0 <= worker < len(members):
            self._make_room_for(message)
        known, member = self.desk.ledger.incarnation_W[worker], members[worker]
        if incarnation < known or (incarnation == known and member.fenced):
            why = f"worker {worker}: expected incarnation >= {known + member.fenced}, got {incarnation}"
            self.desk.send(worker, Rejected(incarnation, f"{why}; it was declared lost or restarted", fenced=True))
            return False
        if incarnation > known and not isinstance(message, Join):
            return False  # overtook its own Join: comes again
        member.heard = self.desk.now
        return True

    def _make_room_for(self, message: Any) -> None:
        """Who joins may be new. Raises: PeerError for others."""
        worker, known = message.worker, len(self.desk.members)
        if worker < 0 or not isinstance(message, Join):
            raise PeerError(f"worker {worker}: expected a rank below {known}; join first")
        if worker >= known + JOIN_AHEAD_MAX:
            raise PeerError(f"worker {worker}: expected a rank below {known + JOIN_AHEAD_MAX}")
        self.make_room(worker)

    def join(self, join: Join) -> None:
        """A worker, or its new incarnation, takes part from now on."""
        worker, member = join.worker, self.desk.members[join.worker]
        ledger, engine = self.desk.ledger, self.desk.engine
        if join.incarnation > ledger.incarnation_W[worker]:
            self._discard(worker)
            member.joined = not ledger.live_W[worker]
            member.fenced = False
            member.oldest = 0
            if member.joined:
                clock_S = list(map(max, engine.joining_clock_S(), ledger.clock_WS[worker]))
                self.desk.record(Joined(worker, join.incarnation, clock_S))
                engine.join(worker)
                live = [m.clock for w, m in enumerate(self.desk.members) if ledger.live_W[w] and w != worker]
                own_S = engine.standing_S(worker)  # its first tick has to close what is behind on any slice
                if own_S and not self.by_version:
                    member.clock = min(own_S)
                else:
                    member.clock = max([min(live, default=member.clock), *clock_S])
            else:
                self.desk.record(Joined(worker, join.incarnation, ledger.clock_WS[worker].copy()))
                if not self.by_version:
                    member.clock = min([member.clock, *engine.standing_S(worker)])
        ids, seq_S, clock_S = ledger.ids_S.copy(), engine.admitted_WS[worker].copy(), self._clock_S(worker).copy()
        ahead = engine.ahead(worker)
        ahead_P = [ids[index] for index, _ in ahead], [clock for _, clock in ahead]
        self.desk.send(
            worker, Welcome(join.incarnation, member.joined, Clock(member.clock), ids, seq_S, clock_S, *ahead_P)
        )

    @property
    def by_version(self) -> bool:
        """Rounds are versions, and no push belongs to a clock."""
        return isinstance(self.desk.engine, Rounds) and not self.desk.engine.by_clock

    def _clock_S(self, worker: int) -> list[int]:
        """Clocks that the worker has finished, per slice; where rounds are versions, its ticks."""
        if self.by_version:
            return [self.desk.members[worker].clock] * len(self.desk.ledger.ids_S)
        return self.desk.engine.clock_S(worker)

    def leave(self, leave: Leave) -> None:
        """It has finished its work."""
        worker = leave.worker
        if self.desk.ledger.live_W[worker]:
            self._discard(worker)
            self.desk.record(Left(worker, leave.incarnation, done=True))
            self.desk.engine.leave(worker)
        self.desk.send(worker, LeaveDone(leave.incarnation))

    def lost(self, lost: Lost) -> None:
        """The controller says that a worker is gone."""
        worker = lost.worker
        if lost.wait:
            return
        self.make_room(worker)  # its Join may come after the news of its end: then it is refused
        known, live = self.desk.ledger.incarnation_W[worker], self.desk.ledger.live_W[worker]
        if lost.incarnation < known:
            return
        if live:
            self._discard(worker)
        if live or lost.incarnation > known:
            self.desk.record(Left(worker, lost.incarnation, done=False))
        if live:
            self.desk.engine.leave(worker)
        self.desk.members[worker].fenced = True

    def _discard(self, worker: int) -> None:
        """Drops what the worker left unfinished: queued pushes, open rounds, open ticks, parked pulls."""
        self.desk.actions.append(DropUnfinished(worker, self.desk.engine.discard(worker)))
        member = self.desk.members[worker]
        member.clock = self._closed(member)  # what was not closed, it does again
        member.ticks.clear()
        member.pulls.clear()
        self._entrust(worker, member)

    def _entrust(self, worker: int, member: Member) -> None:
        """Followers get what it has pushed up to here and cannot send again."""
        engine = self.desk.engine
        if not isinstance(engine, Rounds) and not engine.kept_of(worker):
            return
        if len(self.desk.ledger.ids_S) and not self.by_version:  # ticks that an earlier primary has heard
            member.clock = max([member.clock, *engine.clock_S(worker)])
        self.desk.actions.append(Entrust(self.stays(worker)))

    @staticmethod
    def _closed(member: Member) -> int:
        """Where it stands without the ticks that still wait for pushes."""
        return min([member.clock, *(tick.clock for tick in member.ticks)])

    def stays(self, worker: int) -> Stays:
        """What this worker has pushed that is not in the ledger yet, and how far it has come."""
        engine, clock = self.desk.engine, self._closed(self.desk.members[worker])
        done_S = engine.done_WS[worker].copy() if isinstance(engine, Rounds) else []
        if len(self.desk.ledger.ids_S) and not self.by_version:
            clock = min([clock, *engine.standing_S(worker)])
        return Stays(worker, engine.kept_of(worker), done_S, clock)

    def make_room(self, worker: int) -> None:
        """Rows up to this rank."""
        self.desk.ledger.make_room(worker)
        self.desk.engine.make_room(worker)
        while len(self.desk.members) <= worker:
            self.desk.members.append(Member())
