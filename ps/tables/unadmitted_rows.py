"""Discard gradients that were computed at the placeholder of an unadmitted id.

With `admit > 1`, an id without a row reads as zeros. A gradient taken there is unrelated to the randomly initialized
row that the id gets later, and can be huge: 1 / eps after a normalization. Only the worker knows what it read, because
other workers may admit the row before the gradient arrives. So the server marks placeholders in its reply, and the
worker pushes a zero gradient for them. That push still counts toward admission, and the server needs no extra state.

Shapes: N ids in a call, U unique keys, P placeholder keys, D columns.
"""

from __future__ import annotations

from collections import deque
from itertools import islice
from typing import NamedTuple

import numpy as np

from ps.kernels.embedding_rows import UInt64
from ps.keyspace import Parameter
from ps.tables.initializers import Zeros, build_initializer
from ps.types import Float32

PLACEHOLDER = np.float32(-0.0)  # replies that mark placeholders send every real zero as +0.0
TRACKED_BYTES_MAX = 32 << 20  # per table; bounds the memory of a worker that pulls without ever pushing
_READ_OVERHEAD_BYTES = 256


def has_placeholders(table: Parameter) -> bool:
    """Return whether an id pushed too rarely to have a row reads as something other than its initial value."""
    return table.admit > 1 and not isinstance(build_initializer(table.first), Zeros)


class _Read(NamedTuple):
    ids_hash: int
    placeholder_P: UInt64

    @property
    def nbytes(self) -> int:
        return self.placeholder_P.nbytes + _READ_OVERHEAD_BYTES


class PlaceholderTracker:
    """The placeholders that one worker has read from one table and may still push gradients for.

    A push does not name the pull that it was computed from. If it has exactly the ids of a tracked pull, later pulls
    are treated as prefetches and stay tracked. Any other push is attributed to all tracked pulls. Where pulls disagree
    about an id, its gradient is discarded, which costs a newly admitted row one update.
    """

    def __init__(self) -> None:
        self._reads: deque[_Read] = deque()
        self._consumed = 0  # leading reads that a push has used; retained until the next pull, for repeated pushes
        self._nbytes = 0

    def record(self, id_N: UInt64, key_U: UInt64, row_UD: Float32) -> None:
        """Track the placeholders of a completed pull, and replace their markers with +0.0 in place."""
        while self._consumed or self._nbytes > TRACKED_BYTES_MAX:
            self._nbytes -= self._reads.popleft().nbytes
            self._consumed = max(self._consumed - 1, 0)
        is_placeholder_U = row_UD[:, 0].view(np.uint32) == PLACEHOLDER.view(np.uint32)
        row_UD[is_placeholder_U] = 0
        self._reads.append(_Read(hash(id_N.tobytes()), key_U[is_placeholder_U]))
        self._nbytes += self._reads[-1].nbytes

    def discard_gradients(self, id_N: UInt64, key_U: UInt64, grad_UD: Float32) -> None:
        """Zero the gradients of ids that were read as placeholders, in place."""
        ids_hash = hash(id_N.tobytes())
        matches = [index for index, read in enumerate(self._reads) if read.ids_hash == ids_hash]
        if len(matches) > 1:
            matches.pop()  # the newest may be a prefetch of the same ids
        start, stop = (matches[0], matches[-1] + 1) if matches else (0, len(self._reads))
        self._consumed = max(self._consumed, stop)
        if placeholders := [read.placeholder_P for read in islice(self._reads, start, None)]:
            grad_UD[np.isin(key_U, np.concatenate(placeholders))] = 0
