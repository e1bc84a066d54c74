"""From a leading server to its follower: all that there is, slice by slice while training goes on, and each record.

One message each, in order. Its first buffer is a MessagePack header: what it is, and dtype and shape of the arrays in
the others. Nothing is unpickled.
"""

from __future__ import annotations

import time
from collections import deque
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import astuple
from typing import Any

import msgpack
import numpy as np

from ps import wire_fields
from ps.compression.codecs import Frame
from ps.errors import FrameError
from ps.keyspace import Options, Piece, Slice
from ps.messages import Fed, Follow, Had, Spec
from ps.optim import optimizer
from ps.server.core.ledger import Ledger
from ps.server.core.log_records import Added, Commit, Contribution, Initialised, LrChanged, Record, Resumed, Stays
from ps.server.replay_log.format import KINDS
from ps.server.replication.follower import Follower
from ps.server.storage.pull_deltas import NOTHING
from ps.server.storage.slice_state import put_to_lead, taken_to_lead
from ps.server.storage.values import Values
from ps.transport.outbox import Outbox
from ps.types import Array, PeerId

STREAMED = (*KINDS, Resumed)
NUMBER_OF = {kind: number for number, kind in enumerate(STREAMED)}
PART_BYTES_MAX = 32 << 20  # of one buffer
SILENT_S = 5.0  # a follower that has confirmed nothing for so long may lead no more
FILL_BYTES = 16 << 20  # under way, before the next slice goes to a follower that has not got all of them
BEHIND_BYTES = 64 << 20  # under way: then it is waited for, though it could not lead yet


