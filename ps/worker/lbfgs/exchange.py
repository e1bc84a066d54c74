"""L-BFGS traffic between a worker and the servers: downloading points and uploading gradients."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from functools import partial
from typing import Any, TypeAlias

import numpy as np

from ps.buffer_pool import InFlightCounter
from ps.messages import GradientsAck, PointReply, PointRequest, WorkGradients
from ps.types import Array, PeerId, server_peer
from ps.worker.io.event_loop import EventLoop

NamedArrays: TypeAlias = Mapping[str, Array]


class PointExchange:
    """A worker's L-BFGS requests to all shards, one at a time.

    `values` holds the read-only parameters at the current point. `timeout_s` applies to each individual wait.
    """

    def __init__(self, worker: EventLoop, timeout_s: float) -> None:
        self._worker, self._timeout_s = worker, timeout_s
        self._slices = worker.keyspace.slices
        ids_by_shard = [[i for i in sorted(ids) if self._slices[i].trainable] for ids in worker.session.ids_by_shard]
        self._ids_by_server = {server_peer(shard): ids for shard, ids in enumerate(ids_by_shard) if ids}
        self._point, self._has_all = 0, False  # the current point, and whether every shard still had it
        self._vectors: dict[PeerId, Array] = {}  # the point's values received so far, by server
        self._dtypes: dict[PeerId, np.dtype[Any]] = {}  # each server's dtype for points and gradients
        self.values: NamedArrays = {}
        self._expected_reply: PointReply | GradientsAck | None = None  # the reply expected from every server
        self._missing: set[PeerId] = set()  # servers that have not replied

    def fetch(self, point: int) -> bool:
        """Download a point into `values` unless it is already there. Return False if the point is obsolete."""
        if point != self._point:
            self._point, self._vectors = point, {}
            self._request(PointRequest(point), PointReply(point), {})
            self.settle()
            self._has_all = self._vectors.keys() == self._ids_by_server.keys()
            if self._has_all:
                self.values = self._assemble()
        return self._has_all

    def send(self, item: int, grads: NamedArrays) -> None:
        """Start sending a work item's gradients at the current point.

        Call `settle` to wait for their acknowledgment.
        """
        vectors = {peer: self._flatten_for(grads, peer) for peer in self._ids_by_server}
        self._request(WorkGradients(self._point, item), GradientsAck(self._point, item), vectors)

    def settle(self) -> None:
        """Wait until every shard has replied. On timeout, raise DeadlineError naming those that have not."""
        self._worker.wait(lambda: not self._missing, self._timeout_s, self._describe_stall, lambda: self._transmit())

    def _describe_stall(self) -> str:
        return f"minimize: no reply from {', '.join(sorted(self._missing))}"

    def _request(self, body: Any, reply: PointReply | GradientsAck, vectors: Mapping[PeerId, Array]) -> None:
        """Send a request to every shard, and set up retries that skip shards with a copy still in transit."""
        self._missing, self._expected_reply = set(self._ids_by_server), reply
        outbox, in_transport = self._worker.outbox, InFlightCounter()

        def transmit() -> None:
            for peer in [peer for peer in self._ids_by_server if peer in self._missing and peer not in in_transport]:
                in_transport.begin(peer)
                buffers = [vectors[peer]] if vectors else []
                outbox.send(peer, body, buffers, lambda: None, partial(in_transport.end, peer))

        self._transmit = transmit
        transmit()

    def on_reply(self, sender: PeerId, body: Any, buffers: Sequence[Array]) -> None:
        """Record a shard's reply, ignoring stale and duplicate ones."""
        if body != self._expected_reply or sender not in self._missing:
            return
        self._missing.discard(sender)
        for buffer in buffers:
            size = sum(self._slices[slice_id].size for slice_id in self._ids_by_server[sender])
            self._vectors[sender] = np.array(buffer.view(np.float64 if buffer.nbytes == 8 * size else np.float32))

    def _assemble(self) -> NamedArrays:
        """Assemble the shards' vectors into named arrays, which are read-only because later work items reuse them."""
        arrays = self._worker.arrays
        values = arrays.allocate_outputs([p.name for p in self._worker.keyspace.parameters if p.trainable], None)
        for peer, ids in self._ids_by_server.items():
            begin = 0
            for slice_id in ids:
                end = begin + self._slices[slice_id].size
                arrays.deliver(slice_id, self._vectors[peer][begin:end], values)
                begin = end
        for value in values.values():
            value.flags.writeable = False
        self._dtypes = {peer: vector.dtype for peer, vector in self._vectors.items()}
        self._vectors.clear()
        return values

    def _flatten_for(self, grads: NamedArrays, peer: PeerId) -> Array:
        """Concatenate the gradient elements that belong to one server."""
        parameters = self._worker.keyspace.parameters
        pieces = [piece for slice_id in self._ids_by_server[peer] for piece in self._slices[slice_id].pieces]
        flat = (grads[parameters[index].name].reshape(-1)[start:stop] for index, start, stop, _ in pieces)
        return np.concatenate(list(flat), dtype=self._dtypes[peer], casting="same_kind")
