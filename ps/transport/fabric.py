"""Large buffers of other hosts, read by their cards where they lie (RDMA).

As between neighbours (`lending`) a message carries places, here with the key that lets a card read there. Who receives
it reads the bytes into a buffer of its own, and then says up to which number it has read: the last word holds for all
before it, so none that is lost matters. Messages behind one that is being read wait for it.

Nobody sees from here whether a process on another host has ended. Who cannot be reached for long is given up: a word
beside the buffers says so, and then they are used again. Whoever reads a buffer reads that word last, and takes the
message only if it still is 0.
"""

from __future__ import annotations

import logging
import os
import struct
import time
from collections import deque
from collections.abc import Callable, Iterator
from functools import partial
from typing import Any

import numpy as np

from ps.buffers import Buffer, Pool
from ps.errors import ConfigError, OutboxFull
from ps.transport.base import Message, Unreachable
from ps.transport.packing import FAR
from ps.transport.shm_buffers import NOTE, large_in, with_places
from ps.transport.shm_region import PIECE_BYTES, PLACED_BYTES, Region
from ps.types import Array, PeerId

log = logging.getLogger("ps")

PROVIDERS = "verbs;ofi_rxm", "efa", "cxi"
PROVIDER = "PS_FABRIC"  # variable: one provider, for processes of this host, too
NAME_BYTES = 64  # of a card, for others
READ_S = 10.0  # a message whose buffers take longer is lost
ERRORS_MAX = 3  # after so many lost messages, one behind the other, the next ones travel whole
ASK_S = 1.0  # who says nothing of what it was lent is asked so often
GONE_S = 10.0  # and given up when it cannot be reached for so long
WORD = struct.Struct("<QQ")  # behind the note: address and key of the word
PLACE = struct.Struct("<IQQQ")  # which buffer of the message, its address, its key, its bytes


class Reading:
    """A message whose buffers are on their way."""

    def __init__(self, far: Far, number: int, message: Message) -> None:
        self.far, self.number, self.message = far, number, message
        self.buffers: list[Buffer] = []
        self.is_over, self.error = False, ""
        self.began = time.monotonic()
        self.is_given_up = False


