"""What one shard does for `client.minimise`: vectors as long as its trainable slices, and the sums of gradients.

None of it is in the ledger: the values change at the end, by a round as any other, in which all workers write them.
"""

from __future__ import annotations

from collections.abc import Sequence
from functools import partial
from itertools import groupby
from typing import Any, TypeAlias

import numpy as np
from numpy.typing import NDArray

from ps import kernels
from ps.buffers import UnderWay
from ps.errors import PeerError
from ps.messages import POINT, SUM, VALUES, Combine, Combined, Counted, Gradients, Point, Term, WantPoint
from ps.server.core.ledger import Ledger
from ps.server.storage.values import Values
from ps.transport.outbox import Outbox
from ps.types import CONTROLLER, Array, PeerId

Vector: TypeAlias = NDArray[np.float64]
FOR_VECTORS = frozenset({Combine, WantPoint, Gradients})


class Vectors:
    """Those of one call, by number; slices lie in them in the order of their ids."""

    def __init__(self, shard: int, ledger: Ledger, values: Values, outbox: Outbox) -> None:
        self._shard, self._ledger, self._values, self._outbox = shard, ledger, values, outbox
        self._made: dict[int, Vector] = {}
        self._point, self._shown = 0, np.empty(0)  # what workers compute at, in the dtype that travels
        self._sum = PairwiseSum(0)
        self._under_way = UnderWay()

    def hear(self, sender: PeerId, body: Any, buffers: Sequence[Array]) -> None:
        """One message. Raises: PeerError for one that does not fit."""
        match body:
            case Combine():
                self._combine(body)
            case WantPoint(point) if point <= self._point and (sender, point) not in self._under_way:
                self._send(sender, point)
            case Gradients(point, portion) if point <= self._point:
                if point == self._point:
                    self._sum.add(portion, self._checked(buffers))
                self._outbox.post(sender, Counted(point, portion))

    def _combine(self, order: Combine) -> None:
        for into, terms in groupby(order.terms, key=lambda term: term.into):
            self._made[into] = self._total(list(terms))
        if order.point:
            self._point, self._sum = order.point, PairwiseSum(order.portions)
            exact = "float64" in [self._values.slices[index].dtype for index in self._trainable()]
            self._shown = self._vector(POINT).astype(np.float64 if exact else np.float32)
            self._made[POINT] = self._shown.astype(np.float64)
        left, right = ([self._vector(vector) for vector in side] for side in (order.left_P, order.right_P))
        dots = np.nan_to_num(kernels.dots(left, right) if left else [])
        if order.ends:
            self._made.clear()
        self._outbox.post(CONTROLLER, Combined(self._shard, order.number, tuple(dots.tolist())))

    def _total(self, terms: list[Term]) -> Vector:
        vectors = [self._vector(term.of) for term in terms]
        total = np.empty(vectors[0].size)
        kernels.weighted_sum(vectors, [term.factor for term in terms], 1.0, total)
        return total

    def _vector(self, number: int) -> Vector:
        if number == VALUES:
            parts = [self._values.current[index].array for index in self._trainable()]
            return np.concatenate([np.empty(0), *parts], dtype=np.float64)
        if number != SUM and number not in self._made:
            raise PeerError(f"vector {number}: expected one that was made, got one of {sorted(self._made)}")
        return self._sum.total(self._shown.size) if number == SUM else self._made[number]

    def _trainable(self) -> list[int]:
        """Local indices, in the order of the slices' ids."""
        ids_S = self._ledger.ids_S
        return [i for i in sorted(range(len(ids_S)), key=ids_S.__getitem__) if self._values.slices[i].trainable]

    def _send(self, to: PeerId, point: int) -> None:
        key, buffers = (to, point), [self._shown] if point == self._point else []
        self._under_way.begin(key)
        self._outbox.send(to, Point(point), buffers, lambda: None, partial(self._under_way.end, key))

    def _checked(self, buffers: Sequence[Array]) -> Vector:
        expected, got = self._shown.nbytes, [buffer.nbytes for buffer in buffers]
        if got != [expected]:
            raise PeerError(f"gradients: expected one buffer of {expected} bytes, got {got}")
        part = buffers[0].view(self._shown.dtype)
        if not kernels.all_finite(part):
            raise PeerError("gradients: expected finite numbers, got NaN or Inf")
        return part.astype(np.float64)


class PairwiseSum:
    """The sum of numbered vectors: neighbours are added, then neighbours of these, and so on up to the root.

    So the order in which they come changes no bit, and a late one keeps few of the others waiting.
    """

    def __init__(self, count: int) -> None:
        self._count = count
        self._parts: dict[tuple[int, int], Vector] = {}  # by level and place there: their neighbour is missing
        self._has: set[int] = set()

    def add(self, number: int, part: Vector) -> None:
        """One that may be changed; the second time changes nothing. Raises: PeerError for a number too high."""
        if number >= self._count:
            raise PeerError(f"portion: expected a number below {self._count}, got {number}")
        if number in self._has:
            return
        self._has.add(number)
        level, count = 0, self._count
        while count > 1:
            if number ^ 1 < count:
                other = self._parts.pop((level, number ^ 1), None)
                if other is None:
                    break
                part += other
            level, number, count = level + 1, number // 2, (count + 1) // 2
        self._parts[level, number] = part

    def total(self, size: int) -> Vector:
        """Once all have come."""
        [total] = self._parts.values() or [np.zeros(size)]
        return total
