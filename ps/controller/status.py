"""Job status as builtin types, for the terminal view, notebooks and commands."""

from __future__ import annotations

from collections.abc import Mapping
from typing import TYPE_CHECKING, Any

from ps.controller.core.controller import Controller

if TYPE_CHECKING:  # a standalone controller should not load the server code
    from ps.server.runtime import Server


def job_status(core: Controller) -> dict[str, Any]:
    """Return the status fields common to all execution modes.

    `workers` lists each worker's rank, state, clock and logged metrics. `stopped` is the stop reason or None. See
    `ControlServer.status` for the checkpoint fields.
    """
    workers = [
        {"rank": rank, "state": member.state, "clock": member.clock, "logged": dict(member.logged)}
        for rank, member in sorted(core.members.items())
    ]
    stopped = None if core.stopped is None else core.stopped.reason
    data: dict[str, Any] = {"data": core.data.summary(), "data_warnings": list(core.data.warnings)}
    data["skipped_examples"] = dict(core.epochs.skipped)
    data |= {"stopping": core.shutdown.is_ending, "final_checkpoint": core.shutdown.final_checkpoint}
    return {"workers": workers, "chief": core.chief.rank, "stopped": stopped, **data, **_checkpoint_status(core)}


def _checkpoint_status(core: Controller) -> dict[str, Any]:
    if core.checkpoints is None:
        return {"checkpoint": None, "checkpoint_error": "", "checkpoint_every_s": None}
    latest = core.checkpoints.last
    fields = {"checkpoint_error": core.checkpoints.error, "checkpoint_every_s": core.checkpoints.every_s}
    if latest is None:
        return fields | {"checkpoint": None}
    clock = latest.clock or min(latest.clocks.values())
    summary = {"number": latest.number, "clock": clock, "bytes": latest.nbytes, "seconds": latest.seconds}
    return fields | {"checkpoint": summary}


def status(core: Controller, servers: Mapping[int, Server]) -> dict[str, Any]:
    """Return the status of an in-process cluster: `job_status` plus each server's shard, slices, bytes and version."""
    shards = [
        {
            "shard": shard,
            "slices": len(server.values.slices),
            "bytes": sum(item.nbytes for item in list(server.values.slices)),
            "version": min(server.shard.ledger.version_S, default=0),
        }
        for shard, server in sorted(servers.items())
    ]
    return job_status(core) | {"servers": shards}
