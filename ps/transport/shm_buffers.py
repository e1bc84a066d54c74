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
from ps.transport.shm_region import TOKEN_BYTES, ZERO_COPY_MIN_BYTES, SharedRegion
from ps.transport.zmq_framing import SHM_DESCRIPTOR
from ps.types import Array

HELD_MAX = 1024  # zero-copy messages that a receiver may hold per sender; further messages are copied
CLOSED_SLOT = HELD_MAX  # index of the slot that is set to 1 when the receiver closes
TABLE_SLOTS = HELD_MAX + 1  # 64-bit slots per acknowledgment table
PROBE_INTERVAL_S = 0.1
DESCRIPTOR_HEADER = struct.Struct(f"<{TOKEN_BYTES}s{TOKEN_BYTES}sQ")  # sender token, receiver token, sequence number
LOCATION = struct.Struct("<IQQ")  # follows the header once per large buffer: index in the message, offset, bytes


class ShmPeer:
    """Another process on this host whose shared region is mapped into this process.

    The table slot of message n contains 2n + 1 while the receiver holds it, and 2n after its release. Received messages
    may be released from any thread; all other calls require the transport's lock.
    """

    KIND = SHM_DESCRIPTOR  # message kind of this class's descriptors

    def __init__(self, region: SharedRegion, token: bytes, peer_memory: Array, table: int) -> None:
        self.token = token
        self.table_offset = table  # offset of the local table that acknowledges this peer's messages
        self._region, self._peer_memory = region, peer_memory
        self._local_acks = region.uint64_view(table, TABLE_SLOTS)
        self._last_received = 0
        self._peer_acks: memoryview | None = None  # the peer's table, which acknowledges our messages
        self._outstanding: dict[int, tuple[int, Message]] = {}  # slot -> (sequence number, message)
        self._undelivered: dict[int, int] = {}  # sequence number -> bytes, until the peer has received the message
        self._last_sent = 0
        self._next_probe_at, self._is_disconnected = 0.0, False
        self._pid = os.getpid()

    # ---- sending ----

    def confirm_reader(self, offset: int) -> None:
        """Enable zero-copy sends, given the offset of the peer's acknowledgment table in its region."""
        if (
            self._peer_acks is None
            and not self._is_disconnected
            and 0 < offset <= len(self._peer_memory) - 8 * TABLE_SLOTS
        ):
            self._peer_acks = self._peer_memory[offset : offset + 8 * TABLE_SLOTS].data.cast("Q")

    @property
    def is_closed(self) -> bool:
        """Whether the peer has closed its transport."""
        acks = self._peer_acks
        return acks is not None and bool(acks[CLOSED_SLOT])

    @property
    def is_reader(self) -> bool:
        """Whether the peer has mapped this process's region and is still receiving."""
        return self._peer_acks is not None and not self.is_closed

    def can_send(self, message: Message) -> bool:
        """Return whether a message can be sent zero-copy: its large buffers are in the region and a slot is free."""
        if not self.is_reader or not has_shareable_buffers(self._region, message):
            return False
        if len(self._outstanding) == HELD_MAX:
            self.poll_acks()
        return len(self._outstanding) < HELD_MAX

    @property
    def has_outstanding(self) -> bool:
        """Whether the peer may still be reading any of this process's buffers."""
        return bool(self._outstanding)

    @property
    def undelivered_bytes(self) -> int:
        """The total size of the zero-copy messages that the peer has not received yet."""
        if self._undelivered:
            self.poll_acks()
        return sum(self._undelivered.values())

    def send(self, message: Message, send: Callable[[Message], object]) -> None:
        """Send the locations of a message's large buffers, and retain the message until the peer releases it.

        If `send` raises OutboxFull or Unreachable, nothing was sent and the caller still owns the message.
        """
        number = self._last_sent + 1
        while number % HELD_MAX in self._outstanding:
            number += 1
        head, region = DESCRIPTOR_HEADER.pack(self._region.token, self.token, number), self._region
        descriptor_message = to_descriptor_message(
            message, head, lambda index, buffer: LOCATION.pack(index, region.offset_of(buffer), buffer.nbytes)
        )
        # Record the message first, so that an interrupt right after sending cannot free buffers in use.
        self._last_sent = number
        self._outstanding[number % HELD_MAX] = number, message
        self._undelivered[number] = message.nbytes
        try:
            send(descriptor_message)
        except (OutboxFull, Unreachable):
            del self._outstanding[number % HELD_MAX], self._undelivered[number]
            raise
        message.sent()

    def probe(self, send: Callable[[Message], object]) -> None:
        """Send an empty descriptor, which makes the peer release any earlier messages that were lost. Rate-limited."""
        if (now := time.monotonic()) >= self._next_probe_at:
            self._next_probe_at, self._last_sent = now + PROBE_INTERVAL_S, self._last_sent + 1
            descriptor = DESCRIPTOR_HEADER.pack(self._region.token, self.token, self._last_sent)
            send(Message(b"", [np.frombuffer(descriptor, np.uint8)]))

    def poll_acks(self) -> None:
        """Poll the peer's acknowledgment table and release the messages that it no longer holds."""
        acks = self._peer_acks
        if not self._outstanding or acks is None:
            return
        is_closed = acks[CLOSED_SLOT]
        for slot, (number, _) in list(self._outstanding.items()):
            ack = acks[slot]
            if ack >= 2 * number or is_closed:
                self._undelivered.pop(number, None)
                if ack != 2 * number + 1:
                    self._outstanding.pop(slot)[1].release()

    def disconnect(self) -> None:
        """Release all outstanding messages, because the peer has exited or this transport is closing."""
        self._local_acks[CLOSED_SLOT] = 1
        self._peer_acks, self._is_disconnected = None, True
        self._undelivered.clear()
        while self._outstanding:
            self._outstanding.popitem()[1][1].release()

    # ---- receiving ----

    @property
    def all_released(self) -> bool:
        """Whether every message received from this peer has been released."""
        return not any(ack & 1 for ack in self._local_acks[:HELD_MAX])

    def receive(self, message: Message) -> Message | None:
        """Resolve a descriptor into a message backed by the peer's memory. Return None for a probe or a late one."""
        descriptor, *buffers = message.buffers
        _, _, number = DESCRIPTOR_HEADER.unpack_from(descriptor.data)
        if number <= self._last_received:
            return None
        for skipped in range(max(self._last_received + 1, number - HELD_MAX + 1), number):
            # Leave held slots unchanged: the sender skips their numbers on purpose.
            if not self._local_acks[skipped % HELD_MAX] & 1:
                self._local_acks[skipped % HELD_MAX] = 2 * skipped
        locations = list(
            LOCATION.iter_unpack(
                descriptor.data[
                    DESCRIPTOR_HEADER.size : len(descriptor)
                    - (len(descriptor) - DESCRIPTOR_HEADER.size) % LOCATION.size
                ]
            )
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


def to_descriptor_message(message: Message, head: bytes, pack_location: Callable[[int, Array], bytes]) -> Message:
    """Return a message in which a leading descriptor, `head` plus their locations, replaces the large buffers."""
    descriptor, small = [head], list[Array]()
    for index, buffer in enumerate(message.buffers):
        if buffer.nbytes < ZERO_COPY_MIN_BYTES:
            small.append(buffer)
        else:
            descriptor.append(pack_location(index, buffer))
    return Message(message.header, [np.frombuffer(b"".join(descriptor), np.uint8), *small])


def has_shareable_buffers(region: SharedRegion, message: Message) -> bool:
    """Return whether a message has large buffers and all of them are in `region`."""
    large = [buffer for buffer in message.buffers if buffer.nbytes >= ZERO_COPY_MIN_BYTES]
    return bool(large) and all(region.offset_of(buffer) >= 0 for buffer in large)


def descriptor_tokens(message: Message) -> tuple[bytes, bytes] | None:
    """Return the sender and receiver tokens from a message's descriptor, or None if it has no valid descriptor."""
    if not message.buffers or len(message.buffers[0]) < DESCRIPTOR_HEADER.size:
        return None
    sender, receiver, _ = DESCRIPTOR_HEADER.unpack_from(message.buffers[0].data)
    return sender, receiver
