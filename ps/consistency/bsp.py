"""Bulk synchronous parallel (BSP): one commit per clock, from the gradients of all workers."""

from __future__ import annotations

from dataclasses import dataclass

from ps.consistency.base import Consistency, Gather
from ps.types import Bool, Int64


@dataclass(frozen=True)
class BulkSynchronous(Consistency):
    """Fully synchronous training: a read at clock c waits for commit c, which waits for all live workers.

    A commit applies sum(float32(weight_k) * g_k) / sum(weight_k), summed in rank order, so the result is bitwise
    identical to the same computation in one process.

    Reference: Valiant, 1990.
    """

    def gate(self, clock_E: Int64, min_clock_E: Int64, version_E: Int64, first: bool) -> Bool:
        return version_E >= clock_E

    def commit(self, live: int) -> Gather:
        return Gather(quorum=live)
