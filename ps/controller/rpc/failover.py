"""Which server leads each shard, follows it, or waits: how one takes the place of another, and no push is lost."""

from __future__ import annotations

import time

from ps import wire
from ps.control.frames import Body
from ps.control.handshake import Goodbye, Hello, Refusal
from ps.controller.core.actions import Send
from ps.controller.rpc.connection import Line
from ps.controller.rpc.router import Hub
from ps.controller.rpc.servers import LOOK_S
from ps.messages import Lead
from ps.types import server_peer

TOGETHER_S = 0.5  # schedulers end all processes of a job at once: signals to a server and to the owner are so far apart


class Replacing(Hub):
    """The part of a hub that is about servers."""

    def _greet_server(self, line: Line, hello: Hello) -> None:
        found = self._servers.place(line, hello)
        if found is None:
            self._end(line, Goodbye("all servers are there: this one waits until it is needed", False, True))
            return
        if isinstance(found, Refusal):
            self._refuse(line, found)
            return
        line.shard, line.follows = found
        if line.follows:
            self._servers.following[line.shard] = line
            self._decide(lambda now: self._seat(line, *self.core.follow(line.shard, now)))
            self._welcome(line)
        else:
            self._servers.addresses[line.shard] = hello.data_address
            self._routes[server_peer(line.shard)] = line
            self._welcome(line)
            for frame in self._early.pop(server_peer(line.shard), ()):
                self._put(line, frame)
        if self.config.replicas > 1:
            self._watch()
        self._welcome_waiting()

    def _seat(self, line: Line, seat: int, sends: list[Send]) -> list[Send]:
        line.seat = seat
        return sends

    # ---- servers that go --------------------------------------------------------------------------------------------

    def _is_left(self, line: Line, why: str) -> None:
        with self._lasting.event("leaves", line.number, why):
            line.why = why
            if line.shard >= 0:
                line.leaves_by = time.monotonic() + self.config.timeout_s
                others = self._hold or self.config.replicas > 1 or self.config.server_machines
                if others:
                    self._later(TOGETHER_S, self._server_leaves, line)
                else:
                    self._server_leaves(line)

    def _server_leaves(self, line: Line) -> None:
        """It was asked to end, and stays until its goodbye: as soon as another one can take its place. Without any,
        everybody is told, and leaves while it still answers."""
        if line.state != "joined" or not (self.core.stopped is None or self.core.stopped.failed):
            return
        may_move = self.config.server_machines or line.shard in self._servers.following
        if line.follows or line.shard in self.core.seats.whole:
            self._give_up(line, line.why)
        elif may_move and time.monotonic() < line.leaves_by:
            self._later(TOGETHER_S, self._server_leaves, line)
        else:
            self.server_lost(line.shard, line.why)

    def _lose_server(self, line: Line) -> None:
        """One that led a shard or followed is gone."""
        shard, failed = line.shard, self.core.stopped is not None and self.core.stopped.failed
        if line.follows:
            if self._servers.following.get(shard) is line:
                del self._servers.following[shard]
                self._decide(lambda now: self.core.follower_lost(shard, now))
        elif shard in self.core.seats.whole and not failed:
            self._let_lead(self._servers.following.pop(shard))
            if not self.config.server_machines:
                self._events.append(f"server {shard} was lost ({line.why}); its follower leads, and nothing is lost")
        else:
            self.server_lost(shard, line.why)

    def _let_lead(self, line: Line) -> None:
        """This follower takes the place of the server that has led its shard."""
        assert line.hello is not None
        shard, place = line.shard, line.hello.data_address
        line.follows, self._servers.addresses[shard] = False, place
        self._routes[server_peer(shard)] = line

        def lead(now: float) -> list[Send]:
            told, sends = self.core.lead(shard, now, place)
            self._put(line, Body(wire.encode(self.job, Lead(shard), *told)))
            return sends

        self._decide(lead)

    def _give_up(self, line: Line, why: str) -> None:
        """Nobody counts on this server any more. If it still lives it may come again, as a new one."""
        line.why = why
        with self._lasting.event("gave up", line.number, why):
            self._lose_server(line)
            self._end(line, Goodbye(f"server {line.shard}: another one has taken its place ({why})", False, True))

    def _look_at_followers(self) -> None:
        """After each decision: who may follow no more, and who has got all of a shard that moves."""
        for shard, line in [] if self.core.stopped is not None else list(self._servers.following.items()):
            if line.seat and self.core.seats.following.get(shard) != line.seat:  # who leads has complained of it
                self._give_up(line, "it has lost something, or confirms nothing")
            elif self.config.server_machines and shard in self.core.seats.whole:
                self._give_up(self._routes[server_peer(shard)], f"its shard moves to {line.machine.partition('/')[0]}")

    def _watch(self) -> None:
        if not self._watches and not self._lasting.repeats:
            self._watches = True
            self._look_for_silence()

    def _look_for_silence(self) -> None:
        """Gives up servers that hang or are cut off, as long as there are others that could take their place."""
        if self.outcome is not None:
            return
        now = time.monotonic()
        for line in self._servers.silent(now):
            self._give_up(line, f"silent for {now - line.heard_at:.1f} s")
        self._later(LOOK_S, self._look_for_silence)
