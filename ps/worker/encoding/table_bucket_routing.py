"""Mapping of pushed and pulled embedding-table rows to their bucket slices."""

from __future__ import annotations

from collections.abc import Mapping

from ps.buffer_pool import Buffer, Pool, aligned
from ps.compression.factors import Factors
from ps.kernels.embedding_rows import UInt64
from ps.keyspace import Keyspace
from ps.messages.codec_ids import TABLE_ROWS
from ps.tables.frame import NO_KEYS
from ps.tables.worker_table_api import Lookup, MergedRows
from ps.types import Array
from ps.worker.core.actions import FrameSize
from ps.worker.encoding.encoder import EncodedFrame


def select_buckets(edge_B: list[int], include_empty: bool) -> list[int]:
    """Return the indices of the non-empty buckets, or of all buckets if `include_empty` is set."""
    return [bucket for bucket in range(len(edge_B) - 1) if include_empty or edge_B[bucket] < edge_B[bucket + 1]]


class PushedRows:
    """The embedding-table gradients of one push, split by slice. `frame_sizes` holds each slice's wire size."""

    def __init__(
        self, keyspace: Keyspace, grads: Mapping[str, Array | Factors | MergedRows], include_empty: bool = True
    ) -> None:
        """Split the gradients by bucket.

        Synchronous rounds need `include_empty`, because the push's weight counts toward the mean of every bucket.
        """
        self._by_slice: dict[int, tuple[MergedRows, int]] = {}
        for name, grad in grads.items():
            if isinstance(grad, MergedRows):
                first = keyspace.slices_of[name].start
                self._by_slice.update(
                    (first + bucket, (grad, bucket)) for bucket in select_buckets(grad.edge_B, include_empty)
                )
        self._buffer: Buffer | None = None
        self._used = 0  # bytes of the buffer that are filled
        self.frame_sizes = {i: FrameSize(grad.nbytes(bucket), -1 - i) for i, (grad, bucket) in self._by_slice.items()}

    def without_tables(self, grads: Mapping[str, Array | Factors | MergedRows]) -> Mapping[str, Array | Factors]:
        """Return the gradients that do not belong to embedding tables."""
        return {name: grad for name, grad in grads.items() if not isinstance(grad, MergedRows)}

    def encode(self, slice_id: int, pool: Pool) -> EncodedFrame:
        """Encode one slice's rows into a buffer shared by all table slices of the push."""
        if self._buffer is None:
            self._buffer = pool.take_at_least(
                "uint8", sum([aligned(size.nbytes) for size in self.frame_sizes.values()])
            )
        grad, bucket = self._by_slice[slice_id]
        packed = EncodedFrame(TABLE_ROWS, self._buffer.hold(), self.frame_sizes[slice_id].nbytes, begin=self._used)
        self._used += aligned(packed.data.nbytes)
        grad.encode(bucket, packed.data)
        return packed

    def __del__(self) -> None:
        """Release this object's reference to the shared buffer. Each frame holds its own."""
        if self._buffer is not None:
            self._buffer.release()


class NoRows(PushedRows):
    """An empty `PushedRows` that skips the filtering in runs without embedding tables."""

    def without_tables(self, grads: Mapping[str, Array | Factors | MergedRows]) -> Mapping[str, Array | Factors]:
        return grads  # type: ignore[return-value]


NO_ROWS = NoRows(Keyspace(), {})


class PulledRows:
    """The embedding-table lookups of one pull, split by slice."""

    def __init__(self, keyspace: Keyspace, lookups: Mapping[str, Lookup]) -> None:
        self._by_slice: dict[int, tuple[Lookup, int]] = {}
        for name, lookup in lookups.items():
            first = keyspace.slices_of[name].start
            self._by_slice.update((first + bucket, (lookup, bucket)) for bucket in select_buckets(lookup.edge_B, False))

    @property
    def slices(self) -> list[int]:
        """The ids of the slices to request."""
        return list(self._by_slice)

    def keys(self, slice_id: int) -> UInt64:
        """Return the row keys to request from a slice, which are empty if only its version is needed."""
        if slice_id not in self._by_slice:
            return NO_KEYS
        lookup, bucket = self._by_slice[slice_id]
        return lookup.keys(bucket)

    def store(self, slice_id: int, rows: Array) -> None:
        """Store the rows that a server returned for a slice."""
        if slice_id in self._by_slice:
            lookup, bucket = self._by_slice[slice_id]
            lookup.store_reply(bucket, rows)


NO_PULLED_ROWS = PulledRows(Keyspace(), {})
