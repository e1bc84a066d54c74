"""Building and sending pull replies, split into chunks when they are large."""

from __future__ import annotations

from functools import partial

from ps.buffer_pool import Buffer
from ps.compression.slice_codecs import RAW
from ps.kernels.embedding_rows import UInt64
from ps.messages import PullReply as ValuesMessage
from ps.messages.data_plane import EXACT_VALUES
from ps.metrics import Metrics
from ps.server.core.actions import AnswerPull
from ps.server.core.ledger import Ledger
from ps.server.storage.pull_deltas import SliceReply, WorkerViews
from ps.server.storage.values import ParameterStore
from ps.tables.frame import NO_KEYS
from ps.transport.batching_send_queue import Outbox
from ps.transport.priorities import send_priority
from ps.types import Float32, PeerId
from ps.wire import CHUNK_BYTES, SLICE_BYTES_MIN


class RowBuffer:
    """A single buffer for all table rows of one reply. `keys` maps each slice id to the requested row keys."""

    def __init__(self, buffer: Buffer, keys: dict[int, UInt64]) -> None:
        self.buffer, self.keys, self._used = buffer, keys, 0

    def reserve(self, size: int) -> Float32:
        """Reserve and return the next `size` elements of the buffer."""
        self._used += size
        return self.buffer.array[self._used - size : self._used]


class PullReplySender:
    """The sender of one shard's pull replies. A reply's buffers stay unchanged until the transport releases them.

    `worker_views` is set only for asynchronous consistency models.
    """

    def __init__(
        self, ledger: Ledger, values: ParameterStore, worker_views: WorkerViews | None, outbox: Outbox, metrics: Metrics
    ) -> None:
        self._ledger, self._values, self._worker_views, self._outbox = ledger, values, worker_views, outbox
        self._keys: dict[PeerId, dict[int, dict[int, UInt64]]] = {}  # peer -> pull id -> slice id -> requested row keys
        self._messages = metrics.counter("pull_messages", direction="sent")
        self._bytes = metrics.counter("pull_bytes", direction="sent")

    def remember_keys(self, peer: PeerId, id: int, oldest: int, keys: dict[int, UInt64]) -> None:
        """Remember the table rows that a pull requests, and forget the peer's requests with ids below `oldest`."""
        requests = {
            pull_id: wanted for pull_id, wanted in self._keys.pop(peer, {}).items() if pull_id >= oldest and wanted
        }
        if keys and id >= oldest:
            requests[id] = keys
        if requests:
            self._keys[peer] = requests

    def send(self, action: AnswerPull) -> None:
        tables = self._values.tables
        current, is_raw_S, factor_steps = (
            self._values.current,
            self._values.is_raw_S,
            self._values.step_descriptors.last_commits,
        )
        version_S = self._ledger.version_S
        first = nbytes = 0
        replies: list[SliceReply] = []
        row_buffer = self._allocate_rows(action) if tables else None
        rows = zip(action.slices, action.version_E, action.view_version_E, action.min_clock_E, strict=True)
        for position, (index, version, view_version, min_clock) in enumerate(rows, 1):
            if row_buffer is not None and index in tables:
                reply: SliceReply = self._table_reply(action, row_buffer, index, version, view_version, min_clock)
            elif is_raw_S[index] and version == version_S[index] and not (view_version or index in factor_steps):
                buffer = current[index]
                reply = (RAW, buffer.array, buffer, 0, version, min_clock)
            else:
                reply = self._reply(action, index, version, view_version, min_clock)
            replies.append(reply)
            nbytes += max(reply[1].nbytes, SLICE_BYTES_MIN)
            if nbytes >= CHUNK_BYTES or position == len(action.slices):
                self._send(action, action.slices[first:position], replies)
                first, nbytes, replies = position, 0, []
        if row_buffer is not None:
            row_buffer.buffer.release()

    def _allocate_rows(self, action: AnswerPull) -> RowBuffer:
        slices, ids_S, keys = self._values.slices, self._ledger.ids_S, self._keys.get(action.to, {}).get(action.id, {})
        sizes = [len(keys.get(ids_S[index], NO_KEYS)) * slices[index].columns for index in action.slices]
        return RowBuffer(self._values.pool.take_at_least("float32", sum(sizes)), keys)

    def _table_reply(
        self, action: AnswerPull, row_buffer: RowBuffer, index: int, version: int, view_version: int, min_clock: int
    ) -> SliceReply:
        """Build the reply for a table bucket: the requested rows, or one page of all rows if a reader gave no keys."""
        bucket = self._values.tables[index]
        key_U = row_buffer.keys.pop(self._ledger.ids_S[index], None)
        if key_U is None and action.clock < 0:
            return RAW, bucket.read_page(view_version), None, 0, version, min_clock
        key_U = NO_KEYS if key_U is None else key_U
        rows = row_buffer.reserve(len(key_U) * self._values.slices[index].columns)
        bucket.read_at(version, key_U, rows)
        return RAW, rows, row_buffer.buffer, 0, version, min_clock

    def _reply(self, action: AnswerPull, index: int, version: int, view_version: int, min_clock: int) -> SliceReply:
        """Build the reply for a slice that is compressed, needed at an older version, or possibly cached by the
        peer.
        """
        values = self._values
        if action.clock < 0:
            return values.reply_to_reader(index, version, view_version, min_clock)
        if view_version == EXACT_VALUES and version == self._ledger.version_S[index]:  # older versions are views
            return RAW, values.current[index].array, values.current[index], 0, version, min_clock
        if self._worker_views is not None and not values.is_raw_S[index]:
            item, current = values.slices[index], values.current[index]
            head = (action.to, action.id, index, item, current, action.clock, view_version)
            return self._worker_views.reply(*head, version, min_clock)
        return values.reply(index, version, self._ledger.version_S[index], view_version, min_clock)

    def _send(self, action: AnswerPull, index_E: list[int], replies: list[SliceReply]) -> None:
        ids_S = self._ledger.ids_S
        codec_K, buffers, backing, mark_K, version_E, min_clock_E = map(list, zip(*replies, strict=True))
        view_fields = (codec_K, mark_K) if any(mark_K) else ()
        fields = (version_E, min_clock_E, action.lr, action.lr_multiplier)
        body = ValuesMessage(action.id, [ids_S[index] for index in index_E], *fields, *view_fields)
        self._messages.n += 1
        self._bytes.n += sum([buffer.nbytes for buffer in buffers])
        pool, held = self._values.pool, [buffer for buffer in backing if buffer is not None]
        pool.hold(held)
        release = partial(pool.release, held)  # may run on any thread
        self._outbox.send(action.to, body, buffers, release, None, send_priority(action.id, body.slice_E[0]))
