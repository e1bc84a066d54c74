"""Collectives for small values, such as metrics and flags. They pass through the controller and take no clock."""

from __future__ import annotations

import math
from collections.abc import Callable, Mapping, Sequence
from functools import reduce
from typing import Any, Literal

import msgpack
import numpy as np
from numpy.typing import ArrayLike

from ps.client.base import ClientBase
from ps.errors import ConfigError, PeerError
from ps.messages import Barrier
from ps.messages.collectives import Collective, CollectiveDone
from ps.types import Array, PeerId, WorkerId
from ps.worker.io.feature_hooks import FeatureHooks
from ps.worker.runtime import Worker

# Longer payloads take several rounds. One worker sends at most the first amount in a round, and all of them the second.
CHUNK_BYTES, ROUND_BYTES = 4 << 20, 16 << 20
Reduction = Literal["sum", "mean", "max", "min", "prod"]
REDUCTIONS: dict[Reduction, Callable[[Array, Array], Any]] = {
    "sum": np.add,
    "mean": np.add,
    "max": np.maximum,
    "min": np.minimum,
    "prod": np.multiply,
}


class CollectivesMixin(ClientBase):
    """Client methods that every live worker must call in the same order, like `barrier`."""

    def __init__(self, worker: Worker) -> None:
        super().__init__(worker)
        self._collective: CollectiveDone | None = None  # the latest result
        worker.features.enable(FeatureHooks({CollectiveDone: self._on_collective_done}))

    def _on_collective_done(self, sender: PeerId, body: CollectiveDone, buffers: Sequence[Array]) -> None:
        self._collective, self._worker.barrier_opened = body, max(self._worker.barrier_opened, body.number)

    def all_gather(self, value: ArrayLike, *, timeout: float | None = None) -> dict[int, Array]:
        """Return every live worker's array by rank. The arrays must have the same dtype, but their shapes may differ.

        Every live worker must call the same collectives and barriers in the same order. A process that joins a running
        job cannot take part before its first tick.

        Raises:
            ConfigError: The value is not numeric, or another worker has made a different call.
            DeadlineError: A worker did not arrive in time. The message names it.
            PeerError: This worker was dropped while it waited.
        """
        array = _checked_array("all_gather", value)
        payloads = self._gather_bytes(f"all_gather of {array.dtype}", _pack_array(array), timeout)
        return {rank: _unpack_array(payload, array.dtype) for rank, payload in payloads.items()}

    def all_reduce(self, value: ArrayLike, op: Reduction = "sum", *, timeout: float | None = None) -> Array:
        """Combine the live workers' arrays element by element, and return the same result to all.

        The arrays are combined in rank order. The rules and errors of `all_gather` apply.
        """
        if op not in REDUCTIONS:
            raise ConfigError(f"all_reduce: op: expected one of {', '.join(REDUCTIONS)}, got {op!r}")
        array = _checked_array("all_reduce", value)
        payloads = self._gather_bytes(f"all_reduce ({op}) of {array.dtype}{array.shape}", _pack_array(array), timeout)
        arrays = [_unpack_array(payload, array.dtype) for payload in payloads.values()]
        if array.dtype == bool and op in ("sum", "mean"):  # count the flags
            arrays = [flags.astype(np.int64) for flags in arrays]
        total = reduce(REDUCTIONS[op], arrays)
        return np.asarray(total / len(arrays) if op == "mean" else total)

    def broadcast(self, value: ArrayLike | None, root: int = 0, *, timeout: float | None = None) -> Array:
        """Return the array of worker `root` to all workers.

        The other workers' values are ignored and may be None. The rules and errors of `all_gather` apply, and a root
        that is not live causes a PeerError.
        """
        payload = b""
        if self.rank == root:
            array = _checked_array("broadcast", value)
            payload = msgpack.packb([array.dtype.str, _pack_array(array)])
        payloads = self._gather_bytes(f"broadcast from worker {root}", payload, timeout, senders=1)
        if root not in payloads:
            raise PeerError(
                f"broadcast: Worker {root} has finished, was lost or does not exist, so it cannot be the root."
            )
        dtype, packed = msgpack.unpackb(payloads[root])
        return _unpack_array(packed, np.dtype(dtype))

    def _gather_bytes(
        self, call: str, payload: bytes, timeout: float | None = None, senders: int | None = None
    ) -> dict[int, bytes]:
        """Return the live workers' payloads by rank. `call` must be the same on all of them."""
        self._check_open(call)
        worker, seconds = self._worker, self._timeout(timeout)
        worker.check_process()
        if worker.joins_late and not worker.has_ticked:
            raise ConfigError(
                f"{call}: This process has joined a running job, so it cannot take part in a collective before its "
                "first tick. Make the call later, or restart all workers together, as psctl torchrun does."
            )
        chunk_bytes = min(CHUNK_BYTES, ROUND_BYTES // (senders or max(self.size, self.config.workers_max)))
        chunks: dict[int, list[bytes]] = {}
        offset, longest = 0, math.inf
        with self.lock:
            while offset < longest:
                chunk = payload[offset : offset + chunk_bytes]
                parts = self._run_round(call, msgpack.packb([call, len(payload), chunk]), seconds)
                # A worker that is lost between two rounds is left out.
                chunks = {rank: [*chunks.get(rank, ()), part] for rank, (_, part) in parts.items()}
                offset, longest = offset + chunk_bytes, max(length for length, _ in parts.values())
        return {rank: b"".join(chunks[rank]) for rank in sorted(chunks)}

    def _run_round(self, call: str, payload: bytes, timeout_s: float) -> Mapping[int, tuple[int, bytes]]:
        """Pass one barrier, and return each worker's total length and chunk."""
        worker = self._worker
        number, worker.blocker = worker.barriers + 1, None
        arrival = WorkerId(self.rank), worker.incarnation, number, worker.has_ticked
        self._post(Collective(*arrival, payload))
        worker.wait(
            lambda: worker.barrier_opened >= number,
            timeout_s,
            lambda: f"{call}: {worker.stalls.describe_barrier(number)}",
            lambda: self._post(Barrier(*arrival)),
        )
        result, self._collective = self._collective, None
        worker.barriers = max(number, worker.barriers)
        if result is None or result.number != number:
            raise PeerError(f"{call}: The other workers continued without this one during a network outage.")
        parts = {}
        for rank, packed in zip(result.ranks, result.payloads, strict=True):
            other, length, chunk = msgpack.unpackb(packed) if packed else ("barrier", 0, b"")
            if other != call:
                raise ConfigError(
                    f"Worker {self.rank} called {call}, but worker {rank} called {other}. All workers must call the "
                    "same collectives in the same order."
                )
            parts[rank] = length, chunk
        return parts


def _checked_array(call: str, value: Any) -> Array:
    array = np.asarray(value)
    if array.dtype.kind not in "biufc":
        raise ConfigError(
            f"{call}: expected a number or an array of numbers, got {type(value).__name__} ({array.dtype})"
        )
    return array


def _pack_array(array: Array) -> bytes:
    packed: bytes = msgpack.packb([array.shape, array.tobytes()])
    return packed


def _unpack_array(packed: bytes, dtype: np.dtype[Any]) -> Array:
    shape, data = msgpack.unpackb(packed)
    return np.frombuffer(data, dtype).reshape(shape).copy()
