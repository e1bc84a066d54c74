"""Non-numeric values of `servers` and `workers`: "colocated" (one shard per worker) and ranges such as "2:4"."""

from __future__ import annotations

import math
from collections.abc import Mapping
from typing import Any

from ps.errors import ConfigError

COLOCATED = "colocated"
SHARDS_PER_MACHINE_MAX = 3  # upper limit on shards per machine at the top of a server range
ENDPOINT = "ipc://@ps-{job}-{shard}"  # abstract socket, so kill -9 leaves no file behind


def is_colocated(options: Mapping[str, Any]) -> bool:
    """Return whether the run options request one server next to each worker."""
    return options.get("servers") == COLOCATED


def resolve_counts(options: Mapping[str, Any], ranges: bool = False) -> dict[str, Any]:
    """Replace "colocated" and ranges in run options with the numeric fields that `RunConfig` takes.

    Args:
        options: Run options by name.
        ranges: Accept elastic ranges such as "2:6".

    Raises:
        ConfigError: `workers` or `servers` has an unsupported value.
    """
    resolved, servers = dict(options), options.get("servers")
    if (workers := _parse_range("workers", options.get("workers"), ranges)) is not None:
        resolved |= {"workers": workers[0], "workers_max": workers[1]}
    if servers == COLOCATED:
        return {**resolved, "servers": resolved.get("workers", 1)}
    if (machines := _parse_range("servers", servers, ranges, f", or {COLOCATED}")) is not None:
        is_replicated = str(options.get("replicas", 1)).strip() != "1"  # its copies are already many units to balance
        resolved |= {"servers": machines[1] if is_replicated else shards_for(*machines), "server_machines": machines[0]}
    return resolved


def server_hosts_max(options: Mapping[str, Any]) -> int:
    """Return the top of the server range in validated run options, or 0 if they have none."""
    return int(str(options.get("servers")).partition(":")[2] or 0)


def _parse_range(name: str, value: Any, ranges: bool, other_forms: str = "") -> tuple[int, int] | None:
    """Parse a range such as "2:6". Returns None for a plain number and raises ConfigError for anything else."""
    if not isinstance(value, str) or value.strip().isdecimal():
        return None
    low, colon, high = value.partition(":")
    is_range = low.isdecimal() and high.isdecimal() and 0 < int(low) <= int(high)
    if ranges and is_range:
        return int(low), int(high)
    range_form = ", a range like 2:4" * ranges
    remedy = "; ranges are for psctl run and psctl controller" * bool(colon and not ranges)
    raise ConfigError(f"{name}: expected a number >= 1{range_form}{other_forms}, got {value!r}{remedy}")


def shards_for(least: int, most: int) -> int:
    """Return a shard count that divides evenly, or nearly so, among any number of machines in the range."""
    even = math.lcm(*range(least, most + 1))
    return even if even <= SHARDS_PER_MACHINE_MAX * most else SHARDS_PER_MACHINE_MAX * most


def endpoint(job: bytes, shard: int) -> str:
    """Return the IPC endpoint of a server that accepts only connections from its own machine."""
    return ENDPOINT.format(job=job.hex(), shard=shard)
