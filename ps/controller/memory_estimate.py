"""Per-slice estimates of server and worker memory before allocation, as described in docs/operations/sizing.md."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from operator import add

from ps.compression.base import Codec
from ps.compression.slice_codecs import Codecs
from ps.config import RunConfig
from ps.consistency import Cadence, Gather
from ps.keyspace import Slice
from ps.optim.base import Optimizer
from ps.tables.bucket import max_bucket_bytes
from ps.units import format_memory


@dataclass(frozen=True, slots=True)
class MemoryEstimate:
    """The estimated memory use of a job in bytes. It omits up to about 20 MB per process.

    Attributes:
        elements: Number of parameter elements.
        values: Size of all parameters in the servers' dtypes.
        servers: Memory per shard.
        replies: Peak extra memory per shard for old versions that in-flight pull replies still reference.
        tables: Memory per shard for embedding tables at their row limits.
        worker: Memory per worker, excluding the script's own weights and gradients.
        frames: Memory that a shard saves per worker on its host by reading pushes from shared memory.
        replicated: Each server has a follower of the same size.
    """

    elements: int
    values: int
    servers: tuple[int, ...]
    replies: tuple[int, ...]
    tables: tuple[int, ...]
    worker: int
    frames: tuple[int, ...]
    replicated: bool = False

    def __add__(self, other: MemoryEstimate) -> MemoryEstimate:
        """Combine the estimates for two disjoint sets of slices."""
        servers, replies, tables, frames = (
            tuple(map(add, getattr(self, name), getattr(other, name)))
            for name in ("servers", "replies", "tables", "frames")
        )
        return MemoryEstimate(
            self.elements + other.elements,
            self.values + other.values,
            servers,
            replies,
            tables,
            self.worker + other.worker,
            frames,
            self.replicated,
        )

    def __str__(self) -> str:
        low, high = (format_memory(extreme(self.servers)) for extreme in (min, max))
        each = " each" if len(self.servers) > 1 and low == high else ""
        servers = f"servers {low} to {high}" if low != high else f"server{'s' * bool(each)} {high}{each}"
        servers += ", and the same for each follower" if self.replicated else ""
        replies = max(self.replies)
        servers += f", and up to {format_memory(replies)} for in-flight replies" if replies >= 1 << 20 else ""
        servers += f", and up to {format_memory(max(self.tables))} for tables" if any(self.tables) else ""
        return (
            f"{self.elements / 1e6:.1f} M parameters, {format_memory(self.values)}; {servers}; each worker "
            f"{format_memory(self.worker)} plus the script's own weights and gradients"
        )


def estimate_memory(config: RunConfig, slices: Sequence[Slice], shard_S: Sequence[int]) -> MemoryEstimate:
    """Estimate the memory that these slices need.

    Args:
        config: The run configuration, including any optimizer that the script has set.
        shard_S: The shard of each slice.
    """
    codecs, model, optimizer = config.codecs(), config.model(), config.rule()
    is_synchronous, cadence = isinstance(model.commit(config.workers), Gather), model.cadence
    servers, replies, tables, frames = ([0] * config.servers for _ in range(4))
    worker = 0
    for item, shard in zip(slices, shard_S, strict=True):
        servers[shard] += _server_bytes(config, optimizer, codecs, item, is_synchronous)
        if item.trainable and not is_synchronous and codecs.pull_codec(item) is None:
            replies[shard] += item.nbytes * (config.workers - 1)
        if item.trainable and is_synchronous and config.transport != "zmq":
            frames[shard] += _frame_bytes(codecs, item)
        if item.table is not None:
            tables[shard] += max_bucket_bytes(item.table, len(optimizer.state))
        worker += _worker_bytes(config, cadence, codecs, item)
    elements, values = (sum(item.size for item in slices), sum(item.nbytes for item in slices))
    per_shard = tuple(servers), tuple(replies), tuple(tables)
    return MemoryEstimate(elements, values, *per_shard, worker, tuple(frames), config.replicas > 1)


def _server_bytes(config: RunConfig, optimizer: Optimizer, codecs: Codecs, item: Slice, is_synchronous: bool) -> int:
    """Return a slice's server memory: weights, optimizer state, pushes of the open round, and copies for pulls."""
    if not item.trainable:
        return item.nbytes
    n, workers = item.nbytes, config.workers
    copies = 1 + len(optimizer.state) + config.keep_versions + workers * optimizer.needs_base
    if codecs.pull_codec(item) is not None:
        copies += 1 if is_synchronous else workers
    return n * copies + (workers * _frame_bytes(codecs, item) if is_synchronous else 0)


def _worker_bytes(config: RunConfig, cadence: Cadence, codecs: Codecs, item: Slice) -> int:
    """Return a slice's worker memory: unacknowledged pushes, cache, accumulators, residuals and decoded pulls."""
    if not item.trainable:
        return 0
    codec = codecs.push_codec(item)
    frames = config.inflight_clocks if cadence.lazy else 1
    copies = int(cadence.lazy or cadence.steps_locally) + cadence.accumulates
    copies += _codec_state_arrays(codec) + (codecs.pull_codec(item) is not None)
    copies += len(config.rule().state) if cadence.follows and config.rule().adds_up else 0
    if config.factors == "workers" and item.rows > 1 and item.dtype == "float32":  # updated locally
        copies += 1 + len(config.rule().state)
    prefetched = item.nbytes // cadence.fragments if cadence.overlap else 0
    return item.nbytes * copies + prefetched + frames * _frame_bytes(codecs, item)


def _frame_bytes(codecs: Codecs, item: Slice) -> int:
    """Return the largest size of a slice's push, which is uncompressed during a codec's warmup."""
    codec = codecs.push_codec(item)
    return item.nbytes if codec is None or codec.warmup else codecs.push_bytes(item)


def _codec_state_arrays(codec: Codec | None) -> int:
    """Return the number of slice-sized arrays that a codec keeps on the worker."""
    if codec is None:
        return 0
    memory = codec.memory(1, 2)
    return (memory.residual_N is not None) + sum(array.size == memory.size for array in memory.arrays.values())
