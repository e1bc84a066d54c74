"""The entry point that runs all `psctl doctor` checks in order."""

from __future__ import annotations

from collections.abc import Callable, Iterator

from ps.doctor.cluster import cluster
from ps.doctor.finding import Check, Finding, look
from ps.doctor.key import key_in_use
from ps.doctor.loopback import control_plane, data_plane, neighbours, port_free
from ps.doctor.machine import clocks, limits
from ps.doctor.packages import kernels, packages, python

MACHINE: dict[str, Check] = {
    "Python": python,
    "packages": packages,
    "kernels": kernels,
    "limits": limits,
    "clock": clocks,
    "data plane": data_plane,
    "shared memory": neighbours,
    "control plane": control_plane,
}


def examine(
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
        yield from look(subject, check)
    if controller is None:
        yield port_free(port)
    yield from look("key", lambda: _check_key_and_cluster(controller, key_file, on_progress))


def _check_key_and_cluster(
    controller: str | None, key_file: str | None, on_progress: Callable[[str], None]
) -> Iterator[Finding]:
    """Check the key file and then, unless it is invalid, the cluster."""
    key, finding = key_in_use(key_file)
    yield finding
    if controller is not None and finding.level == "ok":
        yield from look("cluster", lambda: cluster(controller, on_progress, key))