class Stream:
    """The leading end. What is said of a slice that has not gone yet travels without payload: it is in the slice.

    given, had: messages sent, and confirmed. seat: of the follower; number: counts the streams of this server.
    """

    def __init__(self, outbox: Outbox, to: PeerId, seat: int, number: int, values: Values) -> None:
        self._outbox, self.to, self.seat, self.number, self._values = outbox, to, seat, number, values
        self.given = self.had = 0
        self.is_awaited = False  # nothing leaves this server any more that the follower has not got
        self._gone = 0  # slices below this index
        self._whole_at = 0  # with this message all of them had
        self._under_way: deque[tuple[int, int]] = deque()  # position, bytes
        self._bytes = 0  # of these
        self._moved_at = time.monotonic()

    # ---- what there is ----------------------------------------------------------------------------------------------

    def begin(self, ledger: Ledger, adopted: str, stays: Sequence[tuple[Stays, list[Frame]]]) -> None:
        """All numbers as they are now, and the first slices."""
        rates = [(change.lr, change.at_clock) for change in ledger.rates]
        ahead = [(*key, clocks) for key, clocks in ledger.ahead.items()]
        slices = [_described(item) for item in self._values.slices]
        self._send("ledger", [ledger.planned, rates, ahead, adopted, slices], ledger.arrays())
        for one, frames in stays:
            self.entrust(one, frames)
        self.go_on()

    def go_on(self) -> None:
        """The next slices, as long as few bytes are under way. Call it between two records."""
        while self._gone < len(self._values.slices) and self._bytes < FILL_BYTES:
            piece = taken_to_lead(self._values, self._gone)
            head = [self._gone, list(piece.arrays), piece.notes]
            self._gone += 1
            self._send("slice", head, list(piece.arrays.values()), piece.release)
        if self._gone == len(self._values.slices) and not self._whole_at:
            self._whole_at = self.given

    @property
    def is_whole(self) -> bool:
        """The follower had all slices once; what has come since is under way."""
        return 0 < self._whole_at <= self.had

    @property
    def is_behind(self) -> bool:
        """It would fall ever further behind if nobody waited for it."""
        return self._bytes > BEHIND_BYTES

    # ---- what comes -------------------------------------------------------------------------------------------------

    def feed(
        self,
        record: Record,
        payload: Sequence[Array],
        slices: Sequence[Slice] = (),
        frames: Sequence[Frame] = (),
        pieces: Sequence[tuple[Mapping[str, Array], str]] = (),
    ) -> None:
        """As `Follower.feed`. The payload of a commit is ours, initial values go on living here."""
        arrays = list(payload)
        match record:
            case Added() if self._gone == len(self._values.slices) - len(slices):
                self._gone = len(self._values.slices)  # they have nothing yet that could travel
            case Initialised(indices):
                pairs = zip(indices, payload, strict=True)
                arrays = [array.copy() if index < self._gone else NOTHING for index, array in pairs]
            case Resumed(indices):
                pieces = [one if index < self._gone else ({}, "") for index, one in zip(indices, pieces, strict=True)]
            case Commit(index) if index >= self._gone:
                arrays, frames = [], []
        head = [
            NUMBER_OF[type(record)],
            wire_fields.pack_fields(record),
            [_described(item) for item in slices],
            len(arrays),
        ]
        told = [_add(frame, arrays) for frame in frames]
        named = []
        for of_piece, notes in pieces:
            named.append([list(of_piece), notes])
            arrays += of_piece.values()
        self._send("record", [*head, told, named], arrays)

    def entrust(self, stays: Stays, frames: list[Frame]) -> None:
        """As `Follower.entrust`."""
        arrays: list[Array] = []
        pushes = [[index, number, astuple(push)] for index, number, push in stays.pushes]
        told = [_add(frame, arrays) for frame in frames]
        self._send(
            "entrust", [stays.worker, pushes, stays.done_S, stays.clock, told], [array.copy() for array in arrays]
        )

    def forget(self, version_S: Sequence[int]) -> None:
        """As `Follower.forget`."""
        self._send("forget", [list(version_S)], [])

    def confirmed(self, position: int) -> None:
        """The follower has all up to here."""
        self.had, self._moved_at = max(self.had, position), time.monotonic()
        while self._under_way and self._under_way[0][0] <= self.had:
            self._bytes -= self._under_way.popleft()[1]

    @property
    def is_silent(self) -> bool:
        """It has long confirmed nothing, though there was something."""
        return self.given > self.had and time.monotonic() - self._moved_at > SILENT_S

    def excuse(self) -> None:
        """It has been complained of: it is silent only after another while."""
        self._moved_at = time.monotonic()

    def _send(
        self, what: str, head: list[Any], arrays: Sequence[Array], release: Callable[[], None] = lambda: None
    ) -> None:
        if self.given == self.had:
            self._moved_at = time.monotonic()  # it had nothing to confirm
        self.given += 1
        buffers = packed(what, head, arrays)
        nbytes = sum([buffer.nbytes for buffer in buffers])
        self._under_way.append((self.given, nbytes))
        self._bytes += nbytes
        self._outbox.send(self.to, Fed(self.number, self.given), buffers, release)


class Receiving:
    """The following end: a follower, which could lead once the controller says so. seat: its own."""

    def __init__(self, shard: int, seat: int, new: Callable[[], Follower]) -> None:
        self._shard, self._seat, self._new = shard, seat, new
        self.follower: Follower | None = None
        self._seen = self._stream = 0  # streams of which there was anything; the one that is taken
        self.position = 0  # in it

    @property
    def is_whole(self) -> bool:
        """It could lead."""
        return self.follower is not None and self.follower.filled == len(self.follower.values.slices)

    def asks(self) -> Follow:
        """For all that there is."""
        return Follow(self._shard, self._seat, self._seen)

    def take(self, fed: Fed, buffers: Sequence[Array]) -> Had | Follow:
        """One message; the answer to it. Where some before it are missing it asks for all again."""
        self._seen = max(self._seen, fed.stream)
        first = fed.position == 1 and fed.stream > self._stream
        if not first and (fed.stream != self._stream or fed.position != self.position + 1):
            return self.asks()
        self._stream, self.position = fed.stream, fed.position
        self._take(buffers)
        return Had(fed.stream, fed.position)

    def _take(self, buffers: Sequence[Array]) -> None:
        what, head, arrays = unpacked(buffers)
        if what == "ledger":
            self.follower = self._begun(head, arrays)
            return
        assert self.follower is not None
        match what:
            case "slice":
                index, names, notes = head
                put_to_lead(self.follower.values, index, dict(zip(names, arrays, strict=True)), notes)
                self.follower.filled = index + 1
            case "record":
                self._feed(self.follower, head, arrays)
            case "entrust":
                worker, pushes, done_S, clock, told = head
                entries = [(index, number, Contribution(*push)) for index, number, push in pushes]
                frames = list(_frames(told, iter(arrays)))
                self.follower.entrust(Stays(worker, entries, done_S, clock), frames)
            case "forget":
                self.follower.forget(head[0])

    def _begun(self, head: list[Any], arrays: Sequence[Array]) -> Follower:
        planned, rates, ahead, adopted, described = head
        follower = self._new()
        if adopted:
            follower.values.optimizer = optimizer(adopted)
        follower.values.add([_slice_of(one) for one in described])
        follower.ledger.restore(
            planned,
            arrays,
            [LrChanged(lr, clock) for lr, clock in rates],
            {(worker, index): list(clocks) for worker, index, clocks in ahead},
        )
        return follower

    def _feed(self, follower: Follower, head: list[Any], arrays: Sequence[Array]) -> None:
        kind, fields, described, payloads, told, named = head
        rest = iter(arrays[payloads:])
        frames = list(_frames(told, rest))
        pieces = [({name: next(rest) for name in names}, notes) for names, notes in named]
        record: Record = wire_fields.unpack_fields(STREAMED[kind], fields)
        follower.feed(record, arrays[:payloads], [_slice_of(one) for one in described], frames, pieces)


