"""The server side of distributed L-BFGS (`client.minimize`): vector arithmetic and gradient sums for one shard.

Each vector spans the shard's trainable slices. This state is not in the ledger: the parameters change only at the end,
in an ordinary round in which every worker writes the result.
"""

from __future__ import annotations

from collections.abc import Sequence
from functools import partial
from itertools import groupby
from typing import Any, TypeAlias

import numpy as np
from numpy.typing import NDArray

from ps import kernels
from ps.buffer_pool import InFlightCounter
from ps.errors import PeerError
from ps.messages import (
    POINT,
    SUM,
    VALUES,
    CombineVectors,
    DotProducts,
    GradientsAck,
    PointReply,
    PointRequest,
    Term,
    WorkGradients,
)
from ps.server.core.ledger import Ledger
from ps.server.storage.values import ParameterStore
from ps.transport.batching_send_queue import Outbox
from ps.types import CONTROLLER, Array, PeerId

Vector: TypeAlias = NDArray[np.float64]
LBFGS_MESSAGES = frozenset({CombineVectors, PointRequest, WorkGradients})


class LbfgsVectors:
    """One shard's part of the numbered vectors of an L-BFGS run, with slices concatenated in id order."""

    def __init__(self, shard: int, ledger: Ledger, values: ParameterStore, outbox: Outbox) -> None:
        self._shard, self._ledger, self._values, self._outbox = shard, ledger, values, outbox
        self._vectors: dict[int, Vector] = {}
        self._point, self._point_values = 0, np.empty(0)  # id of the evaluation point, and its values in the wire dtype
        self._sum = PairwiseSum(0)
        self._in_flight = InFlightCounter()

    def handle(self, sender: PeerId, body: Any, buffers: Sequence[Array]) -> None:
        """Process one L-BFGS message. Raises PeerError if it is invalid."""
        match body:
            case CombineVectors():
                self._combine(body)
            case PointRequest(point) if point <= self._point and (sender, point) not in self._in_flight:
                self._send(sender, point)
            case WorkGradients(point, work_item) if point <= self._point:
                if point == self._point:
                    self._sum.add(work_item, self._decode_gradient(buffers))
                self._outbox.post(sender, GradientsAck(point, work_item))

    def _combine(self, command: CombineVectors) -> None:
        for into, terms in groupby(command.terms, key=lambda term: term.into):
            self._vectors[into] = self._weighted_sum(list(terms))
        if command.point:
            self._point, self._sum = command.point, PairwiseSum(command.item_count)
            needs_float64 = "float64" in [self._values.slices[index].dtype for index in self._trainable()]
            self._point_values = self._vector(POINT).astype(np.float64 if needs_float64 else np.float32)
            self._vectors[POINT] = self._point_values.astype(np.float64)
        left, right = ([self._vector(vector) for vector in side] for side in (command.left_P, command.right_P))
        dots = np.nan_to_num(kernels.dots(left, right) if left else [])
        if command.ends:
            self._vectors.clear()
        self._outbox.post(CONTROLLER, DotProducts(self._shard, command.number, tuple(dots.tolist())))

    def _weighted_sum(self, terms: list[Term]) -> Vector:
        vectors = [self._vector(term.source) for term in terms]
        total = np.empty(vectors[0].size)
        kernels.weighted_sum(vectors, [term.factor for term in terms], 1.0, total)
        return total

    def _vector(self, number: int) -> Vector:
        if number == VALUES:
            arrays = [self._values.current[index].array for index in self._trainable()]
            return np.concatenate([np.empty(0), *arrays], dtype=np.float64)
        if number != SUM and number not in self._vectors:
            raise PeerError(f"L-BFGS vector {number} does not exist. Known vectors: {sorted(self._vectors)}.")
        return self._sum.total(self._point_values.size) if number == SUM else self._vectors[number]

    def _trainable(self) -> list[int]:
        """Return the local indices of the trainable slices, sorted by slice id."""
        ids_S = self._ledger.ids_S
        return [i for i in sorted(range(len(ids_S)), key=ids_S.__getitem__) if self._values.slices[i].trainable]

    def _send(self, to: PeerId, point: int) -> None:
        key, buffers = (to, point), [self._point_values] if point == self._point else []
        self._in_flight.begin(key)
        self._outbox.send(to, PointReply(point), buffers, lambda: None, partial(self._in_flight.end, key))

    def _decode_gradient(self, buffers: Sequence[Array]) -> Vector:
        expected, got = self._point_values.nbytes, [buffer.nbytes for buffer in buffers]
        if got != [expected]:
            raise PeerError(f"gradients: expected one buffer of {expected} bytes, got {got}")
        vector = buffers[0].view(self._point_values.dtype)
        if not kernels.all_finite(vector):
            raise PeerError("gradients: expected finite numbers, got NaN or Inf")
        return vector.astype(np.float64)


class PairwiseSum:
    """A sum of numbered vectors, computed along a fixed binary tree.

    The result is bitwise independent of arrival order, and a late vector keeps only O(log n) partial sums in memory.
    """

    def __init__(self, count: int) -> None:
        self._count = count
        # (level, position) -> partial sum waiting for its sibling
        self._partial_sums: dict[tuple[int, int], Vector] = {}
        self._received: set[int] = set()

    def add(self, number: int, vector: Vector) -> None:
        """Add a vector, which may be modified in place. Duplicates are ignored.

        Raises:
            PeerError: `number` is out of range.
        """
        if number >= self._count:
            raise PeerError(f"work item: expected a number below {self._count}, got {number}")
        if number in self._received:
            return
        self._received.add(number)
        level, count = 0, self._count
        while count > 1:
            if number ^ 1 < count:
                sibling = self._partial_sums.pop((level, number ^ 1), None)
                if sibling is None:
                    break
                vector += sibling
            level, number, count = level + 1, number // 2, (count + 1) // 2
        self._partial_sums[level, number] = vector

    def total(self, size: int) -> Vector:
        """Return the sum. All vectors must have been added."""
        [total] = self._partial_sums.values() or [np.zeros(size)]
        return total
