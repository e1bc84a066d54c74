"""A worker's payload transfer: sending push frames and initial values, and delivering pulled values."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace
from functools import partial
from typing import Any, NamedTuple, TypeAlias

import numpy as np

from ps.buffers import Buffer
from ps.compression.codecs import RAW
from ps.errors import FrameError
from ps.messages import Values
from ps.optim.sgd import Sgd
from ps.tables.frame import packed_keys
from ps.types import Array, PeerId
from ps.worker.core.actions import Action, Left, PullEntry, PushEntry, Send
from ps.worker.core.retransmit import INIT
from ps.worker.encoding.bundling import Some
from ps.worker.encoding.encoder import Packed, shared_by
from ps.worker.encoding.table_rows import NOTHING, PulledRows
from ps.worker.io.context import Shared

Take: TypeAlias = Callable[[int], Buffer | Some | Packed]  # slice id -> gradient, or an already encoded frame
UNITS = "messages", "bytes"
PLAIN = Sgd(lr=1.0)  # each step supplies the actual learning rate


class Sink(NamedTuple):
    """The destination of a pull's values."""

    entry: PullEntry
    outputs: Mapping[str, Array]  # by parameter
    aside: dict[int, Array] | None  # if set, receives the values by slice instead of the cache
    began: float
    rows: PulledRows = NOTHING  # embedding-table lookups