# ---- bytes ----------------------------------------------------------------------------------------------------------


def packed(what: str, head: Any, arrays: Sequence[Array]) -> list[Array]:
    """The buffers of one message. Arrays above PART_BYTES_MAX lie in several."""
    forms, buffers = [], []
    for array in arrays:
        flat = np.ascontiguousarray(array).reshape(-1).view(np.uint8) if array.size else np.empty(0, np.uint8)
        parts = [flat[at : at + PART_BYTES_MAX] for at in range(0, max(len(flat), 1), PART_BYTES_MAX)]
        forms.append([array.dtype.str, list(array.shape), len(parts)])
        buffers += parts
    header = msgpack.packb([what, head, forms])
    return [np.frombuffer(header, np.uint8), *buffers]


def unpacked(buffers: Sequence[Array]) -> tuple[str, Any, list[Array]]:
    """What `packed` was given; arrays in memory of their own. Raises: FrameError."""
    try:
        what, head, forms = msgpack.unpackb(buffers[0].tobytes())
        rest, arrays = iter(buffers[1:]), []
        for dtype, shape, parts in forms:
            flat = np.concatenate([next(rest).view(np.uint8) for _ in range(parts)])
            arrays.append(flat.view(np.dtype(dtype)).reshape(shape))
    except Exception as error:  # msgpack and NumPy raise many kinds, all meaning the same here
        raise FrameError(f"expected a part of a server's stream, got {type(error).__name__}") from None
    return what, head, arrays


def _add(frame: Frame, arrays: list[Array]) -> list[Any]:
    """Puts the arrays of a frame behind the others."""
    arrays.append(frame.data)
    if frame.shared is not None:
        arrays.append(frame.shared)
    return [frame.codec, frame.shared is not None]


def _frames(told: Sequence[Any], arrays: Iterator[Array]) -> Iterator[Frame]:
    for codec, is_shared in told:
        yield Frame(codec, next(arrays), next(arrays) if is_shared else None)


def _described(item: Slice) -> list[Any]:
    pieces, table = list(map(list, item.pieces)), item.table
    about = [] if table is None else [wire_fields.pack_fields(Spec.of(table)), item.bucket]
    return [pieces, item.size, item.dtype, astuple(item.options), item.trainable, item.columns, item.smallest, about]


def _slice_of(described: list[Any]) -> Slice:
    pieces, size, dtype, told, trainable, columns, smallest, about = described
    table, bucket = None, -1
    if about:
        table, bucket = wire_fields.unpack_fields(Spec, about[0]).parameter(), about[1]
    places = tuple(Piece(*one) for one in pieces)
    return Slice(places, size, dtype, Options(*told), trainable, columns, smallest, table, bucket)
