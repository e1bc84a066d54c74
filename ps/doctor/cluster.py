"""Cluster checks from this machine: controller and server reachability, version match and clock skew."""

from __future__ import annotations

import time
from collections.abc import Callable, Iterator, Mapping
from concurrent.futures import ThreadPoolExecutor
from typing import Any

from ps.control.addresses import is_loopback, split_address
from ps.doctor.finding import WAIT_S, Finding, ok, problem, warning
from ps.doctor.tcp_probe import FailureKind, TcpProbeResult, probe_tcp
from ps.errors import ConfigError, Error
from ps.transport.key import Key, OtherKey
from ps.version import __version__

SKEW_S_MAX = 1.0
MAX_PARALLEL_PROBES = 32
TCP_SCHEME, IPC_SCHEME = "tcp://", "ipc://"

CONTROLLER_REMEDIES: dict[FailureKind, str] = {
    "unknown": "check the spelling of the host, or give its IP address",
    "refused": "check that the controller was started with this --port and with a --host that is reachable",
    "silent": "check that the host is up and on this network, and that no firewall blocks the port",
}
SERVER_REMEDIES: dict[FailureKind, str] = {
    "unknown": "advertise a host name that resolves on this machine: psctl server --advertise",
    "refused": "check that the server is running and that its --listen address matches --advertise",
    "silent": "check routing and open the port in the firewall (pin it with psctl server --listen HOST:PORT)",
}


def check_cluster(address: str, on_progress: Callable[[str], None], key: Key | None = None) -> Iterator[Finding]:
    """Check the controller at `address` and then its servers. Stop early if the controller is unusable."""
    on_progress(f"the controller at {address}")
    probe = probe_tcp(*split_address("controller", address))
    if probe.failure:
        yield problem("controller", str(probe), CONTROLLER_REMEDIES[probe.failure])
        return
    yield ok("controller", str(probe))
    on_progress(f"the status of {address}")
    from ps.control.admin_client import fetch_status

    sent_at = time.time()
    try:
        status = fetch_status(address, WAIT_S, key)
    except OtherKey as error:
        yield problem("status", str(error).rstrip("."), "check --key or PS_KEY")
        return
    except ConfigError as error:  # the reply did not come from a controller
        yield problem("status", str(error), "another program is using this port: check the address")
        return
    except Error as error:
        yield problem("status", str(error), "check whether the controller is hung or another program uses the port")
        return
    received_at = time.time()
    yield check_release(status)
    yield check_clock_skew(status, sent_at, received_at)
    yield from check_servers(status, probe.is_local, address, on_progress)


def check_release(status: Mapping[str, Any]) -> Finding:
    """Check that the controller runs the same release and wire protocol version as this machine."""
    from ps.wire import WIRE_VERSION

    version, wire = status.get("release"), status.get("wire_version")
    detail = f"controller {version} with wire version {wire}, this machine {__version__} with {WIRE_VERSION}"
    remedy = "install the same release everywhere"
    if wire != WIRE_VERSION:
        return problem("release", detail, remedy)
    return ok("release", detail) if version == __version__ else warning("release", detail, remedy)


def check_clock_skew(status: Mapping[str, Any], sent_at: float, received_at: float) -> Finding:
    """Check the offset of the controller's wall clock from the local one, accurate to half the round-trip time."""
    remote_time = status.get("unix_time")
    if not isinstance(remote_time, (int, float)):
        return warning("clock skew", "the controller did not report its time", "install the same release everywhere")
    ahead_s, half_rtt_s = remote_time - (sent_at + received_at) / 2, (received_at - sent_at) / 2
    side = "ahead of" if ahead_s > 0 else "behind"
    detail = f"the controller is {abs(ahead_s):.3f} s {side} this machine, +-{half_rtt_s:.3f} s"
    if abs(ahead_s) - half_rtt_s <= SKEW_S_MAX:
        return ok("clock skew", detail)
    remedy = "log timestamps will not line up: run timedatectl set-ntp true on both machines"
    return warning("clock skew", f"{detail}, expected at most {SKEW_S_MAX:g} s", remedy)


def check_servers(
    status: Mapping[str, Any], controller_is_local: bool, controller: str, on_progress: Callable[[str], None]
) -> Iterator[Finding]:
    """Probe each running server's data address, and report servers that are missing or lost."""
    joined = [server for server in status["servers"] if server["state"] in ("running", "lost")]
    for server in status["servers"]:
        if server["state"] == "expected":
            yield warning(
                f"server {server['shard']}", "has not joined yet", f"start it: psctl server --controller {controller}"
            )
    with ThreadPoolExecutor(MAX_PARALLEL_PROBES) as pool:
        futures = [pool.submit(_check_server, server, controller_is_local) for server in joined]
        for server, future in zip(joined, futures, strict=True):
            on_progress(f"server {server['shard']} at {server['address']}")
            yield future.result()


def _check_server(server: Mapping[str, Any], controller_is_local: bool) -> Finding:
    subject = f"server {server['shard']}"
    if server["state"] == "lost":
        return problem(
            subject, f"lost, was at {server['address']}", "its parameters are lost: check its log and rerun the job"
        )
    if server["address"].startswith(IPC_SCHEME):
        detail = f"listens on {server['address']}, which is reachable only from its own machine"
        remedy = "psctl run --servers colocated uses a single machine: run psctl doctor there"
        return ok(subject, detail) if controller_is_local else problem(subject, detail, remedy)
    host, port = split_address(subject, server["address"].removeprefix(TCP_SCHEME))
    if is_loopback(host) and not controller_is_local:
        detail = f"advertises the loopback address {server['address']}, which other machines cannot reach"
        return problem(subject, detail, "advertise another host: psctl server --advertise")
    return server_finding(subject, probe_tcp(host, port))


def server_finding(subject: str, probe: TcpProbeResult) -> Finding:
    """Convert the result of a server's TCP probe into a finding."""
    return problem(subject, str(probe), SERVER_REMEDIES[probe.failure]) if probe.failure else ok(subject, str(probe))
