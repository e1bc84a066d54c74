"""What a worker exchanges with the shards in `client.minimise`: points come, sums of gradients go."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from functools import partial
from typing import Any, TypeAlias

import numpy as np

from ps.buffers import UnderWay
from ps.messages import Counted, Gradients, Point, WantPoint
from ps.types import Array, PeerId, server_peer
from ps.worker.io.event_loop import Engine

Named: TypeAlias = Mapping[str, Array]


class Points:
    """One exchange at a time. timeout_s: for each wait. values: those of the point in hand, for reading only."""

    def __init__(self, worker: Engine, timeout_s: float) -> None:
        self._worker, self._timeout_s = worker, timeout_s
        self._slices = worker.keyspace.slices
        of_shard = [[i for i in sorted(ids) if self._slices[i].trainable] for ids in worker.session.ids_of]
        self._ids_of = {server_peer(shard): ids for shard, ids in enumerate(of_shard) if ids}
        self._point, self._has_all = 0, False  # in hand, and whether it was still to be had
        self._parts: dict[PeerId, Array] = {}  # of it, by shard, as they come
        self._dtype_of: dict[PeerId, np.dtype[Any]] = {}  # in which each shard has sent its part, and wants gradients
        self.values: Named = {}
        self._awaited: Point | Counted | None = None  # the answer that shards are to give
        self._missing: set[PeerId] = set()  # who has not given it

    def fetch(self, point: int) -> bool:
        """Takes this point into hand; False: it is over."""
        if point != self._point:
            self._point, self._parts = point, {}
            self._tell(WantPoint(point), Point(point), {})
            self.settle()
            self._has_all = self._parts.keys() == self._ids_of.keys()
            if self._has_all:
                self.values = self._joined()
        return self._has_all

    def send(self, portion: int, sums: Named) -> None:
        """The gradients of one portion at this point are on their way; `settle` waits until every shard has them."""
        parts = {peer: self._part(sums, peer) for peer in self._ids_of}
        self._tell(Gradients(self._point, portion), Counted(self._point, portion), parts)

    def settle(self) -> None:
        """Until every shard has answered. Raises: DeadlineError naming those that have not."""
        self._worker.wait(lambda: not self._missing, self._timeout_s, self._silent, lambda: self._say())

    def _silent(self) -> str:
        return f"minimise: no answer from {', '.join(sorted(self._missing))}"

    def _tell(self, body: Any, answer: Point | Counted, parts: Mapping[PeerId, Array]) -> None:
        """To every shard, again and again until it answers; not while a copy is still leaving."""
        self._missing, self._awaited = set(self._ids_of), answer
        outbox, under_way = self._worker.outbox, UnderWay()

        def say() -> None:
            for peer in [peer for peer in self._ids_of if peer in self._missing and peer not in under_way]:
                under_way.begin(peer)
                buffers = [parts[peer]] if parts else []
                outbox.send(peer, body, buffers, lambda: None, partial(under_way.end, peer))

        self._say = say
        say()

    def hear(self, sender: PeerId, body: Any, buffers: Sequence[Array]) -> None:
        """What a shard answers; a second copy is passed over."""
        if body != self._awaited or sender not in self._missing:
            return
        self._missing.discard(sender)
        for buffer in buffers:
            size = sum(self._slices[slice_id].size for slice_id in self._ids_of[sender])
            self._parts[sender] = np.array(buffer.view(np.float64 if buffer.nbytes == 8 * size else np.float32))

    def _joined(self) -> Named:
        """The parts by name, in arrays of their own: the next portions are computed from the same ones."""
        arrays = self._worker.arrays
        values = arrays.outputs([p.name for p in self._worker.keyspace.parameters if p.trainable], None)
        for peer, ids in self._ids_of.items():
            begin = 0
            for slice_id in ids:
                end = begin + self._slices[slice_id].size
                arrays.deliver(slice_id, self._parts[peer][begin:end], values)
                begin = end
        for value in values.values():
            value.flags.writeable = False
        self._dtype_of = {peer: part.dtype for peer, part in self._parts.items()}
        self._parts.clear()
        return values

    def _part(self, sums: Named, peer: PeerId) -> Array:
        """What this shard gets of them."""
        parameters = self._worker.keyspace.parameters
        pieces = [piece for slice_id in self._ids_of[peer] for piece in self._slices[slice_id].pieces]
        flat = (sums[parameters[index].name].reshape(-1)[start:stop] for index, start, stop, _ in pieces)
        return np.concatenate(list(flat), dtype=self._dtype_of[peer], casting="same_kind")
