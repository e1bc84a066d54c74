"""The replication stream from a primary to its follower: an initial sync, interleaved with every new log record.

The initial sync proceeds slice by slice while training continues. Each slice or record is one message, and messages are
ordered. A message's first buffer is a MessagePack header with its kind and the dtypes and shapes of the arrays in the
other buffers. Pickle is never used.
"""

from __future__ import annotations

import time
from collections import deque
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import astuple
from typing import Any, NamedTuple

import msgpack
import numpy as np

from ps import wire_fields
from ps.compression.slice_codecs import Frame
from ps.errors import FrameError
from ps.keyspace import Options, Piece, Slice
from ps.messages import ReplicationAck, ReplicationEntry, Spec, SyncRequest
from ps.optim import optimizer
from ps.server.core.ledger import Ledger
from ps.server.core.log_records import (
    Commit,
    Contribution,
    LrChanged,
    PendingPushes,
    Record,
    SlicesAdded,
    SlicesInitialized,
    SlicesRestored,
)
from ps.server.replay_log.format import KINDS
from ps.server.replication.follower import Follower
from ps.server.storage.pull_deltas import EMPTY_PAYLOAD
from ps.server.storage.slice_state import export_for_replica, restore_for_replica
from ps.server.storage.values import ParameterStore
from ps.transport.batching_send_queue import Outbox
from ps.types import Array, PeerId

RECORD_TYPES = (*KINDS, SlicesRestored)
RECORD_CODES = {kind: number for number, kind in enumerate(RECORD_TYPES)}
CHUNK_BYTES_MAX = 32 << 20  # per buffer
ACK_TIMEOUT_S = 5.0  # a follower that acknowledges nothing for this long becomes ineligible for promotion
SYNC_WINDOW_BYTES = 16 << 20  # the initial sync pauses while this many bytes are unacknowledged
BACKLOG_BYTES_MAX = 64 << 20  # above this backlog, the primary waits even for a follower that is not synced yet


class UnackedEntry(NamedTuple):
    """A stream message that is retained until the follower acknowledges it, in case the connection is lost."""

    position: int
    nbytes: int
    buffers: list[Array]
    release: Callable[[], None]


