"""The entry point that runs all `psctl doctor` checks in order."""

from __future__ import annotations

from collections.abc import Callable, Iterator

from ps.doctor.cluster import check_cluster
from ps.doctor.finding import Check, Finding, run_check
from ps.doctor.key import check_key
from ps.doctor.loopback import check_control_plane, check_data_plane, check_port, check_shared_memory
from ps.doctor.machine import check_clock, check_limits
from ps.doctor.packages import check_kernels, check_packages, check_python

MACHINE: dict[str, Check] = {
    "Python": check_python,
    "packages": check_packages,
    "kernels": check_kernels,
    "limits": check_limits,
    "clock": check_clock,
    "data plane": check_data_plane,
    "shared memory": check_shared_memory,
    "control plane": check_control_plane,
}


def run_all_checks(
    controller: str | None, port: int, key_file: str | None, on_progress: Callable[[str], None]
) -> Iterator[Finding]:
    """Check this machine and, optionally, a cluster, yielding findings as they are produced.

    Args:
        controller: The controller's "host:port", or None to check only this machine.
        port: The default controller port, checked for availability if `controller` is None.
        key_file: Path of the cluster key, if any.
        on_progress: Called with the subject of each check before it runs.
    """
    for subject, check in MACHINE.items():
        on_progress(subject)
        yield from run_check(subject, check)
    if controller is None:
        yield check_port(port)
    yield from run_check("key", lambda: _check_key_and_cluster(controller, key_file, on_progress))


def _check_key_and_cluster(
    controller: str | None, key_file: str | None, on_progress: Callable[[str], None]
) -> Iterator[Finding]:
    """Check the key file and then, unless it is invalid, the cluster."""
    key, finding = check_key(key_file)
    yield finding
    if controller is not None and finding.level == "ok":
        yield from run_check("cluster", lambda: check_cluster(controller, on_progress, key))
