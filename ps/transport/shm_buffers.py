"""Zero-copy buffer exchange between two processes on one host.

Large buffers stay in the sender's shared region, and the message carries a descriptor with their locations and a
per-pair sequence number. The receiver records the numbers that it still holds in an acknowledgment table in its own
region, which the sender polls. There are no release messages, so a lost message cannot leak a buffer, and a buffer is
never reused while it is being read:

- Each sequence number maps to a table slot, which is not reused while that message is held.
- On seeing a gap in the numbers, the receiver marks the skipped messages as released.
- A message that arrives after a higher number is dropped, because its buffers may have been reused.
- Numbers belong to a process rather than a peer id, so a restarted peer ignores messages for its predecessor.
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

HELD_MAX = 1024  # zero-copy messages that a receiver may hold per sender; further messages are copied
CLOSED = HELD_MAX  # index of the slot that is set to 1 when the receiver closes
WORDS = HELD_MAX + 1  # 64-bit slots per acknowledgment table
NUDGE_S = 0.1
NOTE = struct.Struct(f"<{TOKEN_BYTES}s{TOKEN_BYTES}sQ")  # sender token, receiver token, sequence number
PLACE = struct.Struct("<IQQ")  # follows the header once per large buffer: index in the message, offset, bytes


class Neighbour:
    """Another process on this host whose shared region is mapped into this process.

    The table slot of message n contains 2n + 1 while the receiver holds it, and 2n after its release. Received messages
    may be released from any thread; all other calls require the transport's lock.
    """

    KIND = PLACED  # message kind of this class's descriptors

    def __init__(self, region: Region, token: bytes, peer_memory: Array, table: int) -> None:
        self.token = token
        self.table = table  # offset of the local table that acknowledges this peer's messages
        self._region, self._peer_memory = region, peer_memory
        self._local_acks = region.words(table, WORDS)
        self._last_received = 0
        self._peer_acks: memoryview | None = None  # the peer's table, which acknowledges our messages
        self._outstanding: dict[int, tuple[int, Message]] = {}  # slot -> (sequence number, message)
        self._undelivered: dict[int, int] = {}  # sequence number -> bytes, until the peer has received the message
        self._last_sent = 0
        self._next_probe_at, self._is_disconnected = 0.0, False
        self._pid = os.getpid()

    # ---- sending ----

    def has_table(self, offset: int) -> None:
        """Enable zero-copy sends, given the offset of the peer's acknowledgment table in its region."""
        if self._peer_acks is None and not self._is_disconnected and 0 < offset <= len(self._peer_memory) - 8 * WORDS:
            self._peer_acks = self._peer_memory[offset : offset + 8 * WORDS].data.cast("Q")

    @property
    def is_closed(self) -> bool:
        """Whether the peer has closed its transport."""
        acks = self._peer_acks
        return acks is not None and bool(acks[CLOSED])

    @property
    def is_reader(self) -> bool:
        """Whether the peer has mapped this process's region and is still receiving."""
        return self._peer_acks is not None and not self.is_closed

    def reads(self, message: Message) -> bool:
        """Return whether a message can be sent zero-copy: its large buffers are in the region and a slot is free."""
        if not self.is_reader or not large_in(self._region, message):
            return False
        if len(self._outstanding) == HELD_MAX:
            self.look()
        return len(self._outstanding) < HELD_MAX

    @property
    def lends(self) -> bool:
        """Whether the peer may still be reading any of this process's buffers."""
        return bool(self._outstanding)

    @property
    def unseen_bytes(self) -> int:
        """The total size of the zero-copy messages that the peer has not received yet."""
        if self._undelivered:
            self.look()
        return sum(self._undelivered.values())

    def lend(self, message: Message, send: Callable[[Message], object]) -> None:
        """Send the locations of a message's large buffers, and retain the message until the peer releases it.

        If `send` raises OutboxFull or Unreachable, nothing was sent and the caller still owns the message.
        """
        number = self._last_sent + 1
        while number % HELD_MAX in self._outstanding:
            number += 1
        head, region = NOTE.pack(self._region.token, self.token, number), self._region
        descriptor_message = with_places(
            message, head, lambda index, buffer: PLACE.pack(index, region.place_of(buffer), buffer.nbytes)
        )
        # Record the message first, so that an interrupt right after sending cannot free buffers in use.
        self._last_sent, self._outstanding[number % HELD_MAX], self._undelivered[number] = (
            number,
            (number, message),
            message.nbytes,
        )
        try:
            send(descriptor_message)
        except (OutboxFull, Unreachable):
            del self._outstanding[number % HELD_MAX], self._undelivered[number]
            raise
        message.sent()

    def nudge(self, send: Callable[[Message], object]) -> None:
        """Send an empty descriptor, which makes the peer release any earlier messages that were lost. Rate-limited."""
        if (now := time.monotonic()) >= self._next_probe_at:
            self._next_probe_at, self._last_sent = now + NUDGE_S, self._last_sent + 1
            descriptor = NOTE.pack(self._region.token, self.token, self._last_sent)
            send(Message(b"", [np.frombuffer(descriptor, np.uint8)]))

    def look(self) -> None:
        """Poll the peer's acknowledgment table and release the messages that it no longer holds."""
        acks = self._peer_acks
        if not self._outstanding or acks is None:
            return
        is_closed = acks[CLOSED]
        for slot, (number, _) in list(self._outstanding.items()):
            ack = acks[slot]
            if ack >= 2 * number or is_closed:
                self._undelivered.pop(number, None)
                if ack != 2 * number + 1:
                    self._outstanding.pop(slot)[1].release()

    def end(self) -> None:
        """Release all outstanding messages, because the peer has exited or this transport is closing."""
        self._local_acks[CLOSED] = 1
        self._peer_acks, self._is_disconnected = None, True
        self._undelivered.clear()
        while self._outstanding:
            self._outstanding.popitem()[1][1].release()

    # ---- receiving ----

    @property
    def holds_nothing(self) -> bool:
        """Whether every message received from this peer has been released."""
        return not any(ack & 1 for ack in self._local_acks[:HELD_MAX])

    def take(self, message: Message) -> Message | None:
        """Resolve a descriptor into a message backed by the peer's memory. Return None for a probe or a late one."""
        descriptor, *buffers = message.buffers
        _, _, number = NOTE.unpack_from(descriptor.data)
        if number <= self._last_received:
            return None
        for skipped in range(max(self._last_received + 1, number - HELD_MAX + 1), number):
            # otherwise the sender skipped this number because its slot is in use
            if not self._local_acks[skipped % HELD_MAX] & 1:
                self._local_acks[skipped % HELD_MAX] = 2 * skipped
        locations = list(
            PLACE.iter_unpack(descriptor.data[NOTE.size : len(descriptor) - (len(descriptor) - NOTE.size) % PLACE.size])
        )
        self._last_received = number
        if not locations:
            if not self._local_acks[number % HELD_MAX] & 1:
                self._local_acks[number % HELD_MAX] = 2 * number
            return None
        self._local_acks[number % HELD_MAX] = 2 * number + 1
        for index, offset, nbytes in locations:
            buffers.insert(index, self._peer_memory[offset : offset + nbytes])
        return Message(message.header, buffers, partial(self._acknowledge, number))

    def _acknowledge(self, number: int) -> None:
        if os.getpid() == self._pid:  # a forked child must not release its parent's messages
            self._local_acks[number % HELD_MAX] = 2 * number


def with_places(message: Message, head: bytes, pack_location: Callable[[int, Array], bytes]) -> Message:
    """Return a message in which a leading descriptor, `head` plus their locations, replaces the large buffers."""
    descriptor, small = [head], list[Array]()
    for index, buffer in enumerate(message.buffers):
        if buffer.nbytes < PLACED_BYTES:
            small.append(buffer)
        else:
            descriptor.append(pack_location(index, buffer))
    return Message(message.header, [np.frombuffer(b"".join(descriptor), np.uint8), *small])


def large_in(region: Region, message: Message) -> bool:
    """Return whether a message has large buffers and all of them are in `region`."""
    large = [buffer for buffer in message.buffers if buffer.nbytes >= PLACED_BYTES]
    return bool(large) and all(region.place_of(buffer) >= 0 for buffer in large)


def ends_of(message: Message) -> tuple[bytes, bytes] | None:
    """Return the sender and receiver tokens from a message's descriptor, or None if it has no valid descriptor."""
    if not message.buffers or len(message.buffers[0]) < NOTE.size:
        return None
    sender, receiver, _ = NOTE.unpack_from(message.buffers[0].data)
    return sender, receiver