class ReplicationSender:
    """The primary's end of a replication stream.

    Records for a slice that has not been synced yet are sent without payload, because the slice's snapshot will include
    their effect.

    Attributes:
        submitted: The number of messages sent.
        acknowledged: The number of messages acknowledged.
        replica_id: The follower's replica id.
        number: The sequence number of this stream on its server.
    """

    def __init__(self, outbox: Outbox, to: PeerId, replica_id: int, number: int, values: ParameterStore) -> None:
        self._outbox, self.to, self.replica_id, self.number, self._values = outbox, to, replica_id, number, values
        self.submitted = self.acknowledged = 0
        self.is_synchronous = False  # whether outgoing messages wait for the follower's acknowledgment
        self._slices_sent = 0  # slices below this index have been sent
        self._sync_end = 0  # stream position at which the initial sync was fully sent
        self._unacked: deque[UnackedEntry] = deque()
        self._unacked_bytes = 0
        self._last_progress = time.monotonic()

    # ---- initial sync ----

    def begin(self, ledger: Ledger, optimizer_spec: str, pending: Sequence[tuple[PendingPushes, list[Frame]]]) -> None:
        """Start the initial sync by sending the ledger, the uncommitted pushes and the first slices."""
        lr_changes = [(change.lr, change.at_clock) for change in ledger.rates]
        ahead = [(*key, clocks) for key, clocks in ledger.ahead.items()]
        slices = [_encode_slice(item) for item in self._values.slices]
        self._send("ledger", [ledger.planned_workers, lr_changes, ahead, optimizer_spec, slices], ledger.arrays())
        for pushes, frames in pending:
            self.store_pending(pushes, frames)
        self.continue_sync()

    def continue_sync(self) -> None:
        """Send more slices of the initial sync while the window has room. Must be called between log records."""
        while self._slices_sent < len(self._values.slices) and self._unacked_bytes < SYNC_WINDOW_BYTES:
            state = export_for_replica(self._values, self._slices_sent)
            meta = [self._slices_sent, list(state.arrays), state.metadata]
            self._slices_sent += 1
            self._send("slice", meta, list(state.arrays.values()), state.release)
        if self._slices_sent == len(self._values.slices) and not self._sync_end:
            self._sync_end = self.submitted

    @property
    def is_synced(self) -> bool:
        """Whether the follower has acknowledged the whole initial sync. Later records may still be in flight."""
        return 0 < self._sync_end <= self.acknowledged

    @property
    def is_behind(self) -> bool:
        """Whether the backlog is so large that the primary must wait for the follower to catch up."""
        return self._unacked_bytes > BACKLOG_BYTES_MAX

    # ---- log replication ----

    def feed(
        self,
        record: Record,
        payload: Sequence[Array],
        slices: Sequence[Slice] = (),
        frames: Sequence[Frame] = (),
        states: Sequence[tuple[Mapping[str, Array], str]] = (),
    ) -> None:
        """Send a log record to the remote `Follower.feed`.

        The stream takes ownership of a commit's payload. Initial values are copied, since the primary still uses them.
        """
        arrays = list(payload)
        match record:
            case SlicesAdded() if self._slices_sent == len(self._values.slices) - len(slices):
                self._slices_sent = len(self._values.slices)  # new slices have no state to sync yet
            case SlicesInitialized(indices):
                pairs = zip(indices, payload, strict=True)
                arrays = [array.copy() if index < self._slices_sent else EMPTY_PAYLOAD for index, array in pairs]
            case SlicesRestored(indices):
                states = [
                    state if index < self._slices_sent else ({}, "")
                    for index, state in zip(indices, states, strict=True)
                ]
            case Commit(index) if index >= self._slices_sent:
                arrays, frames = [], []
        meta = [
            RECORD_CODES[type(record)],
            wire_fields.pack_fields(record),
            [_encode_slice(item) for item in slices],
            len(arrays),
        ]
        frame_headers = [_append_frame(frame, arrays) for frame in frames]
        state_headers = []
        for state_arrays, metadata in states:
            state_headers.append([list(state_arrays), metadata])
            arrays += state_arrays.values()
        self._send("record", [*meta, frame_headers, state_headers], arrays)

    def store_pending(self, pending: PendingPushes, frames: list[Frame]) -> None:
        """Send a worker's uncommitted pushes and their frames to the follower."""
        arrays: list[Array] = []
        pushes = [[index, number, astuple(push)] for index, number, push in pending.pushes]
        frame_headers = [_append_frame(frame, arrays) for frame in frames]
        self._send(
            "entrust",
            [pending.worker, pushes, pending.done_S, pending.clock, frame_headers],
            [array.copy() for array in arrays],
        )

    def prune_versions(self, version_S: Sequence[int]) -> None:
        """Tell the follower to free each slice's versions older than its entry in `version_S`."""
        self._send("forget", [list(version_S)], [])

    def on_ack(self, position: int) -> None:
        """Record that the follower has acknowledged all messages up to `position`."""
        if position > self.acknowledged:
            self.acknowledged, self._last_progress = position, time.monotonic()
            self._release_up_to(position)

    def resend(self) -> None:
        """Send all unacknowledged messages again, because the follower has a new connection."""
        self.reset_timeout()
        for entry in self._unacked:
            self._transmit(entry)

    def close(self) -> None:
        """Release the unacknowledged messages of an abandoned stream.

        Their buffers may change while the transport still reads them, but the follower is never promoted with them.
        """
        self._release_up_to(self.submitted)

    def _release_up_to(self, position: int) -> None:
        while self._unacked and self._unacked[0].position <= position:
            entry = self._unacked.popleft()
            self._unacked_bytes -= entry.nbytes
            entry.release()

    @property
    def is_unresponsive(self) -> bool:
        """Whether the follower has left messages unacknowledged, without progress, for longer than the timeout."""
        return self.submitted > self.acknowledged and time.monotonic() - self._last_progress > ACK_TIMEOUT_S

    def reset_timeout(self) -> None:
        """Restart the acknowledgment timeout, so that an unresponsive follower is not reported again immediately."""
        self._last_progress = time.monotonic()

    def _send(
        self, kind: str, meta: list[Any], arrays: Sequence[Array], release: Callable[[], None] = lambda: None
    ) -> None:
        if self.submitted == self.acknowledged:
            self._last_progress = time.monotonic()  # the timeout starts with the first unacknowledged message
        self.submitted += 1
        buffers = encode_stream_message(kind, meta, arrays)
        nbytes = sum([buffer.nbytes for buffer in buffers])
        self._unacked.append(UnackedEntry(self.submitted, nbytes, buffers, release))
        self._unacked_bytes += nbytes
        self._transmit(self._unacked[-1])

    def _transmit(self, entry: UnackedEntry) -> None:
        # A copy that is still in the transport after the acknowledgment is a duplicate, which the follower never reads.
        self._outbox.send(self.to, ReplicationEntry(self.number, entry.position), entry.buffers, lambda: None)


