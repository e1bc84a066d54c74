"""A worker's payload transfer: sending push frames and initial values, and delivering pulled values."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace
from functools import partial
from typing import Any, NamedTuple, TypeAlias

import numpy as np

from ps.buffer_pool import Buffer
from ps.compression.slice_codecs import RAW
from ps.errors import FrameError
from ps.messages import PullReply
from ps.optim.sgd import Sgd
from ps.tables.frame import pack_keys
from ps.types import Array, PeerId
from ps.worker.core.actions import Action, PullEntry, PushEntry, PushHandle, SendToShard
from ps.worker.encoding.encoder import EncodedFrame, index_shared_buffers
from ps.worker.encoding.shared_slice_pushes import PartialGradient
from ps.worker.encoding.table_bucket_routing import NO_PULLED_ROWS, PulledRows
from ps.worker.io.context import WorkerContext

# slice id -> gradient, or an already encoded frame
GradientSource: TypeAlias = Callable[[int], Buffer | PartialGradient | EncodedFrame]
UNITS = "messages", "bytes"
PLAIN_SGD = Sgd(lr=1.0)  # each step supplies the actual learning rate


class PullTarget(NamedTuple):
    """The destination of a pull's values."""

    entry: PullEntry
    outputs: Mapping[str, Array]  # by parameter
    staging: dict[int, Array] | None  # if set, receives the values by slice instead of the cache
    started_at: float
    rows: PulledRows = NO_PULLED_ROWS  # embedding-table lookups


