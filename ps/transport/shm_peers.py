"""The other processes on this host: who can read our region, and whose we can."""

from __future__ import annotations

import os
import select
import struct
import time
from collections.abc import Callable
from functools import partial

from ps.errors import OutboxFull
from ps.transport.base import Message, Unreachable
from ps.transport.fabric import NAME_BYTES, Card, Far
from ps.transport.shm_buffers import WORDS, Neighbour, ends_of
from ps.transport.shm_region import TOKEN_BYTES, Region, mapped
from ps.types import PeerId

ASK_S = 0.1  # whether they live is asked so often
STAYS_S = 1.0  # messages of a process that has ended are read for so long
# Our token, theirs or zeros, pid, descriptor, their table, the length of our card's name, and the name.
OFFER = struct.Struct(f"<{TOKEN_BYTES}s{TOKEN_BYTES}sQIQB{NAME_BYTES}s")
HAS_READ = struct.Struct(f"<{TOKEN_BYTES}s{TOKEN_BYTES}sQ")  # our token, theirs, the number up to which all is read
NOBODY = bytes(TOKEN_BYTES)
NEW_TABLE = memoryview(bytes(8 * WORDS)).cast("Q")
NO_OFFER = bytes(OFFER.size)  # of who has no region: a process before it under the same name may have had one


