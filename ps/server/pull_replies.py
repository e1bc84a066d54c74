"""Values on their way to those who asked for them, in parts where they are large."""

from __future__ import annotations

from functools import partial

from ps.buffers import Buffer, UnderWay
from ps.compression.codecs import RAW
from ps.kernels.rows import UInt64
from ps.messages import Values as ValuesMessage
from ps.metrics import Metrics
from ps.server.core.actions import Answer
from ps.server.core.ledger import Ledger
from ps.server.storage.pull_deltas import OwnViews, Reply
from ps.server.storage.values import Values
from ps.tables.frame import NO_KEYS
from ps.transport.outbox import Outbox
from ps.transport.priorities import priority_of
from ps.types import Float32, PeerId
from ps.wire import LEAST_BYTES, PART_BYTES


class Room:
    """A buffer for all rows of tables that an answer brings. keys: of these, by slice id."""

    def __init__(self, buffer: Buffer, keys: dict[int, UInt64]) -> None:
        self.buffer, self.keys, self._used = buffer, keys, 0

    def take(self, size: int) -> Float32:
        """So many elements that nobody else has."""
        self._used += size
        return self.buffer.array[self._used - size : self._used]


class Answers:
    """Performs the Answers of one shard. Nobody writes to what a message holds until it is released.

    own_views: where models apply on arrival.
    """

    def __init__(
        self, ledger: Ledger, values: Values, own_views: OwnViews | None, outbox: Outbox, metrics: Metrics
    ) -> None:
        self._ledger, self._values, self._own_views, self._outbox = ledger, values, own_views, outbox
        self._under_way = UnderWay()  # (to, id)
        self._keys: dict[PeerId, dict[int, dict[int, UInt64]]] = {}  # of rows: worker, pull, slice -> what it wants
        self._messages = metrics.counter("pull_messages", direction="sent")
        self._bytes = metrics.counter("pull_bytes", direction="sent")

    def is_under_way(self, to: PeerId, id: int) -> bool:
        """Some of this answer has not left yet: over a slow link it is asked for again."""
        return (to, id) in self._under_way

    def asked(self, by: PeerId, id: int, oldest: int, keys: dict[int, UInt64]) -> None:
        """Somebody wants these rows of tables, by slice, maybe later. What was asked before `oldest` is forgotten."""
        mine = {one: wanted for one, wanted in self._keys.pop(by, {}).items() if one >= oldest and wanted}
        if keys and id >= oldest:
            mine[id] = keys
        if mine:
            self._keys[by] = mine

    def send(self, answer: Answer) -> None:
        tables = self._values.tables
        current, is_raw_S, told = self._values.current, self._values.is_raw_S, self._values.telling.made
        version_S = self._ledger.version_S
        first = nbytes = 0
        replies: list[Reply] = []
        room = self._room(answer) if tables else None
        rows = zip(answer.slices, answer.version_E, answer.mark_E, answer.min_clock_E, strict=True)
        for place, (index, version, mark, min_clock) in enumerate(rows, 1):
            if room is not None and index in tables:
                reply: Reply = self._rows(answer, room, index, version, mark, min_clock)
            elif is_raw_S[index] and version == version_S[index] and not (mark or index in told):
                kept = current[index]
                reply = (RAW, kept.array, kept, 0, version, min_clock)
            else:
                reply = self._reply(answer, index, version, mark, min_clock)
            replies.append(reply)
            nbytes += max(reply[1].nbytes, LEAST_BYTES)
            if nbytes >= PART_BYTES or place == len(answer.slices):
                self._send(answer, answer.slices[first:place], replies)
                first, nbytes, replies = place, 0, []
        if room is not None:
            room.buffer.release()

    def _room(self, answer: Answer) -> Room:
        slices, ids_S, keys = self._values.slices, self._ledger.ids_S, self._keys.get(answer.to, {}).get(answer.id, {})
        sizes = [len(keys.get(ids_S[index], NO_KEYS)) * slices[index].columns for index in answer.slices]
        return Room(self._values.pool.take_least("float32", sum(sizes)), keys)

    def _rows(self, answer: Answer, room: Room, index: int, version: int, mark: int, min_clock: int) -> Reply:
        """The rows of a table that were asked for; to a reader that has named none a page of all."""
        bucket = self._values.tables[index]
        key_U = room.keys.pop(self._ledger.ids_S[index], None)
        if key_U is None and answer.clock < 0:
            return RAW, bucket.page(mark), None, 0, version, min_clock
        key_U = NO_KEYS if key_U is None else key_U
        rows = room.take(len(key_U) * self._values.slices[index].columns)
        bucket.read_at(version, key_U, rows)
        return RAW, rows, room.buffer, 0, version, min_clock

    def _reply(self, answer: Answer, index: int, version: int, mark: int, min_clock: int) -> Reply:
        """What is compressed, or older than the current values, or here for somebody who may have it already."""
        values = self._values
        if answer.clock < 0:
            return values.reply_to_reader(index, version, mark, min_clock)
        if self._own_views is not None and not values.is_raw_S[index]:
            item, now = values.slices[index], values.current[index]
            head = (answer.to, answer.id, index, item, now, answer.clock, mark)
            return self._own_views.reply(*head, version, min_clock)
        return values.reply(index, version, self._ledger.version_S[index], mark, min_clock)

    def _send(self, answer: Answer, index_E: list[int], replies: list[Reply]) -> None:
        ids_S = self._ledger.ids_S
        codec_K, buffers, kept, mark_K, version_E, min_clock_E = map(list, zip(*replies, strict=True))
        marked = (codec_K, mark_K) if any(mark_K) else ()
        numbers = (version_E, min_clock_E, answer.lr, answer.rate)
        body = ValuesMessage(answer.id, [ids_S[index] for index in index_E], *numbers, *marked)
        self._messages.n += 1
        self._bytes.n += sum([buffer.nbytes for buffer in buffers])
        key, pool, held = (answer.to, answer.id), self._values.pool, [buffer for buffer in kept if buffer is not None]
        pool.hold(held)
        self._under_way.begin(key)
        sent, release = partial(self._under_way.end, key), partial(pool.release, held)  # by any thread
        self._outbox.send(answer.to, body, buffers, release, sent, priority_of(answer.id, body.slice_E[0]))
