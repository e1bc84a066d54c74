"""Whether this machine can start so many processes: said before the first one."""

from __future__ import annotations

import os

from ps.config import RunConfig
from ps.control.host_info import available_bytes
from ps.errors import ConfigError
from ps.units import format_memory

START_S = 0.3  # of a core, for one process until it has joined; on most machines it is more
WAIT_S = 60.0  # by default the first worker waits so long for the last
PROCESS_BYTES = 40 << 20  # of its own, before it has any parameters


def check_room(config: RunConfig) -> None:
    """Refuses what cannot end well. Raises: ConfigError naming the flag."""
    count, cores, free = config.workers + config.servers, len(os.sched_getaffinity(0)), available_bytes()
    seconds = max(config.timeout_s, WAIT_S)
    if count * START_S / cores > seconds:
        most = int(seconds * cores / START_S)
        why = f"on {cores} cores the first would wait longer for the last than --timeout-s {seconds:g}"
    elif free and count * PROCESS_BYTES > free:
        most = free // PROCESS_BYTES
        why = f"each takes {format_memory(PROCESS_BYTES)} before it has any parameters, "
        why += f"and {format_memory(free)} are free"
    else:
        return
    flag = "--workers" if config.workers >= config.servers else "--servers"
    raise ConfigError(
        f"{flag}: expected at most {most} processes on this machine, got {count}: {why}; "
        "for more, try ps.LocalCluster(workers=..., seed=0), which is one process, or psctl simulate"
    )
