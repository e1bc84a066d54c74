"""What two processes on one host read of each other: buffers stay where they are, messages carry their places.

Messages with places are numbered for each pair. Who receives one writes into a table of its own region which numbers it
holds, and the sender reads it there when it wants to know. So no message says that a buffer is free, none that is lost
keeps one away for good, and nobody writes to what somebody else reads:

- A number has a word of the table, which no other gets as long as it is held.
- A number that was passed over never came: who sees a later one writes that it does not hold those before.
- A number that is not above the last comes too late: its buffers may be in use again. The message counts as lost.
- Numbers belong to processes, not to names: a message for one that has ended is not taken by its successor.
"""

from __future__ import annotations

import os
import struct
import time
from collections.abc import Callable
from functools import partial

import numpy as np

from ps.errors import OutboxFull
from ps.transport.base import Message, Unreachable
from ps.transport.packing import PLACED
from ps.transport.shm_region import PLACED_BYTES, TOKEN_BYTES, Region
from ps.types import Array

HELD_MAX = 1024  # messages that one process may hold of another's; what goes beyond is sent whole
CLOSED = HELD_MAX  # the word behind theirs: 1 once nobody reads messages any more
WORDS = HELD_MAX + 1  # of a table
NUDGE_S = 0.1
NOTE = struct.Struct(f"<{TOKEN_BYTES}s{TOKEN_BYTES}sQ")  # tokens of sender and receiver, number; behind it the places:
PLACE = struct.Struct("<IQQ")  # which buffer of the message, where it begins, its bytes