class Sending:
    """The component that attaches payloads to a worker's messages and copies pull replies to their destinations."""

    def __init__(self, worker: Shared) -> None:
        self.after_push: list[Callable[[PushEntry], None]] = []  # called once all chunks of a push are sent
        self.pull_decoders: dict[int, Callable[[int, Array], Array]] = {}  # by codec: (slice id, frame) -> values
        self._worker, self._session, self._arrays = worker, worker.session, worker.arrays
        self._cadence = worker.session.cadence
        # accumulation updates the cache itself
        self._updates_cache = worker.arrays.keeps_replica and not self._cadence.accumulates
        self.sinks: dict[int, Sink] = {}
        counter = worker.metrics.counter
        self._push_messages, self._push_bytes = (counter(f"push_{unit}", direction="sent") for unit in UNITS)
        self._pull_messages, self._pull_bytes = (counter(f"pull_{unit}", direction="received") for unit in UNITS)

    # ---- pushes -----------------------------------------------------------------------------------------------------

    def send(self, entry: PushEntry, chunks: list[Action], get_gradient: Take) -> Left:
        """Encode and send a push chunk by chunk, and return a handle for its results.

        Slices that an earlier incarnation pushed are in no chunk. An interruption fences the worker, because it leaves
        sequence numbers that can never be sent.
        """
        started_at = self._worker.port.now()
        try:
            for chunk in chunks:
                assert isinstance(chunk, Send)
                self._send_frames(chunk, self._pack(entry, chunk.body.slice_E, get_gradient))
            self._encode_skipped(entry, get_gradient)
            for callback in self.after_push:
                callback(entry)
        except BaseException:
            self._session.fenced = (
                f"push: The push at clock {entry.clock} was interrupted before it was fully sent. "
                "Close this client and restart the worker."
            )
            raise
        if self._worker.metrics.traces:
            self._worker.metrics.span("push", started_at, self._worker.port.now())
        return self._worker.followed(entry.id)

    def _pack(self, entry: PushEntry, slice_ids: list[int], get_gradient: Take) -> list[Packed]:
        """Encode the given slices, apply their gradients to the cache, and retain the frames until they are settled."""
        worker, arrays, traces, packed = self._worker, self._arrays, self._worker.metrics.traces, []
        rate, frames = worker.rate, arrays.frames.setdefault(entry.id, {})
        for slice_id in slice_ids:
            started_at = worker.port.now() if traces else 0.0
            payload = get_gradient(slice_id)
            if not isinstance(payload, Packed):
                if self._updates_cache:
                    self.step_replica(slice_id, payload)
                payload = arrays.encoder.pack(slice_id, payload, entry.clock, rate * arrays.shares.get(slice_id, 1.0))
            frames[slice_id] = payload
            packed.append(payload)
            if traces:
                nbytes = payload.frame.nbytes
                worker.metrics.span("encode", started_at, worker.port.now(), slice=slice_id, bytes=nbytes)
        return packed

    def _encode_skipped(self, entry: PushEntry, get_gradient: Take) -> None:
        """Encode and discard the slices that an earlier incarnation pushed, so that their codec state still
        advances.
        """
        encoder, lr_multipliers = self._arrays.encoder, self._arrays.shares
        for slice_id in entry.left_out:
            if encoder.encodes(slice_id, entry.clock) and self._cadence.elastic is None:
                grad = get_gradient(slice_id)
                if not isinstance(grad, Packed):
                    grad = encoder.pack(
                        slice_id, grad, entry.clock, self._worker.rate * lr_multipliers.get(slice_id, 1.0)
                    )
                grad.buffer.release()

    def step_replica(self, slice_id: int, grad: Buffer | Some) -> None:
        """Apply this worker's gradient to its cache, so that cached pulls reflect it until new values arrive."""
        arrays, cadence, worker = self._arrays, self._cadence, self._worker
        rule = worker.rule if cadence.follows else PLAIN
        if not (arrays.keeps_replica and rule.adds_up):
            return
        rate = self._session.lr if cadence.follows else worker.rate
        grad_N, indices = (grad.values.array, grad.part) if isinstance(grad, Some) else (grad.array, None)
        arrays.step(slice_id, grad_N, rule, rate if cadence.local_lr is None else cadence.local_lr, indices)

    def ask(self, send: Send) -> None:
        """Send a pull request together with the keys of any embedding-table rows that it needs."""
        body, slices = send.body, self._worker.keyspace.slices
        rows = self.sinks[body.id].rows
        keys = [rows.keys(slice_id) for slice_id in body.slice_E if slices[slice_id].table is not None]
        if keys:
            self._worker.outbox.send(send.to, body, packed_keys(keys), lambda: None)
        else:
            self._worker.outbox.post(send.to, body)

    # ---- sending ----------------------------------------------------------------------------------------------------

    def post(self, send: Send) -> None:
        """Send a message whose payload is already stored: a retransmitted push or initial values."""
        if send.push >= 0:
            frames = self._arrays.frames[send.push]
            self._send_frames(send, [frames[slice_id] for slice_id in send.body.slice_E])
        else:
            values = [self._worker.initial[i] for i in send.body.slice_E]
            self._transmit(send.to, send.body, [buffer.array for buffer in values], values, INIT)

    def _send_frames(self, send: Send, packed: list[Packed]) -> None:
        """Send one chunk of a push with its frames."""
        body = send.body
        buffers, codecs = [frame.data for frame in packed], [frame.codec for frame in packed]
        if any(codecs):  # not RAW
            shared_K, shared_buffers = shared_by(packed)
            body = replace(body, codec_K=codecs, shared_K=shared_K)
            buffers += shared_buffers
        self._push_messages.n += 1
        self._push_bytes.n += sum([data.nbytes for data in buffers])
        self._transmit(
            send.to, body, buffers, [frame.buffer for frame in packed], send.push, self._session.priority(send)
        )

    def _transmit(
        self, to: PeerId, body: Any, buffers: list[Array], retained: list[Buffer], push_id: int, priority: int = 0
    ) -> None:
        """Pass a payload to the transport, holding `retained` until it is released.

        `push_id` is INIT for initial values.
        """
        worker, in_transport, key = self._worker, self._session.resends.sending, (push_id, int(to.partition(":")[2]))
        started_at = worker.port.now()
        in_transport.begin(key)
        pool = self._arrays.pool
        pool.hold(retained)

        def on_sent() -> None:  # like the release callback, this may run on any thread
            in_transport.end(key)
            if worker.metrics.traces:
                nbytes = sum(data.nbytes for data in buffers)
                worker.metrics.span("wire", started_at, worker.port.now(), to=to, bytes=nbytes)

        worker.outbox.send(to, body, buffers, partial(pool.release, retained), on_sent, priority)

    # ---- receiving --------------------------------------------------------------------------------------------------

    def deliver(self, pull: int, body: Values, buffers: Sequence[Array]) -> None:
        """Decode a pull reply and copy its values to the pull's destination.

        Raises:
            FrameError: A frame is invalid. The reply's slices are then requested again uncompressed.
        """
        worker, arrays = self._worker, self._arrays
        entry, outputs, staging, started_at, lookups = self.sinks[pull]
        nbytes = sum([buffer.nbytes for buffer in buffers])
        self._pull_messages.n += 1
        self._pull_bytes.n += nbytes
        view_versions = body.mark_K or [0] * len(body.slice_E)
        codecs = body.codec_K or [RAW] * len(body.slice_E)
        rows = zip(body.slice_E, view_versions, codecs, buffers, strict=True)
        updates_cache = staging is None and arrays.keeps_replica
        for slice_id, view_version, codec, buffer in rows:
            if worker.keyspace.slices[slice_id].table is not None:
                lookups.take(slice_id, buffer)
                continue
            if view_version:
                try:
                    decode = self.pull_decoders.get(codec)
                    values_N = arrays.look(slice_id, codec, buffer) if decode is None else decode(slice_id, buffer)
                except FrameError:
                    worker.session.take_back(entry, body.slice_E, worker.port.now())
                    raise
            else:
                values_N = buffer.view(worker.keyspace.slices[slice_id].dtype)
            if staging is not None:
                staging[slice_id] = np.array(values_N)
            if updates_cache:
                arrays.store(slice_id, values_N)
            arrays.deliver(slice_id, arrays.replica[slice_id] if updates_cache else values_N, outputs)
        if worker.metrics.traces:
            worker.metrics.span("pull", started_at, worker.port.now(), bytes=nbytes)
