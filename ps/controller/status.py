"""What a cluster says of itself: the status that views, notebooks and commands show. Builtin types only."""

from __future__ import annotations

from collections.abc import Mapping
from typing import TYPE_CHECKING, Any

from ps.controller.core.controller import Controller

if TYPE_CHECKING:  # a controller of its own process has no server to load
    from ps.server.runtime import Server


def of_job(core: Controller) -> dict[str, Any]:
    """What the controller knows everywhere. Workers: rank, state, clock, logged. stopped: why, or None."""
    workers = [
        {"rank": rank, "state": member.state, "clock": member.clock, "logged": dict(member.logged)}
        for rank, member in sorted(core.members.items())
    ]
    stopped = None if core.stopped is None else core.stopped.reason
    return {"workers": workers, "stopped": stopped, "skipped_examples": dict(core.skipped), **_checkpoint(core)}


def _checkpoint(core: Controller) -> dict[str, Any]:
    if core.checkpoints is None:
        return {"checkpoint": None, "checkpoint_error": "", "checkpoint_every_s": None}
    made = core.checkpoints.last
    how = {"checkpoint_error": core.checkpoints.failed, "checkpoint_every_s": core.checkpoints.every_s}
    if made is None:
        return how | {"checkpoint": None}
    clock = made.clock or min(made.clocks.values())
    told = {"number": made.number, "clock": clock, "bytes": made.nbytes, "seconds": made.seconds}
    return how | {"checkpoint": told}


def status(core: Controller, servers: Mapping[int, Server]) -> dict[str, Any]:
    """Of a cluster in one process. Servers: shard, slices, bytes, version."""
    shards = [
        {
            "shard": shard,
            "slices": len(server.values.slices),
            "bytes": sum(item.nbytes for item in list(server.values.slices)),
            "version": min(server.shard.ledger.version_S, default=0),
        }
        for shard, server in sorted(servers.items())
    ]
    return of_job(core) | {"servers": shards}
