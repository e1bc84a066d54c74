"""Machine identity, free memory and cgroup limits. On systems other than Linux, memory and limits are unknown."""

from __future__ import annotations

import socket
import sys
from collections.abc import Callable
from pathlib import Path

CGROUP = Path("/sys/fs/cgroup")
PROC_CGROUP = Path("/proc/self/cgroup")
NO_LIMIT = 1 << 60  # bytes; cgroup v1 reports "unlimited" as a number above this
BOOT_ID = Path("/proc/sys/kernel/random/boot_id")


def machine_id() -> str:
    """Return an id shared by all processes that draw on the same memory.

    It consists of the host name, the kernel's boot id and the cgroup with the tightest memory limit, if there is one.
    """
    boot = BOOT_ID.read_text().strip() if BOOT_ID.is_file() else ""
    limits = [(limit, group) for group in cgroups("memory") if (limit := memory_limit(group)) is not None]
    group = f"/{min(limits)[1].stat().st_ino}" if limits else ""
    return f"{socket.gethostname()}/{boot}{group}"


def cgroups(controller: str) -> list[Path]:
    """Return this process's cgroup and its ancestors for the "memory" or "cpu" controller.

    A batch system or systemd may set a limit on any of them. In a container, the kernel may report the host's path.
    Only existing directories are returned, and the container's own cgroup is then the root.
    """
    try:
        rows = [line.split(":", 2) for line in PROC_CGROUP.read_text().splitlines()]
    except OSError:
        rows = []
    v1_path = next((path for _, names, path in rows if controller in names.split(",")), None)  # v1 has one tree each
    root = CGROUP if v1_path is None else CGROUP / controller
    path = next((path for number, _, path in rows if number == "0"), "/") if v1_path is None else v1_path
    own = root / path.strip("/")
    candidates = [own, *own.parents] if ".." not in own.parts else [root]
    return [group for group in candidates if group.is_relative_to(root) and group.is_dir()]


def available_bytes() -> int:
    """Return the bytes of memory that can still be allocated here (at least 1), or 0 if unknown."""
    try:
        free = meminfo()["MemAvailable"]
    except (OSError, KeyError):
        return 0
    return max(min([free, *map(cgroup_free_bytes, cgroups("memory"))]), 1)


def cgroup_free_bytes(group: Path) -> int:
    """Return the bytes remaining under a cgroup's memory limit, counting reclaimable page cache as free."""
    limit, used = memory_limit(group), _read_first(group, "memory.current", "memory.usage_in_bytes")
    if limit is None or used is None:
        return sys.maxsize
    path = group / "memory.stat"
    rows = dict(line.split() for line in path.read_text().splitlines()) if path.is_file() else {}
    pages = (rows.get(f"total_{name}", rows.get(name, 0)) for name in ("active_file", "inactive_file"))
    return int(limit - used) + sum(map(int, pages))


def memory_limit(group: Path) -> float | None:
    """Return a cgroup's memory limit in bytes, or None if it is unlimited."""
    limit = _read_first(group, "memory.max", "memory.limit_in_bytes")
    return None if limit is None or limit >= NO_LIMIT else limit


def core_limit(group: Path) -> float | None:
    """Return a cgroup's CPU quota in cores, or None if it is unlimited."""
    quota, period = read_cgroup_value("cpu.cfs_quota_us", group), read_cgroup_value("cpu.cfs_period_us", group)
    return quota / period if quota is not None and period and quota > 0 else read_cgroup_value("cpu.max", group)


def tightest_limit(limit: Callable[[Path], float | None], controller: str) -> float | None:
    """Return the lowest limit among this process's cgroups, or None if none has one."""
    return min((value for group in cgroups(controller) if (value := limit(group)) is not None), default=None)


def _read_first(group: Path, *names: str) -> float | None:
    """Read the first of these files that exists. Their names differ between cgroup v2 and v1."""
    return next((read_cgroup_value(name, group) for name in names if (group / name).is_file()), None)


def meminfo() -> dict[str, int]:
    """Return the fields of /proc/meminfo, such as MemTotal and MemAvailable, in bytes."""
    rows = (line.split() for line in Path("/proc/meminfo").read_text().splitlines())
    return {row[0].rstrip(":"): int(row[1]) << 10 for row in rows}


def read_cgroup_value(name: str, root: Path = CGROUP) -> float | None:
    """Read a cgroup file as a number or as quota divided by period. Return None if it is missing or "max"."""
    path = root / name
    if not path.is_file():
        return None
    quota, *period = path.read_text().split()
    if quota == "max":
        return None
    return int(quota) / int(period[0]) if period else float(quota)