class Neighbour:
    """Another process whose region is mapped here. A number's word is twice the number, and 1 more while it is held.

    Only the release of received messages may come from any thread; all else is for who has the transport's lock.
    """

    KIND = PLACED  # of messages with places in our region

    def __init__(self, ours: Region, token: bytes, theirs: Array, table: int) -> None:
        self.token = token
        self.table = table  # place of the one that we write for it
        self._region, self._theirs = ours, theirs
        self._taken = ours.words(table, WORDS)
        self._last_taken = 0
        self._words: memoryview | None = None  # its table for us
        self._lent: dict[int, tuple[int, Message]] = {}  # by word: number, and what is read here
        self._unseen: dict[int, int] = {}  # bytes by number: it has not received them yet
        self._last_lent = 0
        self._nudge_at, self._is_over = 0.0, False
        self._pid = os.getpid()

    # ---- what it reads here -----------------------------------------------------------------------------------------

    def has_table(self, place: int) -> None:
        """It has said where it writes what it holds: from now on it can be lent to."""
        if self._words is None and not self._is_over and 0 < place <= len(self._theirs) - 8 * WORDS:
            self._words = self._theirs[place : place + 8 * WORDS].data.cast("Q")

    @property
    def is_closed(self) -> bool:
        """It has said that it reads no more messages."""
        words = self._words
        return words is not None and bool(words[CLOSED])

    @property
    def is_reader(self) -> bool:
        """It can read here, and still does."""
        return self._words is not None and not self.is_closed

    def reads(self, message: Message) -> bool:
        """Large buffers of this message can be read in place: there are some, and all lie in our region."""
        if not self.is_reader or not large_in(self._region, message):
            return False
        if len(self._lent) == HELD_MAX:
            self.look()
        return len(self._lent) < HELD_MAX

    @property
    def lends(self) -> bool:
        """It may still read something of ours."""
        return bool(self._lent)

    @property
    def unseen_bytes(self) -> int:
        """Of what it has not received yet."""
        if self._unseen:
            self.look()
        return sum(self._unseen.values())

    def lend(self, message: Message, send: Callable[[Message], object]) -> None:
        """Sends a message with places instead of its large buffers. Raises: what `send` does; then nothing has left."""
        number = self._last_lent + 1
        while number % HELD_MAX in self._lent:
            number += 1
        head, region = NOTE.pack(self._region.token, self.token, number), self._region
        placed = with_places(message, head, lambda index, one: PLACE.pack(index, region.place_of(one), one.nbytes))
        # First: whatever interrupts this after it has left, its buffers are not free.
        self._last_lent, self._lent[number % HELD_MAX], self._unseen[number] = number, (number, message), message.nbytes
        try:
            send(placed)
        except (OutboxFull, Unreachable):
            del self._lent[number % HELD_MAX], self._unseen[number]
            raise
        message.sent()

    def nudge(self, send: Callable[[Message], object]) -> None:
        """Tells it of one more number, in case that all before was lost. Does nothing when called again too soon."""
        if (now := time.monotonic()) >= self._nudge_at:
            self._nudge_at, self._last_lent = now + NUDGE_S, self._last_lent + 1
            note = NOTE.pack(self._region.token, self.token, self._last_lent)
            send(Message(b"", [np.frombuffer(note, np.uint8)]))

    def look(self) -> None:
        """Lets go of what it holds no longer."""
        words = self._words
        if not self._lent or words is None:
            return
        is_closed = words[CLOSED]
        for place, (number, _) in list(self._lent.items()):
            word = words[place]
            if word >= 2 * number or is_closed:
                self._unseen.pop(number, None)
                if word != 2 * number + 1:
                    self._lent.pop(place)[1].release()

    def end(self) -> None:
        """Nothing is lent any more: the other process has ended, or this side closes."""
        self._taken[CLOSED] = 1
        self._words, self._is_over = None, True
        self._unseen.clear()
        while self._lent:
            self._lent.popitem()[1][1].release()

    # ---- what we read there -----------------------------------------------------------------------------------------

    @property
    def holds_nothing(self) -> bool:
        """All that was received of it is released."""
        return not any(word & 1 for word in self._taken[:HELD_MAX])

    def take(self, message: Message) -> Message | None:
        """The message that it has lent as this one; None: a nudge, or one that comes too late."""
        note, *buffers = message.buffers
        _, _, number = NOTE.unpack_from(note.data)
        if number <= self._last_taken:
            return None
        for passed in range(max(self._last_taken + 1, number - HELD_MAX + 1), number):
            if not self._taken[passed % HELD_MAX] & 1:  # else it was passed over because that word is in use
                self._taken[passed % HELD_MAX] = 2 * passed
        places = list(PLACE.iter_unpack(note.data[NOTE.size : len(note) - (len(note) - NOTE.size) % PLACE.size]))
        self._last_taken = number
        if not places:
            if not self._taken[number % HELD_MAX] & 1:
                self._taken[number % HELD_MAX] = 2 * number
            return None
        self._taken[number % HELD_MAX] = 2 * number + 1
        for index, place, nbytes in places:
            buffers.insert(index, self._theirs[place : place + nbytes])
        return Message(message.header, buffers, partial(self._let_go, number))

    def _let_go(self, number: int) -> None:
        if os.getpid() == self._pid:  # a forked child has messages of its parent, and no say in them
            self._taken[number % HELD_MAX] = 2 * number


def with_places(message: Message, head: bytes, place: Callable[[int, Array], bytes]) -> Message:
    """What travels of it: a note in front, which begins with `head` and has the place of each large buffer."""
    note, small = [head], list[Array]()
    for index, buffer in enumerate(message.buffers):
        if buffer.nbytes < PLACED_BYTES:
            small.append(buffer)
        else:
            note.append(place(index, buffer))
    return Message(message.header, [np.frombuffer(b"".join(note), np.uint8), *small])


def large_in(region: Region, message: Message) -> bool:
    """A message has large buffers, and all lie in this region."""
    large = [buffer for buffer in message.buffers if buffer.nbytes >= PLACED_BYTES]
    return bool(large) and all(region.place_of(buffer) >= 0 for buffer in large)


def ends_of(message: Message) -> tuple[bytes, bytes] | None:
    """The tokens of sender and receiver; None where it cannot be a message that `Neighbour.lend` has made."""
    if not message.buffers or len(message.buffers[0]) < NOTE.size:
        return None
    sender, receiver, _ = NOTE.unpack_from(message.buffers[0].data)
    return sender, receiver
