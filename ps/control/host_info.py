"""What this machine has: its name among others, memory, limits of the container. Linux; elsewhere nothing is known."""

from __future__ import annotations

import socket
import sys
from collections.abc import Callable
from pathlib import Path

CGROUP = Path("/sys/fs/cgroup")
OWN_GROUPS = Path("/proc/self/cgroup")
NO_LIMIT = 1 << 60  # bytes; version 1 of control groups writes the largest number that it has
BOOT_ID = Path("/proc/sys/kernel/random/boot_id")


def machine_name() -> str:
    """Processes that share memory have the same: the host's name, its kernel's since it was started, and the control
    group where that has a limit of its own."""
    boot = BOOT_ID.read_text().strip() if BOOT_ID.is_file() else ""
    limits = [(limit, group) for group in groups("memory") if (limit := memory_limit(group)) is not None]
    group = f"/{min(limits)[1].stat().st_ino}" if limits else ""
    return f"{socket.gethostname()}/{boot}{group}"


def groups(controller: str) -> list[Path]:
    """The control groups of this process that may limit its `memory` or `cpu`: its own, then those above it.

    A batch system or systemd limits any of them. In a container the path that the kernel names may be the host's; what
    is there of it counts, and the container's own group is the top.
    """
    try:
        rows = [line.split(":", 2) for line in OWN_GROUPS.read_text().splitlines()]
    except OSError:
        rows = []
    old = next((path for _, names, path in rows if controller in names.split(",")), None)  # version 1: a tree for each
    top = CGROUP if old is None else CGROUP / controller
    path = next((path for number, _, path in rows if number == "0"), "/") if old is None else old
    own = top / path.strip("/")
    above = [own, *own.parents] if ".." not in own.parts else [top]
    return [group for group in above if group.is_relative_to(top) and group.is_dir()]


def available_bytes() -> int:
    """Memory that processes here may still take, at least 1; 0: not known."""
    try:
        free = meminfo()["MemAvailable"]
    except (OSError, KeyError):
        return 0
    return max(min([free, *map(group_free, groups("memory"))]), 1)


def group_free(group: Path) -> int:
    """Bytes that are left of a control group's limit; file pages that the kernel would give up count as free."""
    limit, used = memory_limit(group), _first(group, "memory.current", "memory.usage_in_bytes")
    if limit is None or used is None:
        return sys.maxsize
    path = group / "memory.stat"
    rows = dict(line.split() for line in path.read_text().splitlines()) if path.is_file() else {}
    pages = (rows.get(f"total_{name}", rows.get(name, 0)) for name in ("active_file", "inactive_file"))
    return int(limit - used) + sum(map(int, pages))


def memory_limit(group: Path) -> float | None:
    """Bytes that a control group may take; None: as many as there are."""
    limit = _first(group, "memory.max", "memory.limit_in_bytes")
    return None if limit is None or limit >= NO_LIMIT else limit


def core_limit(group: Path) -> float | None:
    """Cores that a control group may fill; None: all."""
    quota, period = limit_of("cpu.cfs_quota_us", group), limit_of("cpu.cfs_period_us", group)
    return quota / period if quota is not None and period and quota > 0 else limit_of("cpu.max", group)


def least(limit: Callable[[Path], float | None], controller: str) -> float | None:
    """Of the limits of this process's groups."""
    return min((found for group in groups(controller) if (found := limit(group)) is not None), default=None)


def _first(group: Path, *names: str) -> float | None:
    """Of these files, the first that there is: version 2 and 1 of control groups have other names."""
    return next((limit_of(name, group) for name in names if (group / name).is_file()), None)


def meminfo() -> dict[str, int]:
    """Bytes, by the kernel's names: MemTotal, MemAvailable, ..."""
    rows = (line.split() for line in Path("/proc/meminfo").read_text().splitlines())
    return {row[0].rstrip(":"): int(row[1]) << 10 for row in rows}


def limit_of(what: str, root: Path = CGROUP) -> float | None:
    """A number of a control group: a limit, or quota over period; None: there is none."""
    path = root / what
    if not path.is_file():
        return None
    quota, *period = path.read_text().split()
    if quota == "max":
        return None
    return int(quota) / int(period[0]) if period else float(quota)
