"""Factors that workers send each other beside what they push: who has all of a commit makes its values itself.

Sufficient factor broadcasting (Xie et al., UAI 2016), with servers that have the last word. Nothing of it is answered
or sent again: who lacks a factor asks the server for the values.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple, TypeAlias

import numpy as np

from ps import wire
from ps.compression import factor_step, factors
from ps.compression.codecs import FACTORS, Frame
from ps.compression.cost import Machine, link_s
from ps.compression.overrides import Rule
from ps.errors import FrameError
from ps.messages import Factored, Partner, PartnerOver, Values
from ps.transport.base import Message
from ps.types import Array, Float, PeerId, WorkerId, worker_peer
from ps.worker.core.actions import PushEntry
from ps.worker.encoding.encoder import shared_by
from ps.worker.io.event_loop import Engine
from ps.worker.io.features import Feature

NEAR = 2  # clocks around this worker's own whose factors it may need
Key: TypeAlias = tuple[int, int, int, int]  # slice, and of the push: worker, sent, number


class Awaited(NamedTuple):
    """Values that lack factors. until: then they are asked for whole."""

    until: float
    shard: int
    body: Values
    buffers: list[Array]


class Broadcast:
    """The factors that one worker has: its own, and those of the others."""

    def __init__(self, worker: Engine) -> None:
        self._worker = worker
        self._peers: set[int] = set()  # ranks of the other live workers
        self._frames: dict[int, dict[Key, Frame]] = {}  # by clock
        self._awaited: list[Awaited] = []
        self._travel_s = 0.0  # that the factors of all others need
        counter = worker.metrics.counter
        self._sent, self._received = (counter("factor_bytes", direction=way) for way in ("sent", "received"))
        worker.features.enable(
            Feature(
                from_controller={Partner: self._on_peer_started, PartnerOver: self._on_peer_ended},
                from_servers={Values: self._on_values},
                from_workers={Factored: self._on_factors},
                timer=self,
            )
        )
        worker.sending.after_push.append(self.share)
        worker.sending.pull_decoders[FACTORS] = self.step

    # ---- message handlers -------------------------------------------------------------------------------------------

    def _on_peer_started(self, sender: PeerId, body: Partner, buffers: Sequence[Array]) -> None:
        self._worker.port.is_reached(int(body.worker), body.place)
        self._peers.add(int(body.worker))

    def _on_peer_ended(self, sender: PeerId, body: PartnerOver, buffers: Sequence[Array]) -> None:
        self._peers.discard(int(body.worker))

    def _on_values(self, sender: PeerId, body: Values, buffers: Sequence[Array]) -> None:
        self._deliver_ready(self._worker.shard_by_peer[sender], body, buffers)

    def _on_factors(self, sender: PeerId, body: Factored, buffers: Sequence[Array]) -> None:
        try:
            self._receive(body, buffers)
        except FrameError as error:
            self._worker.reject(sender, error)
        deferred, self._awaited = self._awaited, []
        for reply in deferred:
            self._deliver_ready(reply.shard, reply.body, reply.buffers)

    def _deliver_ready(self, shard: int, body: Values, buffers: Sequence[Array]) -> None:
        """Pass a pull reply to the session, except for slices whose factors have not arrived."""
        worker, now = self._worker, self._worker.port.now()
        if FACTORS in body.codec_K:
            body, buffers = self.ready(shard, body, buffers, now)
        worker.perform(worker.session.handle(shard, body, now), body, buffers)

    # ---- factors ----------------------------------------------------------------------------------------------------

    def share(self, entry: PushEntry) -> None:
        """Sends what of this push is for all workers to the others that are there."""
        worker, packed = self._worker, self._worker.arrays.frames.get(entry.id, {})
        ids = [i for i, one in packed.items() if one.codec == FACTORS and factors.sent(one.data)]
        if not ids:
            return
        frames = [packed[slice_id] for slice_id in ids]
        shared_K, more = shared_by(frames)
        who = WorkerId(worker.rank), worker.incarnation
        body = Factored(*who, entry.clock, ids, [entry.open[i][0] for i in ids], shared_K)
        self._keep(body, [one.frame for one in frames])
        self._send(body, [*(one.data for one in frames), *more])

    def _send(self, body: Factored, buffers: Sequence[Array]) -> None:
        worker, others = self._worker, sorted(self._peers)
        header, nbytes = wire.encode(worker.job, body), sum([buffer.nbytes for buffer in buffers])
        self._travel_s = link_s(len(others) * nbytes, worker.link or Machine.link_bytes_per_s)
        for rank in others:
            self._sent.n += nbytes
            worker.outbox.hand_over(worker_peer(rank), Message(header, buffers), keep=False)

    def _receive(self, body: Factored, buffers: Sequence[Array]) -> None:
        """Takes copies. Raises: FrameError for what cannot be factors of these slices."""
        slices, count = self._worker.keyspace.slices, len(body.slice_E)
        self._received.n += sum([buffer.nbytes for buffer in buffers])
        if abs(body.clock - self._worker.session.clock) > NEAR or max(body.slice_E, default=0) >= len(slices):
            return
        if not all(body.shared_K) or len(buffers) != count + max(body.shared_K, default=0):
            raise FrameError(f"factors: expected a buffer for each of {count} slices and each number in shared_K, got "
                             f"{len(buffers)} and {body.shared_K[:8]}")  # fmt: skip
        copies = [buffer.copy() for buffer in buffers]
        frames = [Frame(FACTORS, copies[i], copies[count + number - 1]) for i, number in enumerate(body.shared_K)]
        for slice_id, frame in zip(body.slice_E, frames, strict=True):
            self._worker.arrays.codecs.check_push(slices[slice_id], frame)
        self._keep(body, frames)

    def _keep(self, body: Factored, frames: Sequence[Frame]) -> None:
        for clock in [clock for clock in self._frames if clock < self._worker.session.clock - NEAR]:
            del self._frames[clock]
        of_clock = self._frames.setdefault(int(body.clock), {})
        for slice_id, seq, frame in zip(body.slice_E, body.seq_E, frames, strict=True):
            of_clock[slice_id, int(body.worker), factors.sent(frame.data), seq] = frame

    def _found(self, slice_id: int, summands: Sequence[factor_step.Summand]) -> list[Frame]:
        """The frames of these pushes, as far as they are here."""
        keys = [(slice_id, one.worker, one.sent, one.seq) for one in summands]
        return [of_clock[key] for key in keys for of_clock in self._frames.values() if key in of_clock]

    # ---- values -----------------------------------------------------------------------------------------------------

    def ready(self, shard: int, body: Values, buffers: Sequence[Array], now: float) -> tuple[Values, Sequence[Array]]:
        """What of an answer can be had now. The rest waits until its factors are here, as long as some still come."""
        late = {place for place, codec in enumerate(body.codec_K) if codec == FACTORS}
        late -= {place for place in late if self._has_all(body.slice_E[place], buffers[place])}
        if not late:
            return body, buffers
        rest, of_rest = _part(body, buffers, sorted(late))
        until = now + self._worker.config.resend_s + self._travel_s
        self._awaited.append(Awaited(until, shard, rest, [buffer.copy() for buffer in of_rest]))
        return _part(body, buffers, [place for place in range(len(buffers)) if place not in late])

    def _has_all(self, slice_id: int, frame: Array) -> bool:
        summands = factor_step.decode(frame).summands
        return len(self._found(slice_id, summands)) == len(summands)

    def step(self, slice_id: int, frame: Array) -> Float:
        """This worker's view of a slice after one more commit, which it makes as the server did."""
        worker, (summands, total, step, spec) = self._worker, factor_step.decode(frame)
        arrays, item = worker.arrays, worker.keyspace.slices[slice_id]
        view_N, grad = arrays.view[slice_id], arrays.pool.take(item.dtype, item.size)
        weights = [one.weight for one in summands]
        arrays.codecs.mean(item, self._found(slice_id, summands), weights, total, grad.array)
        if (most := worker.config.clip_value) is not None:
            np.clip(grad.array, -most, most, out=grad.array)
        rule = Rule(spec, step.lr).optimizer if spec else worker.rule
        rule.update(view_N, grad.array, arrays.own_state.get(slice_id, ()), view_N, step)
        grad.release()
        return view_N

    # ---- time -------------------------------------------------------------------------------------------------------

    def next_timer(self) -> float:
        """When `on_timer` has something to do; infinity: when something comes."""
        return min([one.until for one in self._awaited]) if self._awaited else float("inf")

    def on_timer(self, now: float) -> None:
        """Asks for the values whose factors do not come."""
        for one in [one for one in self._awaited if one.until <= now]:
            self._awaited.remove(one)
            self._worker.session.ask_whole(one.shard, one.body, now)


def _part(body: Values, buffers: Sequence[Array], places: list[int]) -> tuple[Values, list[Array]]:
    """The answer for the slices at these places alone."""
    columns = body.slice_E, body.version_E, body.min_clock_E, body.codec_K, body.mark_K
    slice_E, version_E, min_clock_E, codec_K, mark_K = ([column[place] for place in places] for column in columns)
    part = Values(body.id, slice_E, version_E, min_clock_E, body.lr, body.rate, codec_K, mark_K)
    return part, [buffers[place] for place in places]