class PayloadTransfer:
    """The component that attaches payloads to a worker's messages and copies pull replies to their destinations."""

    def __init__(self, worker: WorkerContext) -> None:
        self.after_push: list[Callable[[PushEntry], None]] = []  # called once all chunks of a push are sent
        self.pull_decoders: dict[int, Callable[[int, Array], Array]] = {}  # by codec: (slice id, frame) -> values
        self._worker, self._session, self._arrays = worker, worker.session, worker.arrays
        self._cadence = worker.session.cadence
        # accumulation updates the cache itself
        self._updates_cache = worker.arrays.has_cache and not self._cadence.accumulates
        self.pull_targets: dict[int, PullTarget] = {}
        counter = worker.metrics.counter
        self._push_messages, self._push_bytes = (counter(f"push_{unit}", direction="sent") for unit in UNITS)
        self._pull_messages, self._pull_bytes = (counter(f"pull_{unit}", direction="received") for unit in UNITS)

    # ---- pushes -----------------------------------------------------------------------------------------------------

    def send(self, entry: PushEntry, chunks: list[Action], get_gradient: GradientSource) -> PushHandle:
        """Encode and send a push chunk by chunk, and return a handle for its results.

        Slices that an earlier incarnation pushed are in no chunk. An interruption fences the worker, because it leaves
        sequence numbers that can never be sent.
        """
        started_at = self._worker.driver.now()
        try:
            for chunk in chunks:
                assert isinstance(chunk, SendToShard)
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
            self._worker.metrics.span("push", started_at, self._worker.driver.now())
        return self._worker.track_push(entry.id)

    def _pack(self, entry: PushEntry, slice_ids: list[int], get_gradient: GradientSource) -> list[EncodedFrame]:
        """Encode the given slices, apply their gradients to the cache, and retain the frames until they are settled."""
        worker, arrays, traces, packed = self._worker, self._arrays, self._worker.metrics.traces, []
        lr, frames = worker.feedback_lr, arrays.frames.setdefault(entry.id, {})
        for slice_id in slice_ids:
            started_at = worker.driver.now() if traces else 0.0
            payload = get_gradient(slice_id)
            if not isinstance(payload, EncodedFrame):
                if self._updates_cache:
                    self.step_cache(slice_id, payload)
                payload = arrays.encoder.pack(
                    slice_id, payload, entry.clock, lr * arrays.lr_multipliers.get(slice_id, 1.0)
                )
            frames[slice_id] = payload
            packed.append(payload)
            if traces:
                nbytes = payload.frame.nbytes
                worker.metrics.span("encode", started_at, worker.driver.now(), slice=slice_id, bytes=nbytes)
        return packed

    def _encode_skipped(self, entry: PushEntry, get_gradient: GradientSource) -> None:
        """Encode and discard the slices that an earlier incarnation pushed, to advance their codec state."""
        encoder, lr_multipliers = self._arrays.encoder, self._arrays.lr_multipliers
        for slice_id in entry.skipped:
            if encoder.encodes(slice_id, entry.clock) and self._cadence.elastic is None:
                grad = get_gradient(slice_id)
                if not isinstance(grad, EncodedFrame):
                    grad = encoder.pack(
                        slice_id, grad, entry.clock, self._worker.feedback_lr * lr_multipliers.get(slice_id, 1.0)
                    )
                grad.buffer.release()

    def step_cache(self, slice_id: int, grad: Buffer | PartialGradient) -> None:
        """Apply this worker's gradient to its cache, so that cached pulls reflect it until new values arrive."""
        arrays, cadence, worker = self._arrays, self._cadence, self._worker
        optimizer = worker.optimizer if cadence.follows else PLAIN_SGD
        if not (arrays.has_cache and optimizer.adds_up):
            return
        lr = self._session.lr if cadence.follows else worker.effective_lr
        grad_N, indices = (grad.values.array, grad.indices) if isinstance(grad, PartialGradient) else (grad.array, None)
        arrays.step(slice_id, grad_N, optimizer, lr if cadence.local_lr is None else cadence.local_lr, indices)

    def send_pull(self, send: SendToShard) -> None:
        """Send a pull request together with the keys of any embedding-table rows that it needs."""
        body, slices = send.body, self._worker.keyspace.slices
        rows = self.pull_targets[body.id].rows
        keys = [rows.keys(slice_id) for slice_id in body.slice_E if slices[slice_id].table is not None]
        if keys:
            self._worker.outbox.send(send.to, body, pack_keys(keys), lambda: None)
        else:
            self._worker.outbox.post(send.to, body)

    # ---- sending ----------------------------------------------------------------------------------------------------

    def send_stored(self, send: SendToShard) -> None:
        """Send a message whose payload is already stored: a retransmitted push or initial values."""
        if send.push >= 0:
            frames = self._arrays.frames[send.push]
            self._send_frames(send, [frames[slice_id] for slice_id in send.body.slice_E])
        else:
            values = [self._worker.initial[i] for i in send.body.slice_E]
            self._transmit(send.to, send.body, [buffer.array for buffer in values], values)

    def _send_frames(self, send: SendToShard, packed: list[EncodedFrame]) -> None:
        """Send one chunk of a push with its frames."""
        body = send.body
        buffers, codecs = [frame.data for frame in packed], [frame.codec for frame in packed]
        if any(codecs):  # not RAW
            shared_K, shared_buffers = index_shared_buffers(packed)
            body = replace(body, codec_K=codecs, shared_K=shared_K)
            buffers += shared_buffers
        self._push_messages.n += 1
        self._push_bytes.n += sum([data.nbytes for data in buffers])
        self._transmit(send.to, body, buffers, [frame.buffer for frame in packed], self._session.priority(send))

    def _transmit(self, to: PeerId, body: Any, buffers: list[Array], retained: list[Buffer], priority: int = 0) -> None:
        """Pass a payload to the transport, holding `retained` until it is released."""
        worker, pool = self._worker, self._arrays.pool
        pool.hold(retained)
        on_sent = partial(self._trace_sent, to, buffers, worker.driver.now()) if worker.metrics.traces else None
        worker.outbox.send(to, body, buffers, partial(pool.release, retained), on_sent, priority)

    def _trace_sent(self, to: PeerId, buffers: list[Array], started_at: float) -> None:
        """Record a payload's time on the wire. Like the release callback, this may run on any thread."""
        nbytes = sum(data.nbytes for data in buffers)
        self._worker.metrics.span("wire", started_at, self._worker.driver.now(), to=to, bytes=nbytes)

    # ---- receiving --------------------------------------------------------------------------------------------------

    def deliver(self, pull: int, body: PullReply, buffers: Sequence[Array]) -> None:
        """Decode a pull reply and copy its values to the pull's destination.

        Raises:
            FrameError: A frame is invalid. The reply's slices are then requested again uncompressed.
        """
        worker, arrays = self._worker, self._arrays
        entry, outputs, staging, started_at, lookups = self.pull_targets[pull]
        nbytes = sum([buffer.nbytes for buffer in buffers])
        self._pull_messages.n += 1
        self._pull_bytes.n += nbytes
        view_versions = body.mark_K or [0] * len(body.slice_E)
        codecs = body.codec_K or [RAW] * len(body.slice_E)
        rows = zip(body.slice_E, view_versions, codecs, buffers, strict=True)
        updates_cache = staging is None and arrays.has_cache
        for slice_id, view_version, codec, buffer in rows:
            if worker.keyspace.slices[slice_id].table is not None:
                lookups.store(slice_id, buffer)
                continue
            if view_version:
                try:
                    decode = self.pull_decoders.get(codec)
                    values_N = (
                        arrays.update_view(slice_id, codec, buffer) if decode is None else decode(slice_id, buffer)
                    )
                except FrameError:
                    worker.session.reopen_pull(entry, body.slice_E, worker.driver.now())
                    raise
            else:
                values_N = buffer.view(worker.keyspace.slices[slice_id].dtype)
            if staging is not None:
                staging[slice_id] = np.array(values_N)
            if updates_cache:
                arrays.store(slice_id, values_N)
            arrays.deliver(slice_id, arrays.cache[slice_id] if updates_cache else values_N, outputs)
        if worker.metrics.traces:
            worker.metrics.span("pull", started_at, worker.driver.now(), bytes=nbytes)
