"""Network emulation with the `netlab` command, which creates rate-limited hosts from network namespaces.

A cell uses hosts h1, h2, ... The controller runs on one additional host with an unlimited link.
"""

from __future__ import annotations

import hashlib
import os
import shutil
import signal
import subprocess
import sys
from collections import Counter
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from threading import Lock, Timer

from ps.errors import ConfigError
from ps.experiments.cells import Cell
from ps.launch.options import ProcessPlacement

COMMAND = "netlab"
BUNDLED = Path(__file__).parent / "emulator" / "__main__.py"
CAPABILITIES = 1 << 12 | 1 << 21  # CAP_NET_ADMIN and CAP_SYS_ADMIN
ADDRESS = "10.77.0.{number}"
UNLIMITED_MBIT = 10_000  # rate used for an unlimited link
COMMAND_TIMEOUT_S = 60.0
SLOTS_FILE = "netlab-slots"  # file in the sweep folder: the number of job slots that may have leftover hosts
_CUTS: Counter[str] = Counter()  # active partitions per host
_LOCK = Lock()  # makes updating _CUTS and running the matching command atomic with respect to timer threads


def executable() -> tuple[str, ...]:
    """Return the command that starts the emulator: `netlab` if it is on PATH, otherwise the bundled one."""
    return (COMMAND,) if shutil.which(COMMAND) else (sys.executable, "-I", str(BUNDLED))


def unavailable_reason() -> str | None:
    """Return the reason why netlab cannot be used on this machine, or None if it can."""
    bundled = shutil.which(COMMAND) is None
    if bundled and shutil.which("ip") is None:
        return f"{COMMAND} requires the ip command (package iproute2), which is not on PATH"
    if os.geteuid() != 0:
        return f"{COMMAND} must run as root, but the current user id is {os.geteuid()}"
    if bundled and _capabilities() & CAPABILITIES != CAPABILITIES:
        return f"{COMMAND} requires CAP_NET_ADMIN and CAP_SYS_ADMIN (in a container, use --privileged)"
    return None


def network_name(sweep: Path, slot: int) -> str:
    """Return the network name for a sweep's job slot. It is stable, so a cell can clean up after its predecessor."""
    return f"ps{hashlib.sha256(str(sweep.resolve()).encode()).hexdigest()[:8]}s{slot}"


def remove_idle(sweep: Path, jobs: int) -> None:
    """Remove networks left by an earlier invocation that used more job slots, since no cell will reuse them.

    Args:
        sweep: The sweep folder, which records the number of slots.
        jobs: The number of slots in this invocation.

    Raises:
        ConfigError: netlab timed out.
        OSError: The slot count cannot be read or written.
    """
    slots_file = sweep / SLOTS_FILE
    text = slots_file.read_text() if slots_file.is_file() else "0"
    for slot in range(jobs, int(text) if text.isdecimal() else 0):
        _run_unchecked("down", network=network_name(sweep, slot))
    slots_file.write_text(str(jobs))


def run_in_network(cell: Cell, network: str, command: Sequence[str]) -> int:
    """Run `command` on the controller host of a temporary network for `cell` and return its exit code.

    Raises:
        ConfigError: The hosts cannot be created.
    """
    rates = {host: cell.links.of(host).rate_mbit for host in sorted(set(cell.hosts.values()), key=_host_number)}
    return run_on_hosts(rates, network, command, 2 * cell.links.delay_ms)


def run_on_hosts(
    rates: Mapping[str, float | None], network: str, command: Sequence[str], round_trip_ms: float = 0
) -> int:
    """Create temporary hosts with the given Mbit/s rates, run `command` on an extra host, and return its exit code.

    Raises:
        ConfigError: The hosts cannot be created.
    """
    os.environ["NETLAB"] = network
    _down()  # a killed run may have left hosts behind
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(128 + signal.SIGTERM))
    try:
        delay = ["--rtt", f"{round_trip_ms:g}"] if round_trip_ms else []
        _netlab("up", str(len(rates) + 1), "--rate", str(UNLIMITED_MBIT), *delay)
        for host, rate_mbit in rates.items():
            if rate_mbit is not None:
                _netlab("limit", host, f"{rate_mbit:g}")
        return subprocess.call([*executable(), "run", f"h{len(rates) + 1}", "--", *command])
    finally:
        _down()


def make_placement(cell: Cell) -> Callable[[str], ProcessPlacement]:
    """Return a function that maps a process name ("worker 0", "server 1", "controller") to its emulated host."""
    hosts = cell.hosts

    def place(name: str) -> ProcessPlacement:
        if name == "controller":
            return ProcessPlacement((), ADDRESS.format(number=len(set(hosts.values())) + 1))
        host = hosts[name.replace(" ", ":")]
        return ProcessPlacement((*executable(), "run", host, "--"), ADDRESS.format(number=_host_number(host)))

    return place


def partition_host(host: str, seconds: float) -> None:
    """Disconnect a host for `seconds`. This affects all peers on it, including their control connections."""
    with _LOCK:
        _netlab("cut", host)
        _CUTS[host] += 1
    timer = Timer(seconds, _reconnect, (host,))
    timer.daemon = True  # the network is removed when the run ends
    timer.start()


def _reconnect(host: str) -> None:
    """End one partition, and reconnect the host if no other is active."""
    with _LOCK:
        _CUTS[host] -= 1
        if not _CUTS[host]:
            try:
                _netlab("mend", host)
            except ConfigError as error:  # a timer thread has no caller to report to
                print(f"Could not reconnect {host}: {error}", file=sys.stderr)


def _capabilities() -> int:
    """Return the bit mask of this process's effective Linux capabilities."""
    return int(Path("/proc/self/status").read_text().partition("CapEff:")[2].split()[0], 16)


def _down() -> None:
    _run_unchecked("down")  # ignore failure: the network may not exist


def _host_number(host: str) -> int:
    return int(host.removeprefix("h"))


def _netlab(*args: str) -> None:
    result = _run_unchecked(*args)
    if result.returncode != 0:
        raise ConfigError(f"{COMMAND} {' '.join(args)}: {result.stderr.strip() or f'exit code {result.returncode}'}")


def _run_unchecked(*args: str, network: str | None = None) -> subprocess.CompletedProcess[str]:
    env = None if network is None else {**os.environ, "NETLAB": network}
    try:
        return subprocess.run(
            [*executable(), *args], capture_output=True, text=True, timeout=COMMAND_TIMEOUT_S, env=env
        )
    except subprocess.TimeoutExpired:
        raise ConfigError(f"{COMMAND} {' '.join(args)}: Timed out after {COMMAND_TIMEOUT_S:g} s.") from None