class ReplicationReceiver:
    """The follower's end of a replication stream. It builds a `Follower` that the controller can promote."""

    def __init__(self, shard: int, replica_id: int, make_follower: Callable[[], Follower]) -> None:
        self._shard, self._replica_id, self._make_follower = shard, replica_id, make_follower
        self.follower: Follower | None = None
        self._seen = self._stream = 0  # highest stream number seen, and the stream being applied
        self.position = 0  # last message applied from that stream

    @property
    def is_synced(self) -> bool:
        """Whether the initial sync is complete, so that the follower can be promoted."""
        return self.follower is not None and self.follower.synced_slices == len(self.follower.values.slices)

    def sync_request(self) -> SyncRequest:
        """Return the message that asks the primary for a full sync."""
        return SyncRequest(self._shard, self._replica_id, self._seen)

    def receive(self, message: ReplicationEntry, buffers: Sequence[Array]) -> ReplicationAck | SyncRequest:
        """Apply a stream message and return its acknowledgment, or a request for a full sync if the stream is unknown.

        A duplicate or a message after a gap is skipped: the primary resends what was lost with a connection.
        """
        self._seen = max(self._seen, message.stream)
        first = message.position == 1 and message.stream > self._stream
        if not first and message.stream != self._stream:
            return self.sync_request()
        if not first and message.position != self.position + 1:
            return ReplicationAck(self._stream, self.position)
        self._stream, self.position = message.stream, message.position
        self._apply(buffers)
        return ReplicationAck(message.stream, message.position)

    def _apply(self, buffers: Sequence[Array]) -> None:
        kind, meta, arrays = decode_stream_message(buffers)
        if kind == "ledger":
            self.follower = self._restore_follower(meta, arrays)
            return
        assert self.follower is not None
        match kind:
            case "slice":
                index, names, metadata = meta
                restore_for_replica(self.follower.values, index, dict(zip(names, arrays, strict=True)), metadata)
                self.follower.synced_slices = index + 1
            case "record":
                self._feed(self.follower, meta, arrays)
            case "entrust":
                worker, pushes, done_S, clock, frame_headers = meta
                entries = [(index, number, Contribution(*push)) for index, number, push in pushes]
                frames = list(_read_frames(frame_headers, iter(arrays)))
                self.follower.store_pending(PendingPushes(worker, entries, done_S, clock), frames)
            case "forget":
                self.follower.prune_versions(meta[0])

    def _restore_follower(self, meta: list[Any], arrays: Sequence[Array]) -> Follower:
        planned, lr_changes, ahead, optimizer_spec, encoded = meta
        follower = self._make_follower()
        if optimizer_spec:
            follower.values.optimizer = optimizer(optimizer_spec)
        follower.values.add([_decode_slice(description) for description in encoded])
        follower.ledger.restore(
            planned,
            arrays,
            [LrChanged(lr, clock) for lr, clock in lr_changes],
            {(worker, index): list(clocks) for worker, index, clocks in ahead},
        )
        return follower

    def _feed(self, follower: Follower, meta: list[Any], arrays: Sequence[Array]) -> None:
        kind, fields, encoded, payloads, frame_headers, state_headers = meta
        rest = iter(arrays[payloads:])
        frames = list(_read_frames(frame_headers, rest))
        states = [({name: next(rest) for name in names}, metadata) for names, metadata in state_headers]
        record: Record = wire_fields.unpack_fields(RECORD_TYPES[kind], fields)
        follower.feed(
            record, arrays[:payloads], [_decode_slice(description) for description in encoded], frames, states
        )


