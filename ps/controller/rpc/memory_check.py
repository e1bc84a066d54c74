"""A check that each machine has enough free memory for the registered parameters, before they are allocated."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any

from ps.config import RunConfig
from ps.controller.core.controller import Controller
from ps.controller.memory_estimate import MemoryEstimate, estimate_memory
from ps.controller.rpc.connection import ControlConnection
from ps.units import format_memory


class MemoryCheck:
    """The job's running memory estimate, compared per machine with the free memory that peers reported."""

    def __init__(self, config: RunConfig) -> None:
        self._config = config
        self._slices = 0  # number of slices included in the estimate
        self._running = 0  # number of running workers at the last check
        self.estimate: MemoryEstimate | None = None

    def check(self, core: Controller, connections: Iterable[ControlConnection]) -> str:
        """Return an error if a machine has too little memory, else an empty string. Call it after each registration."""
        registry = core.registry
        if (
            not registry.registrations
            or not (self._add_new_slices(core) or self._needs_recheck(core))
            or registry.registrations[-1].ready
        ):
            return ""  # a worker that joins after initialization replaces one that had enough memory
        self._running = core.members.states["running"]
        by_machine: dict[str, list[ControlConnection]] = {}
        for connection in connections:
            if connection.memory_available:
                by_machine.setdefault(connection.machine, []).append(connection)
        for _, peers in sorted(by_machine.items()):
            needed, free = self._machine_bytes(peers), max(connection.memory_available for connection in peers)
            if needed > free:
                return _shortage_message(peers, needed, free)
        return ""

    def _add_new_slices(self, core: Controller) -> bool:
        """Add newly registered slices to the estimate and return whether there were any."""
        registry, known = core.registry, self._slices
        self._slices = len(registry.keyspace.slices)
        if known == self._slices:
            return False
        config = self._config.with_optimizer(registry.optimizer) if registry.optimizer else self._config
        new = estimate_memory(config, registry.keyspace.slices[known:], registry.map.shard_S[known:].tolist())
        self.estimate = new if self.estimate is None else self.estimate + new
        return True

    def _needs_recheck(self, core: Controller) -> bool:
        """Return whether the worker count has doubled or is now complete. Checking on every join would be quadratic."""
        states = core.members.states
        return states["running"] >= 2 * self._running or (not states["expected"] and states["running"] != self._running)

    def status(self) -> dict[str, Any] | None:
        """Return the `memory` status field: byte counts plus a summary in `words`. None before any registration."""
        if self.estimate is None:
            return None
        estimate = self.estimate
        per_shard = {"servers": list(estimate.servers), "tables": list(estimate.tables)}
        return {"values": estimate.values, **per_shard, "worker": estimate.worker, "words": str(estimate)}

    def _machine_bytes(self, peers: list[ControlConnection]) -> int:
        """Return the bytes that the peers on one machine need together."""
        assert self.estimate is not None
        workers, shards = (
            sum(connection.rank >= 0 for connection in peers),
            [connection.shard for connection in peers if connection.shard >= 0],
        )
        return sum(map(self._process_bytes, peers)) - workers * sum(self.estimate.frames[shard] for shard in shards)

    def _process_bytes(self, connection: ControlConnection) -> int:
        assert self.estimate is not None
        if connection.shard >= 0:
            return self.estimate.servers[connection.shard]
        return self.estimate.worker if connection.rank >= 0 else 0


def _shortage_message(connections: list[ControlConnection], needed: int, free: int) -> str:
    names = sorted(
        connection.display_name for connection in connections if connection.shard >= 0 or connection.rank >= 0
    )
    more = f" and {len(names) - 4} more" if len(names) > 4 else ""
    processes = ", ".join(str(name).replace(":", " ") for name in names[:4]) + more
    host = connections[0].machine.partition("/")[0]
    return (
        f"Not enough memory on {host}: {format_memory(needed)} is needed for {processes}, excluding the scripts' own "
        f"memory, but only {format_memory(free)} is free. Use larger or more machines, or an optimizer and codec with "
        "less state (docs/operations/sizing.md)."
    )
