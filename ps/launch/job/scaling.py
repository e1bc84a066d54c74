"""How many servers and workers a job should have on the hosts that are available, and which of them to start next."""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Collection, Mapping, Sequence
from typing import Any

from ps.config import RunConfig


def worker_count(config: RunConfig, slots: int) -> int:
    """Return the number of workers to start on `slots` slots: one per slot, within the job's range."""
    return max(config.workers, min(config.workers_max, slots))


def missing_servers(config: RunConfig, hosts_max: int, hosts: Sequence[str], running: Sequence[str]) -> list[str]:
    """Return the host of each server process that a job with a server range lacks.

    Up to `hosts_max` hosts serve. Above the minimum, the others have enough standby processes to take over any one
    host's shards at once. The controller decides which processes hold shards.

    Args:
        hosts: The available hosts. A host may be listed more than once.
        running: The host of each running server process.
    """
    counts = Counter(running)
    serving = sorted(dict.fromkeys(hosts), key=lambda host: -counts[host])[:hosts_max]
    sharing = max(len(serving) - 1, min(len(serving), config.server_machines), 1)
    per_host = math.ceil(config.servers * config.replicas / sharing)
    return [host for index in range(per_host) for host in serving if index >= counts[host]]


class RankTracker:
    """The ranks that need a process, and those that may get one."""

    def __init__(self, config: RunConfig) -> None:
        self._config = config
        self.awaited = set(range(config.workers))  # ranks without a process that the job cannot do without
        self._retired: set[int] = set()  # ranks that have finished or have no restarts left
        self._reserved: set[int] = set()  # lost ranks that the controller may be waiting for
        self._present = set(self.awaited)  # ranks that were not lost at the last update
        self._is_finishing = False

    def update(self, workers: Sequence[Mapping[str, Any]]) -> None:
        """Take note of the worker list of the controller's status."""
        present = {worker["rank"] for worker in workers if worker["state"] != "lost"}
        if len(present & self._present) < self._config.workers:  # the controller keeps ranks below the minimum
            self._reserved |= self._present - present
        self._reserved -= present
        self._present = present
        self._is_finishing = any(worker["state"] == "done" for worker in workers)

    def is_required(self, rank: int) -> bool:
        """Return whether a lost rank must be restarted even if no slot is free."""
        return not self._config.workers_max or self._config.on_worker_loss == "wait" or rank in self._reserved

    def retire(self, rank: int) -> None:
        """Never start this rank again."""
        self._retired.add(rank)

    def next_optional(self, occupied: Collection[int]) -> int | None:
        """Return the rank for a worker on a free slot, or None if the job takes no more."""
        ranks = (rank for rank in range(self._config.workers_max) if rank not in occupied and rank not in self._retired)
        return None if self._is_finishing else next(ranks, None)