# ---- encoding ----


def encode_stream_message(kind: str, meta: Any, arrays: Sequence[Array]) -> list[Array]:
    """Encode a stream message as buffers, splitting arrays larger than CHUNK_BYTES_MAX."""
    layouts, buffers = [], []
    for array in arrays:
        flat = np.ascontiguousarray(array).reshape(-1).view(np.uint8) if array.size else np.empty(0, np.uint8)
        chunks = [flat[offset : offset + CHUNK_BYTES_MAX] for offset in range(0, max(len(flat), 1), CHUNK_BYTES_MAX)]
        layouts.append([array.dtype.str, list(array.shape), len(chunks)])
        buffers += chunks
    header = msgpack.packb([kind, meta, layouts])
    return [np.frombuffer(header, np.uint8), *buffers]


def decode_stream_message(buffers: Sequence[Array]) -> tuple[str, Any, list[Array]]:
    """Decode a stream message into (kind, fields, copied arrays). Raises FrameError if it is malformed."""
    try:
        kind, meta, layouts = msgpack.unpackb(buffers[0].tobytes())
        rest, arrays = iter(buffers[1:]), []
        for dtype, shape, chunks in layouts:
            flat = np.concatenate([next(rest).view(np.uint8) for _ in range(chunks)])
            arrays.append(flat.view(np.dtype(dtype)).reshape(shape))
    except Exception as error:  # msgpack and NumPy raise many exception types for malformed input
        raise FrameError(f"Malformed replication stream message ({type(error).__name__}).") from None
    return kind, meta, arrays


def _append_frame(frame: Frame, arrays: list[Array]) -> list[Any]:
    """Append a frame's arrays to `arrays` and return the frame's header entry."""
    arrays.append(frame.data)
    if frame.shared is not None:
        arrays.append(frame.shared)
    return [frame.codec, frame.shared is not None]


def _read_frames(frame_headers: Sequence[Any], arrays: Iterator[Array]) -> Iterator[Frame]:
    for codec, is_shared in frame_headers:
        yield Frame(codec, next(arrays), next(arrays) if is_shared else None)


def _encode_slice(item: Slice) -> list[Any]:
    pieces, table = list(map(list, item.pieces)), item.table
    table_fields = [] if table is None else [wire_fields.pack_fields(Spec.from_parameter(table)), item.bucket]
    return [
        pieces,
        item.size,
        item.dtype,
        astuple(item.options),
        item.trainable,
        item.columns,
        item.smallest,
        table_fields,
    ]


def _decode_slice(encoded: list[Any]) -> Slice:
    pieces, size, dtype, options, trainable, columns, smallest, table_fields = encoded
    table, bucket = None, -1
    if table_fields:
        table, bucket = wire_fields.unpack_fields(Spec, table_fields[0]).to_parameter(), table_fields[1]
    members = tuple(Piece(*fields) for fields in pieces)
    return Slice(members, size, dtype, Options(*options), trainable, columns, smallest, table, bucket)