class Neighbours:
    """Those of one transport, whose lock guards them.

    Nobody has to know beforehand who shares a host. Each side offers its region with its first message, and whoever can
    map it says so in an offer of its own. Those on other hosts read by their card, where both have one. To all others
    messages travel whole.
    """

    def __init__(self, has_card: bool = False) -> None:
        """Raises: OSError, see `Region`; ConfigError, see `Card`."""
        self.region = Region()
        self.card = Card(self.region) if has_card else None
        self._far: dict[bytes, Far] = {}  # by token
        self._found: dict[bytes, Neighbour] = {}  # by token
        self._at: dict[PeerId, list[Neighbour | Far]] = {}  # by name, of who was last heard of there: how it reads
        self._told: set[bytes] = set()  # tokens of those who know how they are read, as far as we know
        self._lives = select.poll()  # descriptors that tell of the end of a process
        self._life_of: dict[int, Neighbour] = {}
        self._ended: list[tuple[float, Neighbour]] = []  # since when
        self._ask_at = 0.0
        self._pid = os.getpid()

    # ---- getting to know each other ---------------------------------------------------------------------------------

    def offer(self, token: bytes = NOBODY, table: int = 0) -> bytes:
        """What lets another process read here; one that is known learns where its table is, too."""
        name = b"" if self.card is None else self.card.name
        return OFFER.pack(self.region.token, token, self._pid, self.region.fd, table, len(name), name)

    def hear(self, sender: PeerId, offer: bytes) -> bytes | None:
        """Takes an offer. Returns the one that answers it, where there is news for the other side."""
        token, receiver, pid, fd, table, size, name = OFFER.unpack(offer)
        near = self._found.get(token) or self._find(token, pid, fd)
        far = self._far.get(token) or (self._connect(token, name[:size]) if size else None)
        if near is None and far is None:
            self.forget(sender)
            return None
        self._at[sender] = [one for one in (near, far) if one is not None]
        if receiver == self.region.token:
            for one in self._at[sender]:
                one.has_table(table)
            if token in self._told:
                return None
        self._told.add(token)
        return self.offer(token, 0 if near is None else near.table)

    def _connect(self, token: bytes, name: bytes) -> Far | None:
        far = None if self.card is None else self.card.connect(token, name)
        if far is not None:
            self._far[token] = far
        return far

    def _find(self, token: bytes, pid: int, fd: int) -> Neighbour | None:
        if self.card is not None and self.card.is_alone:
            return None
        try:
            life = os.pidfd_open(pid)  # first: the process that is found behind it is the one that it stands for
        except (OSError, OverflowError):
            return None
        region = mapped(pid, fd, token)
        table = -1 if region is None else self.region.take(8 * WORDS)
        if region is None or table < 0:
            os.close(life)
            return None
        self.region.words(table, WORDS)[:] = NEW_TABLE
        other = self._found[token] = self._life_of[life] = Neighbour(self.region, token, region, table)
        self._lives.register(life, select.POLLIN)
        return other

    def forget(self, name: PeerId) -> None:
        """Somebody else may be there now; who it is says so."""
        for one in self._at.pop(name, ()):
            self._told.discard(one.token)

    # ---- messages ---------------------------------------------------------------------------------------------------

    @property
    def readers(self) -> int:
        """Those who can read here."""
        near = sum([other.is_reader for other in self._life_of.copy().values()])
        return near + sum([other.is_reader for other in self._far.copy().values()])

    @property
    def lends_far(self) -> bool:
        """Somebody on another host has not read everything yet."""
        return any(far.lends and far.is_reader for far in self._far.values())

    def at(self, name: PeerId) -> Neighbour | Far | None:
        """The process behind this name, in the best way in which it reads here; None: in none."""
        return next((one for one in self._at.get(name, ()) if one.is_reader), None)

    def lender(self, message: Message, is_far: bool) -> Neighbour | Far | None:
        """Who has lent the buffers of this message to this process; None: it was sent to another one, or nobody that is
        known has, so it counts as lost."""
        ends = ends_of(message)
        if ends is None or ends[1] != self.region.token:
            return None
        return self._far.get(ends[0]) if is_far else self._found.get(ends[0])

    def how_far(self, far: Far) -> bytes:
        """Tells it what we have read."""
        return HAS_READ.pack(self.region.token, far.token, far.read_up_to)

    def hear_read(self, said: bytes) -> None:
        """One has told us so."""
        token, receiver, number = HAS_READ.unpack(said)
        if receiver == self.region.token and (far := self._far.get(token)) is not None:
            far.has_read(number)

    def look(self) -> None:
        """Lets go of what nobody holds any more."""
        for other in self._found.values():
            other.look()
        if (now := time.monotonic()) >= self._ask_at:
            self._ask_at = now + ASK_S
            self._ask_who_is_there(now)

    def ask(self, send: Callable[[PeerId, Message], object]) -> None:
        """Those on other hosts who have long said nothing of what they were lent. Who is replaced, or cannot be reached
        for long, is given up."""
        for far in [far for far in self._far.values() if far.is_silent]:
            names = [name for name, ways in self._at.items() if far in ways]
            try:
                if not names:
                    raise Unreachable
                far.nudge(partial(send, names[0]))
            except Unreachable:
                if far.is_gone:
                    far.end()
                    del self._far[far.token]
                    self._told.discard(far.token)
            except OutboxFull:
                pass

    def _ask_who_is_there(self, now: float) -> None:
        """What was lent to a process that has ended is free. Its own region stays for as long as messages may come."""
        gone = {life for life, _ in self._lives.poll(0)}
        for life in gone.union(life for life, other in self._life_of.items() if other.is_closed):
            other = self._life_of[life]
            if life not in gone:
                other.look()  # it has closed, and may still hold something
                if other.lends:
                    continue
            other.end()
            self._ended.append((now, other))
            self._drop(life)
        while self._ended and now - self._ended[0][0] > STAYS_S:
            _, other = self._ended.pop(0)
            del self._found[other.token]
            self._told.discard(other.token)
            self._at = {name: ways for name, ways in self._at.items() if other not in ways}
            if other.holds_nothing:
                self.region.give_back(other.table, 8 * WORDS)

    def _drop(self, life: int) -> None:
        self._lives.unregister(life)
        del self._life_of[life]
        os.close(life)

    def close(self) -> None:
        """Nothing is lent or taken any more. What others still read stays whole: nobody writes to this region again."""
        if os.getpid() != self._pid:  # a forked child has none of this
            return
        for far in self._far.values():
            far.end()
        if self.card is not None:
            self.card.close()
        self.region.close()
        for other in self._found.values():
            other.end()
        for life in list(self._life_of):
            self._drop(life)