class Card:
    """Lets others read our region, and reads theirs."""

    def __init__(self, region: Region) -> None:
        """Raises: ConfigError where there is no card, or nothing to use it with."""
        try:
            from ps.transport import _fabric
        except ImportError:
            raise ConfigError(
                "transport: fabric: expected libfabric, here and when ps was built, got none; apt-get install "
                "libfabric-dev, then make native"
            ) from None
        chosen = os.environ.get(PROVIDER, "")
        self.is_alone = bool(chosen)  # for all peers
        self._region, self._pool = region, Pool(region.empty)
        self._pieces: set[int] = set()  # that others may read
        self._is_broken = False  # it takes no more memory
        self._readings: dict[int, Reading] = {}
        self._last_id = 0
        self._lines: dict[PeerId, deque[Reading | Message]] = {}  # what came from whom, in order
        errors = []
        for provider in (chosen,) if chosen else PROVIDERS:
            try:
                self._fabric = _fabric.Fabric(provider)
                break
            except RuntimeError as error:
                errors.append(f"{provider}: {error}")
        else:
            raise ConfigError(
                f"transport: fabric: expected a card that libfabric can use, got none ({'; '.join(errors)}); look at "
                f"fi_info; transport=auto goes without"
            )
        self.name: bytes = self._fabric.name
        self.fd: int = self._fabric.fileno()

    def connect(self, token: bytes, name: bytes) -> Far | None:
        """The process with this card; None: ours does not reach it."""
        try:
            return Far(self, self._region, token, self._fabric.connect(name))
        except RuntimeError:
            return None

    def place(self, array_at: int) -> tuple[int, int]:
        """Key and address of a place in our region. Raises: RuntimeError where the card takes no more memory."""
        piece = array_at // PIECE_BYTES
        if piece not in self._pieces:
            start = piece * PIECE_BYTES
            self._fabric.add(self._region.address + start, min(PIECE_BYTES, self._region.size - start))
            self._pieces.add(piece)
        return self._fabric.place(self._region.address + array_at)

    def takes(self, message: Message) -> bool:
        """Others can read the large buffers of this message."""
        if self._is_broken or not large_in(self._region, message):
            return False
        try:
            for buffer in message.buffers:
                start = self._region.place_of(buffer) if buffer.nbytes >= PLACED_BYTES else -1
                if start >= 0 and start // PIECE_BYTES != (start + buffer.nbytes - 1) // PIECE_BYTES:
                    return False
                if start >= 0:
                    self.place(start)
        except RuntimeError as error:
            self._is_broken = True
            log.warning("RDMA: expected more memory that a card may read, got %s; look at ulimit -l", error)
            return False
        return True

    # ---- reading ----------------------------------------------------------------------------------------------------

    def read(self, sender: PeerId, reading: Reading, places: list[tuple[int, ...]], word: tuple[int, int]) -> None:
        """Begins to fetch the buffers of a message."""
        parts, buffers = [], list(reading.message.buffers)
        try:
            for index, address, key, nbytes in places:
                buffer = self._pool.take("uint8", nbytes)
                start = self._region.place_of(buffer.array)
                if start < 0:
                    raise RuntimeError("no room in the region")
                reading.buffers.append(buffer)
                buffers.insert(index, buffer.array)
                self.place(start)
                parts.append((self._region.address + start, nbytes, address, key))
            reading.message = Message(reading.message.header, buffers)
            self._last_id += 1
            self._fabric.read(self._last_id, reading.far.address, parts, word)
            self._readings[self._last_id] = reading
        except RuntimeError as error:
            reading.is_over, reading.error = True, str(error)
        self._lines.setdefault(sender, deque()).append(reading)

    def waits(self, sender: PeerId, message: Message) -> bool:
        """The message comes behind one that is being read, and is kept until then."""
        if sender not in self._lines:
            return False
        self._lines[sender].append(message)
        return True

    def arrived(self) -> Iterator[tuple[PeerId, Message | None, Far | None]]:
        """Messages that can be received now, and processes that want to know how far they are read."""
        for number, error in self._fabric.done():
            reading = self._readings.pop(number)
            reading.is_over, reading.error = True, error
            if reading.is_given_up:
                self._pool.release(reading.buffers)
        now = time.monotonic()
        for sender, line in list(self._lines.items()):
            while line:
                first = line[0]
                if isinstance(first, Message):
                    yield sender, first, None
                elif not first.is_over and now - first.began < READ_S:
                    break
                else:
                    yield sender, self._finished(sender, first), first.far
                line.popleft()
            if not line:
                del self._lines[sender]

    def _finished(self, sender: PeerId, reading: Reading) -> Message | None:
        """The message; None: it is lost."""
        far = reading.far
        far.reading.discard(reading.number)
        if reading.is_over and not reading.error:
            far.errors = 0
            reading.message.on_release = partial(self._pool.release, reading.buffers)
            return reading.message
        far.errors += 1
        why = reading.error or f"nothing for {READ_S:g} s"
        log.warning("%s: expected to read its memory by RDMA, got %s: a message is lost", sender, why)
        if reading.is_over:
            self._pool.release(reading.buffers)
        else:
            reading.is_given_up = True  # the card may still write there
        return None

    def close(self) -> None:
        """Nobody reads here any more."""
        self._fabric.close()


