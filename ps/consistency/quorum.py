"""Synchronous SGD with backup workers: commits do not wait for stragglers."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Annotated

from pydantic import Field

from ps.consistency.base import Consistency, Gather
from ps.types import Bool, Int64


@dataclass(frozen=True)
class Quorum(Consistency):
    """Synchronous training that commits the first `n` pushes of each round and rejects the rest.

    A rejected worker continues from the new version. Each slice forms its own quorum, and all `n` gradients were
    computed on the version that they update. With fewer than `n` live workers, a commit waits for all of them.

    Reference: Chen et al., arXiv 1604.00981, section 3.
    """

    n: Annotated[int, Field(ge=1)]  # number of workers whose pushes form a commit

    def gate(self, clock_E: Int64, min_clock_E: Int64, version_E: Int64, first: bool) -> Bool:
        return version_E >= clock_E

    def commit(self, live: int) -> Gather:
        return Gather(quorum=min(self.n, live), by="version")
