"""Sufficient factor broadcasting (Xie et al., UAI 2016): workers exchange gradient factors and update locally.

Workers still push to the servers, which remain authoritative. A worker that has all factors of a commit reproduces it
instead of downloading the values. Broadcasts are neither acknowledged nor retransmitted; a worker that misses a factor
pulls the full values.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple, TypeAlias

import numpy as np

from ps import wire
from ps.compression import factor_commit_frame, factors
from ps.compression.parameter_override_frames import OptimizerOverride
from ps.compression.slice_codecs import FACTORS, Frame
from ps.compression.traffic_cost_model import HardwareProfile, transfer_s
from ps.errors import FrameError
from ps.messages import PeerEnded, PeerFactors, PeerStarted, PullReply
from ps.transport.base import Message
from ps.types import Array, Float, PeerId, WorkerId, worker_peer
from ps.worker.core.actions import PushEntry
from ps.worker.encoding.encoder import index_shared_buffers
from ps.worker.io.event_loop import EventLoop
from ps.worker.io.feature_hooks import FeatureHooks

CLOCK_WINDOW = 2  # factors are retained within this many clocks of the worker's own
Key: TypeAlias = tuple[int, int, int, int]  # (slice, worker, broadcast tag, sequence number)


class DeferredReply(NamedTuple):
    """A pull reply that waits for its factors. At time `until`, the full values are requested instead."""

    until: float
    shard: int
    body: PullReply
    buffers: list[Array]


class FactorBroadcast:
    """A worker's side of factor broadcast, which stores its own and its peers' factors and applies them."""

    def __init__(self, worker: EventLoop) -> None:
        self._worker = worker
        self._peers: set[int] = set()  # ranks of the other live workers
        self._frames: dict[int, dict[Key, Frame]] = {}  # by clock
        self._deferred: list[DeferredReply] = []
        self._transfer_s = 0.0  # estimated time to receive the factors of all peers
        counter = worker.metrics.counter
        self._sent, self._received = (
            counter("factor_bytes", direction=direction) for direction in ("sent", "received")
        )
        worker.features.enable(
            FeatureHooks(
                from_controller={PeerStarted: self._on_peer_started, PeerEnded: self._on_peer_ended},
                from_servers={PullReply: self._on_pull_reply},
                from_workers={PeerFactors: self._on_factors},
                timer=self,
            )
        )
        worker.payloads.after_push.append(self.share)
        worker.payloads.pull_decoders[FACTORS] = self.step

    # ---- message handlers -------------------------------------------------------------------------------------------

    def _on_peer_started(self, sender: PeerId, body: PeerStarted, buffers: Sequence[Array]) -> None:
        self._worker.driver.set_worker_address(int(body.worker), body.address)
        self._peers.add(int(body.worker))

    def _on_peer_ended(self, sender: PeerId, body: PeerEnded, buffers: Sequence[Array]) -> None:
        self._peers.discard(int(body.worker))

    def _on_pull_reply(self, sender: PeerId, body: PullReply, buffers: Sequence[Array]) -> None:
        self._deliver_ready(self._worker.shard_by_peer[sender], body, buffers)

    def _on_factors(self, sender: PeerId, body: PeerFactors, buffers: Sequence[Array]) -> None:
        try:
            self._receive(body, buffers)
        except FrameError as error:
            self._worker.reject(sender, error)
        deferred, self._deferred = self._deferred, []
        for reply in deferred:
            self._deliver_ready(reply.shard, reply.body, reply.buffers)

    def _deliver_ready(self, shard: int, body: PullReply, buffers: Sequence[Array]) -> None:
        """Pass a pull reply to the session, except for slices whose factors have not arrived."""
        worker, now = self._worker, self._worker.driver.now()
        if FACTORS in body.codec_K:
            body, buffers = self.split_ready(shard, body, buffers, now)
        worker.perform(worker.session.handle(shard, body, now), body, buffers)

    # ---- factors ----------------------------------------------------------------------------------------------------

    def share(self, entry: PushEntry) -> None:
        """Send the frames of a push that are tagged for broadcast to all other live workers."""
        worker, packed = self._worker, self._worker.arrays.frames.get(entry.id, {})
        ids = [i for i, frame in packed.items() if frame.codec == FACTORS and factors.read_broadcast_tag(frame.data)]
        if not ids:
            return
        frames = [packed[slice_id] for slice_id in ids]
        shared_K, shared_buffers = index_shared_buffers(frames)
        sender = WorkerId(worker.rank), worker.incarnation
        body = PeerFactors(*sender, entry.clock, ids, [entry.open[i][0] for i in ids], shared_K)
        self._store(body, [frame.frame for frame in frames])
        self._send(body, [*(frame.data for frame in frames), *shared_buffers])

    def _send(self, body: PeerFactors, buffers: Sequence[Array]) -> None:
        worker, others = self._worker, sorted(self._peers)
        header, nbytes = wire.encode(worker.job, body), sum([buffer.nbytes for buffer in buffers])
        self._transfer_s = transfer_s(len(others) * nbytes, worker.bandwidth or HardwareProfile.link_bytes_per_s)
        for rank in others:
            self._sent.n += nbytes
            worker.outbox.send_encoded(worker_peer(rank), Message(header, buffers), keep=False)

    def _receive(self, body: PeerFactors, buffers: Sequence[Array]) -> None:
        """Validate and copy a peer's factors. Raise FrameError if they do not match their slices."""
        slices, count = self._worker.keyspace.slices, len(body.slice_E)
        self._received.n += sum([buffer.nbytes for buffer in buffers])
        if abs(body.clock - self._worker.session.clock) > CLOCK_WINDOW or max(body.slice_E, default=0) >= len(slices):
            return
        if not all(body.shared_K) or len(buffers) != count + max(body.shared_K, default=0):
            raise FrameError(f"factors: expected a buffer for each of {count} slices and each number in shared_K, got "
                             f"{len(buffers)} and {body.shared_K[:8]}")  # fmt: skip
        copies = [buffer.copy() for buffer in buffers]
        frames = [Frame(FACTORS, copies[i], copies[count + number - 1]) for i, number in enumerate(body.shared_K)]
        for slice_id, frame in zip(body.slice_E, frames, strict=True):
            self._worker.arrays.codecs.check_push(slices[slice_id], frame)
        self._store(body, frames)

    def _store(self, body: PeerFactors, frames: Sequence[Frame]) -> None:
        for clock in [clock for clock in self._frames if clock < self._worker.session.clock - CLOCK_WINDOW]:
            del self._frames[clock]
        clock_frames = self._frames.setdefault(int(body.clock), {})
        for slice_id, seq, frame in zip(body.slice_E, body.seq_E, frames, strict=True):
            clock_frames[slice_id, int(body.worker), factors.read_broadcast_tag(frame.data), seq] = frame

    def _find_frames(self, slice_id: int, summands: Sequence[factor_commit_frame.Summand]) -> list[Frame]:
        """Return the frames that are available locally for the listed pushes."""
        keys = [(slice_id, summand.worker, summand.broadcast_tag, summand.seq) for summand in summands]
        return [clock_frames[key] for key in keys for clock_frames in self._frames.values() if key in clock_frames]

    # ---- values -----------------------------------------------------------------------------------------------------

    def split_ready(
        self, shard: int, body: PullReply, buffers: Sequence[Array], now: float
    ) -> tuple[PullReply, Sequence[Array]]:
        """Return the part of a pull reply that can be applied now, and defer the slices whose factors are missing."""
        incomplete = {index for index, codec in enumerate(body.codec_K) if codec == FACTORS}
        incomplete -= {index for index in incomplete if self._has_all(body.slice_E[index], buffers[index])}
        if not incomplete:
            return body, buffers
        rest, rest_buffers = _select_entries(body, buffers, sorted(incomplete))
        until = now + self._worker.config.resend_s + self._transfer_s
        self._deferred.append(DeferredReply(until, shard, rest, [buffer.copy() for buffer in rest_buffers]))
        return _select_entries(body, buffers, [index for index in range(len(buffers)) if index not in incomplete])

    def _has_all(self, slice_id: int, frame: Array) -> bool:
        summands = factor_commit_frame.decode(frame).summands
        return len(self._find_frames(slice_id, summands)) == len(summands)

    def step(self, slice_id: int, frame: Array) -> Float:
        """Repeat the server's optimizer step, described by `frame`, on this worker's values and return them."""
        worker, (summands, total, step, spec) = self._worker, factor_commit_frame.decode(frame)
        arrays, item = worker.arrays, worker.keyspace.slices[slice_id]
        view_N, grad = arrays.view[slice_id], arrays.pool.take(item.dtype, item.size)
        weights = [summand.weight for summand in summands]
        arrays.codecs.mean(item, self._find_frames(slice_id, summands), weights, total, grad.array)
        if (limit := worker.config.clip_value) is not None:
            np.clip(grad.array, -limit, limit, out=grad.array)
        optimizer = OptimizerOverride(spec, step.lr).optimizer if spec else worker.optimizer
        optimizer.update(view_N, grad.array, arrays.optimizer_state.get(slice_id, ()), view_N, step)
        grad.release()
        return view_N

    # ---- time -------------------------------------------------------------------------------------------------------

    def next_timer(self) -> float:
        """Return when the first deferred reply expires, or infinity if there is none."""
        return min([reply.until for reply in self._deferred]) if self._deferred else float("inf")

    def on_timer(self, now: float) -> None:
        """Request the full values for deferred replies whose factors did not arrive in time."""
        for reply in [reply for reply in self._deferred if reply.until <= now]:
            self._deferred.remove(reply)
            self._worker.session.request_full_values(reply.shard, reply.body, now)


def _select_entries(body: PullReply, buffers: Sequence[Array], indices: list[int]) -> tuple[PullReply, list[Array]]:
    """Return a pull reply and its buffers restricted to the entries at `indices`."""
    columns = body.slice_E, body.version_E, body.min_clock_E, body.codec_K, body.mark_K
    slice_E, version_E, min_clock_E, codec_K, mark_K = ([column[index] for index in indices] for column in columns)
    subset = PullReply(body.id, slice_E, version_E, min_clock_E, body.lr, body.rate, codec_K, mark_K)
    return subset, [buffers[index] for index in indices]
