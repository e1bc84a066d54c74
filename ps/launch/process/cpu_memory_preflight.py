"""Pre-launch check that this machine has enough CPU and memory for the requested number of processes."""

from __future__ import annotations

import os

from ps.config import RunConfig
from ps.control.host_info import available_bytes
from ps.errors import ConfigError
from ps.units import format_memory

START_S = 0.3  # optimistic CPU time for one process to start and join
WAIT_S = 60.0  # default time that the first worker waits for the last
PROCESS_BYTES = 40 << 20  # private memory per process, excluding parameters


def check_capacity(config: RunConfig) -> None:
    """Raise ConfigError if the run's processes cannot start within the timeout or fit in memory."""
    workers = max(config.workers, config.workers_max)
    count, cores, free = workers + config.servers, len(os.sched_getaffinity(0)), available_bytes()
    seconds = max(config.timeout_s, WAIT_S)
    if count * START_S / cores > seconds:
        limit = int(seconds * cores / START_S)
        reason = f"starting them on {cores} cores would exceed --timeout-s {seconds:g}"
    elif free and count * PROCESS_BYTES > free:
        limit = free // PROCESS_BYTES
        reason = f"each takes {format_memory(PROCESS_BYTES)} excluding parameters, "
        reason += f"and {format_memory(free)} are free"
    else:
        return
    flag = "--workers" if workers >= config.servers else "--servers"
    raise ConfigError(
        f"{flag}: expected at most {limit} processes on this machine, got {count}: {reason}; "
        "for larger clusters, use the single-process ps.LocalCluster(workers=..., seed=0) or psctl simulate"
    )
