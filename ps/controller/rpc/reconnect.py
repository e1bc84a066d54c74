"""Peers that come back: to a controller that was started again, or after a cut of the network."""

from __future__ import annotations

import time
from dataclasses import replace
from typing import Any

from ps.control.frames import read_to_controller
from ps.control.handshake import Goodbye, Hello, Refusal
from ps.controller.rpc.connection import Line
from ps.controller.rpc.failover import Replacing

BACK_S = 3.0  # a peer has so long to find a controller that was started again, where another can take its place


class Returning(Replacing):
    """A hub that knows its peers again."""

    def go_on(self) -> None:
        """Goes through what an earlier process of this controller was told. Its peers have some time to come back."""
        checkpoints, self.core.checkpoints = self.core.checkpoints, None  # one that was under way is made anew
        self._lasting.repeat(self._happen)
        self._events.clear()
        for line in list(self._lines.values()):
            if line.state == "joined":
                line.is_away = True
                self._later(BACK_S, self._miss, line, time.monotonic() + self.config.timeout_s)
                if line.leaves_by:
                    self._later(BACK_S, self._server_leaves, line)
            else:  # it never was let in, and asks again
                self.closed(line)
        now, self._grace = self._lasting.now(), None
        self.core.members.excuse(now)
        if checkpoints is not None:
            checkpoints.begin_again(now)
            self.core.checkpoints = checkpoints
        if self.config.replicas > 1 and self._servers.following:
            self._watch()
        self._decide(lambda now: [])

    def leave(self) -> None:
        """The job goes on without this process; its peers look for the next one."""
        assert self._lasting.log is not None
        self._lasting.log.close()
        self._lasting.log, self.outcome = None, ("its controller has left", False)

    def _happen(self, name: str, *what: Any) -> None:
        """Again, as it was written down."""
        if name == "hello":
            number, raw = what
            hello, self._made = read_to_controller(raw), max(self._made, number)
            assert isinstance(hello, Hello)
            line = self._add(number)
            line.is_away = True
            self._greet(line, hello)
        elif name in ("heard", "closed", "gave up", "leaves"):
            number, *rest = what
            if number not in self._lines:
                return
            line = self._lines[number]
            if name == "heard":
                self._hear(line, *rest)
            elif name == "gave up":
                self._give_up(line, *rest)
            elif name == "leaves":
                self._is_left(line, *rest)
            else:
                [line.why] = rest
                self.closed(line)
        elif name == "timer":
            self._on_timer(*what)
        else:
            getattr(self, name)(*what)

    def finish(self) -> None:
        """As before; those that are away have little time left to hear it."""
        was_over = self.outcome is not None
        super().finish()
        for line in [] if was_over else list(self._lines.values()):
            if line.is_away:
                self._later(BACK_S, self._miss, line)

    def _miss(self, line: Line, until: float = 0.0) -> None:
        """It was there before this process, and has not come back. until: so long it has if nobody can replace it."""
        if not line.is_away or self._lines.get(line.number) is not line:
            return
        if time.monotonic() < until and not self._is_replaceable(line):
            self._later(BACK_S, self._miss, line, until)
            return
        line.why = "it has not come back to the controller, which was started again"
        self.closed(line)

    def _is_replaceable(self, line: Line) -> bool:
        """Another server has all that it had, and is back."""
        other = self._servers.leading(line.shard) if line.follows else self._servers.following.get(line.shard)
        has_all = line.follows or line.shard in self.core.seats.whole
        return line.shard >= 0 and has_all and other is not None and not other.is_away

    def _greet(self, line: Line, hello: Hello) -> None:
        if (missed := self._unwelcomed(hello)) is not None:
            hello = replace(hello, job=self.job, line=missed.number)
        if hello.line:
            self._take_back(line, hello)
        else:
            super()._greet(line, hello)

    def _unwelcomed(self, hello: Hello) -> Line | None:
        """A server whose Welcome was lost with the process that wrote it says its first Hello again."""
        if hello.role != "server" or hello.line or self.core.batches.all or self._lasting.repeats:
            return None
        away = [line for line in self._lines.values() if line.is_away and line.hello is not None]
        same = (line for line in away if line.hello is not None and line.hello.data_address == hello.data_address)
        return next(same, None)

    def _take_back(self, line: Line, hello: Hello) -> None:
        """A peer whose stream has ended, and it knows of no reason."""
        before = self._lines.get(hello.line)
        if self.outcome is not None:  # the job has ended while it was away
            self._end(line, Goodbye(*self.outcome))
            if before is not None:
                self.closed(before)
            return
        is_known = before is not None and before.state == "joined" and hello.job == self.job
        if before is not None and self._lasting.log is None:  # nothing was kept of what it may have missed
            self.closed(before)
            is_known = False
        if before is None or not is_known or not self._lasting.knows(hello.got):
            line.hello = hello
            if hello.role == "server" and hello.job == self.job and self.config.replicas > 1:
                self._end(line, Goodbye("its connection had ended, and it was given up", False, True))
            else:
                got = "one that is not known any more"
                self._refuse(line, Refusal("line", "a peer of this controller", got, "start it again"))
            return
        del self._lines[line.number], self._routes[line.name]
        line.set_late(None)
        line.go_on(before)
        self._lines[line.number] = line
        for peer in [peer for peer, routed in self._routes.items() if routed is before]:
            self._routes[peer] = line
        if self._servers.following.get(line.shard) is before:
            self._servers.following[line.shard] = line
        before.state = "over"
        before.cut.set()
        line.kept.got(hello.got)
        self._put(line, self._welcome_of(line))
        for raw in line.kept.left():
            line.outbox.put(raw)
