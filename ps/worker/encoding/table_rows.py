"""Rows of tables in what a worker pushes and pulls: which buckets they touch, and what travels of each."""

from __future__ import annotations

from collections.abc import Mapping

from ps.buffers import Buffer, Pool, aligned
from ps.compression.factors import Factors
from ps.kernels.rows import UInt64
from ps.keyspace import Keyspace
from ps.messages.codec_ids import ROWS
from ps.tables.frame import NO_KEYS
from ps.tables.rows import Lookup, Merged
from ps.types import Array
from ps.worker.core.actions import Thin
from ps.worker.encoding.encoder import Packed


def buckets_of(edge_B: list[int], of_all: bool) -> list[int]:
    """All buckets, or those that have a row."""
    return [bucket for bucket in range(len(edge_B) - 1) if of_all or edge_B[bucket] < edge_B[bucket + 1]]


class PushedRows:
    """The rows of one push. thin: by slice, what travels of it."""

    def __init__(self, keyspace: Keyspace, grads: Mapping[str, Array | Factors | Merged], of_all: bool = True) -> None:
        """of_all: buckets without a row travel, too: in a round the weight of the push counts in their mean."""
        self._of: dict[int, tuple[Merged, int]] = {}
        for name, grad in grads.items():
            if isinstance(grad, Merged):
                first = keyspace.slices_of[name].start
                self._of.update((first + bucket, (grad, bucket)) for bucket in buckets_of(grad.edge_B, of_all))
        self._buffer: Buffer | None = None
        self._used = 0  # bytes of it
        self.thin = {i: Thin(grad.nbytes(bucket), -1 - i) for i, (grad, bucket) in self._of.items()}

    def others(self, grads: Mapping[str, Array | Factors | Merged]) -> Mapping[str, Array | Factors]:
        """Those that are no rows."""
        return {name: grad for name, grad in grads.items() if not isinstance(grad, Merged)}

    def packed(self, slice_id: int, pool: Pool) -> Packed:
        """What travels of this slice, in one buffer with the others."""
        if self._buffer is None:
            self._buffer = pool.take_least("uint8", sum([aligned(thin.nbytes) for thin in self.thin.values()]))
        grad, bucket = self._of[slice_id]
        packed = Packed(ROWS, self._buffer.hold(), self.thin[slice_id].nbytes, begin=self._used)
        self._used += aligned(packed.data.nbytes)
        grad.encode(bucket, packed.data)
        return packed

    def __del__(self) -> None:
        """All slices that travel are packed."""
        if self._buffer is not None:
            self._buffer.release()


class NoRows(PushedRows):
    """Of a run without tables."""

    def others(self, grads: Mapping[str, Array | Factors | Merged]) -> Mapping[str, Array | Factors]:
        return grads  # type: ignore[return-value]


NO_ROWS = NoRows(Keyspace(), {})


class PulledRows:
    """The rows that one pull wants."""

    def __init__(self, keyspace: Keyspace, lookups: Mapping[str, Lookup], of_all: bool = False) -> None:
        """of_all: the versions of all buckets are wanted, also where no row is."""
        self._of: dict[int, tuple[Lookup, int]] = {}
        for name, lookup in lookups.items():
            first = keyspace.slices_of[name].start
            self._of.update((first + bucket, (lookup, bucket)) for bucket in buckets_of(lookup.edge_B, of_all))

    @property
    def slices(self) -> list[int]:
        """Where they are."""
        return list(self._of)

    def keys(self, slice_id: int) -> UInt64:
        """What is asked for of a slice; nothing, where only its version is wanted."""
        if slice_id not in self._of:
            return NO_KEYS
        lookup, bucket = self._of[slice_id]
        return lookup.keys(bucket)

    def take(self, slice_id: int, rows: Array) -> None:
        """The answer."""
        if slice_id in self._of:
            lookup, bucket = self._of[slice_id]
            lookup.take(bucket, rows)


NOTHING = PulledRows(Keyspace(), {})