class Far:
    """A process on another host whose card reaches ours; as `lending.Neighbour`."""

    KIND = FAR

    def __init__(self, card: Card, region: Region, token: bytes, address: int) -> None:
        self.token, self.address = token, address
        self.reading: set[int] = set()  # numbers of what we read there
        self.errors = 0  # lost, one behind the other
        self._last_taken = 0
        self._card, self._region, self._reads = card, region, False
        self._word_at = region.take(8)
        self._lent: dict[int, Message] = {}
        self._last_lent = time.monotonic_ns() // 1000  # above all that an earlier one for this process has had
        self._heard_at = self._asked_at = time.monotonic()
        self.unseen_bytes = 0

    # ---- what it reads here -----------------------------------------------------------------------------------------

    def has_table(self, _: int) -> None:
        """It has said that it reads here."""
        if self._word_at >= 0 and not self._reads:
            self._region.words(self._word_at, 1)[0] = 0
            self._reads = True

    @property
    def is_reader(self) -> bool:
        """It can read here."""
        return self._reads

    def reads(self, message: Message) -> bool:
        """See `Neighbour`."""
        return self._reads and self._card.takes(message)

    def lend(self, message: Message, send: Callable[[Message], object]) -> None:
        """See `Neighbour`."""
        number = self._last_lent + 1
        key, address = self._card.place(self._word_at)

        def place(index: int, buffer: Array) -> bytes:
            key, address = self._card.place(self._region.place_of(buffer))
            return PLACE.pack(index, address, key, buffer.nbytes)

        head = NOTE.pack(self._region.token, self.token, number) + WORD.pack(address, key)
        placed = with_places(message, head, place)
        if not self._lent:
            self._heard_at = time.monotonic()
        self._last_lent, self._lent[number] = number, message
        self.unseen_bytes += message.nbytes
        try:
            send(placed)
        except (OutboxFull, Unreachable):
            self.unseen_bytes -= self._lent.pop(number).nbytes
            raise
        message.sent()

    def nudge(self, send: Callable[[Message], object]) -> None:
        """See `Neighbour`."""
        if (now := time.monotonic()) - self._asked_at >= ASK_S:
            self._asked_at, self._last_lent = now, self._last_lent + 1
            note = NOTE.pack(self._region.token, self.token, self._last_lent)
            send(Message(b"", [np.frombuffer(note, np.uint8)]))

    @property
    def lends(self) -> bool:
        """It has not read everything yet."""
        return bool(self._lent)

    @property
    def is_silent(self) -> bool:
        """It should be asked what it has read."""
        return self.lends and time.monotonic() - max(self._heard_at, self._asked_at) >= ASK_S

    @property
    def is_gone(self) -> bool:
        """It has said nothing for so long that it is given up, if it cannot be reached either."""
        return time.monotonic() - self._heard_at >= GONE_S

    def has_read(self, number: int) -> None:
        """It has read all up to this number; 0: and wants whole messages from now on."""
        self._heard_at = time.monotonic()
        self._reads &= number > 0
        for one in [one for one in self._lent if one <= number or not number]:
            message = self._lent.pop(one)
            self.unseen_bytes -= message.nbytes
            message.release()

    def end(self) -> None:
        """It is given up, or this side closes."""
        if self._reads:
            self._region.words(self._word_at, 1)[0] = 1  # before anything is written
        self.has_read(0)

    # ---- what we read there -----------------------------------------------------------------------------------------

    def take(self, sender: PeerId, message: Message) -> bool:
        """Begins to read a message. True: it wants to know now how far we are."""
        note, *buffers = message.buffers
        _, _, number = NOTE.unpack_from(note.data)
        if number <= self._last_taken:
            return False
        self._last_taken = number
        places = note.data[NOTE.size + WORD.size :]
        if len(note) < NOTE.size + WORD.size or len(places) % PLACE.size:
            return True
        address, key = WORD.unpack_from(note.data, NOTE.size)
        self.reading.add(number)
        found: list[tuple[Any, ...]] = list(PLACE.iter_unpack(places))
        self._card.read(sender, Reading(self, number, Message(message.header, buffers)), found, (address, key))
        return False

    @property
    def read_up_to(self) -> int:
        """What `has_read` of the other side is to hear."""
        if self.errors >= ERRORS_MAX and not self.reading:
            return 0
        return min(self.reading, default=self._last_taken + 1) - 1
