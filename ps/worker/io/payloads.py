"""What travels beside the headers of a worker: frames of its pushes, initial values, and the values that arrive."""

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

Take: TypeAlias = Callable[[int], Buffer | Some | Packed]  # slice -> its gradient, or the frame where that is known
UNITS = "messages", "bytes"
PLAIN = Sgd(lr=1.0)  # steps at the rate that it is told


class Sink(NamedTuple):
    """Where the values of a pull go."""

    entry: PullEntry
    outputs: Mapping[str, Array]  # by parameter
    aside: dict[int, Array] | None  # by slice, in place of the replica
    began: float
    rows: PulledRows = NOTHING  # of tables


class Sending:
    """The payloads of one worker. sinks: of each pull under way."""

    def __init__(self, worker: Shared) -> None:
        self.after_push: list[Callable[[PushEntry], None]] = []  # called once all chunks of a push are sent
        self.pull_decoders: dict[int, Callable[[int, Array], Array]] = {}  # by codec: (slice id, frame) -> values
        self._worker, self._session, self._arrays = worker, worker.session, worker.arrays
        self._cadence = worker.session.cadence
        self._steps = worker.arrays.keeps_replica and not self._cadence.accumulates  # else it has stepped already
        self.sinks: dict[int, Sink] = {}
        counter = worker.metrics.counter
        self._push_messages, self._push_bytes = (counter(f"push_{unit}", direction="sent") for unit in UNITS)
        self._pull_messages, self._pull_bytes = (counter(f"pull_{unit}", direction="received") for unit in UNITS)

    # ---- pushes -----------------------------------------------------------------------------------------------------

    def send(self, entry: PushEntry, parts: list[Action], take: Take) -> Left:
        """Sends what a session has given a number, each part as soon as it is there; returns what its verdicts come to.
        What an earlier incarnation has pushed is in none.

        Whatever interrupts it leaves numbers behind that nothing will ever be sent for: then this worker is done.
        """
        began = self._worker.port.now()
        try:
            for part in parts:
                assert isinstance(part, Send)
                self._send_frames(part, self._pack(entry, part.body.slice_E, take))
            self._pass_over(entry, take)
            for callback in self.after_push:
                callback(entry)
        except BaseException:
            self._session.fenced = (
                f"push: expected to send all of it at clock {entry.clock}, got an interruption; close this client and "
                f"start the worker again"
            )
            raise
        if self._worker.metrics.traces:
            self._worker.metrics.span("push", began, self._worker.port.now())
        return self._worker.followed(entry.id)

    def _pack(self, entry: PushEntry, slice_ids: list[int], take: Take) -> list[Packed]:
        """The frames of these slices, which are kept until they are settled. The replica steps with each."""
        worker, arrays, traces, packed = self._worker, self._arrays, self._worker.metrics.traces, []
        rate, frames = worker.rate, arrays.frames.setdefault(entry.id, {})
        for slice_id in slice_ids:
            began = worker.port.now() if traces else 0.0
            taken = take(slice_id)
            if not isinstance(taken, Packed):
                if self._steps:
                    self.step_replica(slice_id, taken)
                taken = arrays.encoder.pack(slice_id, taken, entry.clock, rate * arrays.shares.get(slice_id, 1.0))
            frames[slice_id] = taken
            packed.append(taken)
            if traces:
                nbytes = taken.frame.nbytes
                worker.metrics.span("encode", began, worker.port.now(), slice=slice_id, bytes=nbytes)
        return packed

    def _pass_over(self, entry: PushEntry, take: Take) -> None:
        """Of what an earlier incarnation has pushed codecs have left as much as if it left now."""
        encoder, shares = self._arrays.encoder, self._arrays.shares
        for slice_id in entry.left_out:
            if encoder.encodes(slice_id, entry.clock) and self._cadence.elastic is None:
                grad = take(slice_id)
                if not isinstance(grad, Packed):
                    grad = encoder.pack(slice_id, grad, entry.clock, self._worker.rate * shares.get(slice_id, 1.0))
                grad.buffer.release()

    def step_replica(self, slice_id: int, grad: Buffer | Some) -> None:
        """Own gradients are in what this worker pulls until the next values come."""
        arrays, cadence, worker = self._arrays, self._cadence, self._worker
        rule = worker.rule if cadence.follows else PLAIN
        if not (arrays.keeps_replica and rule.adds_up):
            return
        rate = self._session.lr if cadence.follows else worker.rate
        grad_N, part = (grad.values.array, grad.part) if isinstance(grad, Some) else (grad.array, None)
        arrays.step(slice_id, grad_N, rule, rate if cadence.local_lr is None else cadence.local_lr, part)

    def ask(self, send: Send) -> None:
        """Sends a pull, with the rows that it wants of tables."""
        body, slices = send.body, self._worker.keyspace.slices
        rows = self.sinks[body.id].rows
        keys = [rows.keys(slice_id) for slice_id in body.slice_E if slices[slice_id].table is not None]
        if keys:
            self._worker.outbox.send(send.to, body, packed_keys(keys), lambda: None)
        else:
            self._worker.outbox.post(send.to, body)

    # ---- what leaves ------------------------------------------------------------------------------------------------

    def post(self, send: Send) -> None:
        """Sends frames again, or initial values: from where they are kept."""
        if send.push >= 0:
            frames = self._arrays.frames[send.push]
            self._send_frames(send, [frames[slice_id] for slice_id in send.body.slice_E])
        else:
            values = [self._worker.initial[i] for i in send.body.slice_E]
            self._hand_over(send.to, send.body, [one.array for one in values], values, INIT)

    def _send_frames(self, send: Send, packed: list[Packed]) -> None:
        """One part of a push with its frames."""
        body = send.body
        buffers, codecs = [one.data for one in packed], [one.codec for one in packed]
        if any(codecs):  # not RAW
            shared_K, more = shared_by(packed)
            body = replace(body, codec_K=codecs, shared_K=shared_K)
            buffers += more
        self._push_messages.n += 1
        self._push_bytes.n += sum([data.nbytes for data in buffers])
        self._hand_over(send.to, body, buffers, [one.buffer for one in packed], send.push, self._session.priority(send))

    def _hand_over(
        self, to: PeerId, body: Any, buffers: list[Array], kept: list[Buffer], what: int, priority: int = 0
    ) -> None:
        """kept: they are held until the message is released. what: a push, or INIT."""
        worker, sending, key = self._worker, self._session.resends.sending, (what, int(to.partition(":")[2]))
        began = worker.port.now()
        sending.begin(key)
        pool = self._arrays.pool
        pool.hold(kept)

        def sent() -> None:  # by any thread, as the other
            sending.end(key)
            if worker.metrics.traces:
                nbytes = sum(data.nbytes for data in buffers)
                worker.metrics.span("wire", began, worker.port.now(), to=to, bytes=nbytes)

        worker.outbox.send(to, body, buffers, partial(pool.release, kept), sent, priority)

    # ---- what arrives -----------------------------------------------------------------------------------------------

    def deliver(self, pull: int, body: Values, buffers: Sequence[Array]) -> None:
        """The values of one message go where their pull wants them.

        Raises: FrameError; then they are asked for again, whole.
        """
        worker, arrays = self._worker, self._arrays
        entry, outputs, aside, began, wanted = self.sinks[pull]
        nbytes = sum([buffer.nbytes for buffer in buffers])
        self._pull_messages.n += 1
        self._pull_bytes.n += nbytes
        marks = body.mark_K or [0] * len(body.slice_E)
        codecs = body.codec_K or [RAW] * len(body.slice_E)
        rows = zip(body.slice_E, marks, codecs, buffers, strict=True)
        stores = aside is None and arrays.keeps_replica
        for slice_id, mark, codec, buffer in rows:
            if worker.keyspace.slices[slice_id].table is not None:
                wanted.take(slice_id, buffer)
                continue
            if mark:
                try:
                    decode = self.pull_decoders.get(codec)
                    values_N = arrays.look(slice_id, codec, buffer) if decode is None else decode(slice_id, buffer)
                except FrameError:
                    worker.session.take_back(entry, body.slice_E, worker.port.now())
                    raise
            else:
                values_N = buffer.view(worker.keyspace.slices[slice_id].dtype)
            if aside is not None:
                aside[slice_id] = np.array(values_N)
            if stores:
                arrays.store(slice_id, values_N)
            arrays.deliver(slice_id, arrays.replica[slice_id] if stores else values_N, outputs)
        if worker.metrics.traces:
            worker.metrics.span("pull", began, worker.port.now(), bytes=nbytes)
