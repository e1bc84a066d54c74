"""Checks of this machine's resource limits, memory, cores and clock."""

from __future__ import annotations

import ctypes
import os
import platform
import resource
import time
from collections.abc import Iterator
from pathlib import Path

from ps.control.host_info import core_limit, meminfo, memory_limit, tightest_limit
from ps.doctor.finding import Finding, ok, warning
from ps.launch.process.exit_fd import has_pidfd
from ps.units import format_memory

FILES_MIN = 4096  # each peer connection uses a few file descriptors
SHM_BYTES_MIN = 1 << 30
MEMORY_BYTES_MIN = 1 << 30
CORES_MIN = 2  # one for compute and one for communication
EARLIEST_BOOT_TIME = 1_735_689_600.0  # 2025-01-01; an earlier time means that the clock was never set
SHM = Path("/dev/shm")
RDMA_DEVICES = Path("/sys/class/infiniband")


def check_open_files(soft: int, hard: int) -> Finding:
    """Check the soft and hard limits on open files. -1 means unlimited."""
    if soft == resource.RLIM_INFINITY or soft >= FILES_MIN:
        return ok("open files", "no limit" if soft == resource.RLIM_INFINITY else f"limit {soft}")
    attainable = FILES_MIN if hard == resource.RLIM_INFINITY else min(FILES_MIN, hard)
    hard_limit_hint = (
        "" if attainable == FILES_MIN else f", which the hard limit {hard} does not allow: raise it in limits.conf"
    )
    detail = f"limit {soft}, expected {FILES_MIN} or more for clusters of hundreds of peers"
    return warning("open files", detail, f"ulimit -n {FILES_MIN}{hard_limit_hint}")


def check_locked_memory(limit: int, total: int) -> Finding:
    """Check the limit on locked memory, which RDMA needs, against the machine's memory. -1 means unlimited."""
    if limit == resource.RLIM_INFINITY or limit >= total:
        return ok("locked memory", "no limit")
    detail = f"limit {format_memory(limit)}; --transport fabric locks every buffer that it sends or receives"
    return warning("locked memory", detail, "ulimit -l unlimited (systemd: LimitMEMLOCK=infinity)")


def check_shm_size(nbytes: int | None) -> Finding:
    """Check the size of /dev/shm, which is None if it does not exist."""
    remedy = "data loaders pass batches through it: docker run --shm-size=1g, or mount -o remount,size=1G /dev/shm"
    if nbytes is None:
        return warning("/dev/shm", "none", remedy)
    detail = format_memory(nbytes)
    if nbytes >= SHM_BYTES_MIN:
        return ok("/dev/shm", detail)
    return warning("/dev/shm", f"{detail}, expected {format_memory(SHM_BYTES_MIN)} or more", remedy)


def check_memory(total: int, available: int, limit: float | None) -> Finding:
    """Check the available memory. Arguments are in bytes; `limit` is the container's limit, if any."""
    detail = f"{format_memory(available)} of {format_memory(total)} available"
    detail += "" if limit is None else f", this container may use {format_memory(limit)}"
    if min(available, total if limit is None else limit) >= MEMORY_BYTES_MIN:
        return ok("memory", detail)
    return warning("memory", detail, "servers keep parameters and optimizer state in RAM: free some or add more")


def check_cores(usable: int, quota: float | None) -> Finding:
    """Check the number of cores in the CPU affinity mask (`usable`) and the container's CPU quota, if any."""
    detail = f"{usable} usable" + ("" if quota is None else f", container CPU quota {quota:g}")
    if min(usable, usable if quota is None else quota) >= CORES_MIN:
        return ok("cores", detail)
    return warning("cores", detail, "training and communication share one core: add cores (taskset, docker --cpus)")


def check_boot_time(now: float, since_boot_s: float) -> Finding:
    """Check that the wall clock (Unix time) and the uptime imply a plausible boot time."""
    detail = f"{format_utc(now)}, booted {format_utc(now - since_boot_s)}"
    if now - since_boot_s >= EARLIEST_BOOT_TIME:
        return ok("clock", detail)
    return warning("clock", f"{detail}, which is implausible", "set the clock: timedatectl set-ntp true")


def check_malloc(tunable: bool, libc: str) -> Finding:
    """Check that the C library supports mallopt, which is used to keep freed buffers mapped."""
    if tunable:
        return ok("malloc", f"{libc}, keeps freed buffers mapped")
    return warning("malloc", f"{libc}, has no mallopt: large messages take about twice as long", "use a glibc system")


def check_pidfd(pidfd: bool) -> Finding:
    """Check whether process exits can be detected with pidfd_open instead of one thread per process."""
    if pidfd:
        return ok("ends of processes", "detected with pidfd_open")
    detail = "no os.pidfd_open: psctl run uses one thread per process instead"
    return warning("ends of processes", detail, "optional: use Linux 5.3 or newer and a Python that was built on it")


def check_limits() -> Iterator[Finding]:
    """Check this machine's open file limit, /dev/shm, memory, cores, malloc and pidfd support."""
    yield check_open_files(*resource.getrlimit(resource.RLIMIT_NOFILE))
    shm = os.statvfs(SHM) if SHM.is_dir() else None
    yield check_shm_size(None if shm is None else shm.f_blocks * shm.f_frsize)
    memory_info = meminfo()
    yield check_memory(memory_info["MemTotal"], memory_info["MemAvailable"], tightest_limit(memory_limit, "memory"))
    if any(RDMA_DEVICES.glob("*")):
        yield check_locked_memory(resource.getrlimit(resource.RLIMIT_MEMLOCK)[0], memory_info["MemTotal"])
    yield check_cores(len(os.sched_getaffinity(0)), tightest_limit(core_limit, "cpu"))
    yield check_malloc(hasattr(ctypes.CDLL(None), "mallopt"), " ".join(platform.libc_ver()).strip() or "unknown libc")
    yield check_pidfd(has_pidfd())


def check_clock() -> Iterator[Finding]:
    """Check this machine's wall clock."""
    yield check_boot_time(time.time(), time.clock_gettime(time.CLOCK_BOOTTIME))


def format_utc(seconds: float) -> str:
    """Format a Unix time like `2026-11-21 07:25 UTC`."""
    return time.strftime("%Y-%m-%d %H:%M UTC", time.gmtime(seconds))
