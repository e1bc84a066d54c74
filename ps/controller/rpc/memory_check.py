"""Whether the machines of a job have the memory that it is about to take, as far as they have said what is free."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any

from ps.config import RunConfig
from ps.controller.core.controller import Controller
from ps.controller.memory_estimate import Bill, bill_of
from ps.controller.rpc.connection import Line
from ps.units import format_memory


class Rooms:
    """The bill of what is registered, and who of the peers has to pay which part of it."""

    def __init__(self, config: RunConfig) -> None:
        self._config = config
        self._slices = 0  # that the bill is of
        self._running = 0  # workers when all machines were looked at
        self.bill: Bill | None = None

    def look(self, core: Controller, lines: Iterable[Line]) -> str:
        """Why the job cannot go on; empty where nothing is known against it. Call it when a worker has registered."""
        batches = core.batches
        if not batches.all or not (self._has_grown(core) or self._has_more(core)) or batches.all[-1].ready:
            return ""  # whoever comes once the values are in takes the place of one who had room
        self._running = core.members.states["running"]
        there: dict[str, list[Line]] = {}
        for line in lines:
            if line.memory_available:
                there.setdefault(line.machine, []).append(line)
        for _, peers in sorted(there.items()):
            needed, free = self._needed(peers), max(line.memory_available for line in peers)
            if needed > free:
                return _told(peers, needed, free)
        return ""

    def _has_grown(self, core: Controller) -> bool:
        """Takes new slices into the bill, if there are any."""
        batches, known = core.batches, self._slices
        self._slices = len(batches.keyspace.slices)
        if known == self._slices:
            return False
        config = self._config.with_optimizer(batches.optimizer) if batches.optimizer else self._config
        new = bill_of(config, batches.keyspace.slices[known:], batches.map.shard_S[known:].tolist())
        self.bill = new if self.bill is None else self.bill + new
        return True

    def _has_more(self, core: Controller) -> bool:
        """Twice as many workers as at the last look, or the last one: a look at all for each would be one too many."""
        states = core.members.states
        return states["running"] >= 2 * self._running or (not states["expected"] and states["running"] != self._running)

    def status(self) -> dict[str, Any] | None:
        """Part of ControlServer.status: bytes, and the same in words; None before anything is registered."""
        if self.bill is None:
            return None
        bill = self.bill
        of_shards = {"servers": list(bill.servers), "tables": list(bill.tables)}
        return {"values": bill.values, **of_shards, "worker": bill.worker, "words": str(bill)}

    def _needed(self, peers: list[Line]) -> int:
        """By these of one machine."""
        assert self.bill is not None
        workers, shards = sum(line.rank >= 0 for line in peers), [line.shard for line in peers if line.shard >= 0]
        return sum(map(self._part, peers)) - workers * sum(self.bill.frames[shard] for shard in shards)

    def _part(self, line: Line) -> int:
        assert self.bill is not None
        if line.shard >= 0:
            return self.bill.servers[line.shard]
        return self.bill.worker if line.rank >= 0 else 0


def _told(lines: list[Line], needed: int, free: int) -> str:
    names = sorted(line.title for line in lines if line.shard >= 0 or line.rank >= 0)
    more = f" and {len(names) - 4} more" if len(names) > 4 else ""
    who = ", ".join(str(name).replace(":", " ") for name in names[:4]) + more
    host = lines[0].machine.partition("/")[0]
    return (
        f"memory of {host}: expected {format_memory(needed)} for {who}, beside what the scripts take for themselves, "
        f"got {format_memory(free)} free; use larger or more machines, or an optimizer and a compression that keep "
        "less (docs/memory.md)"
    )
