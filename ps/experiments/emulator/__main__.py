"""Emulate a network of hosts on one Linux machine.

Each host (h1, h2, ...) is a network namespace with its own address, host name and link. A bridge in a separate
namespace acts as the switch, so the machine's own network and firewall are not affected. A token bucket at each end of
a link limits its rate. With --rtt, a relay process delays every frame.
"""

from __future__ import annotations

import argparse
import ctypes
import json
import os
import re
import shutil
import signal
import socket
import subprocess
import sys
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path

SUBNET = "10.77.0"
HOSTS_MAX = 250
RELAY = Path(__file__).with_name("relay.py")
NETNS_CONFIG = Path("/etc/netns")  # `ip netns exec` mounts a namespace's files from here over those in /etc
CLONE_NEWUTS = 0x04000000
PORT_DISABLED, PORT_FORWARDING = 0, 3


def up(lab: str, hosts: int, rate_mbit: float, rtt_ms: float | None) -> None:
    """Create a network."""
    if _namespaces(lab):
        sys.exit(f"netlab: Network '{lab}' already exists. Remove it with 'down'.")
    if not 1 <= hosts <= HOSTS_MAX:
        sys.exit(f"netlab: The number of hosts must be between 1 and {HOSTS_MAX}, got {hosts}.")
    try:
        _call("ip", "netns", "add", f"{lab}-switch")
        _call("ip", "-n", f"{lab}-switch", "link", "add", "br0", "up", "type", "bridge")
        for number in range(1, hosts + 1):
            _add_host(lab, number, rtt_ms)
            limit(lab, f"h{number}", rate_mbit)
    except BaseException:
        down(lab)
        raise


def limit(lab: str, host: str, rate_mbit: float) -> None:
    """Set the rate of a host's link in both directions."""
    burst_bytes = max(int(rate_mbit * 250), 6000)  # 2 ms of traffic, but at least a few frames
    bucket = ("tbf", "rate", f"{rate_mbit}mbit", "burst", burst_bytes, "latency", "50ms")
    for namespace, device in (f"{lab}-switch", host), (f"{lab}-{host}", "eth0"):
        _call("tc", "-n", namespace, "qdisc", "replace", "dev", device, "root", *bucket)


def run(lab: str, host: str, command: list[str]) -> None:
    """Run a command on a host, keeping this process id, environment and working directory."""
    if ctypes.CDLL(None, use_errno=True).unshare(CLONE_NEWUTS) != 0:  # continuing would rename the real machine
        sys.exit(f"netlab: Cannot create a UTS namespace: {os.strerror(ctypes.get_errno())}")
    socket.sethostname(host)
    command = command[1:] if command[:1] == ["--"] else command
    os.execvp("ip", ["ip", "netns", "exec", f"{lab}-{host}", *command])


def cut(lab: str, host: str, to: list[str]) -> None:
    """Silently drop a host's traffic."""
    if not to:
        _call("bridge", "-n", f"{lab}-switch", "link", "set", "dev", host, "state", PORT_DISABLED)
        return
    own_mac = json.loads(_call("ip", "-n", f"{lab}-{host}", "-j", "link", "show", "eth0"))[0]["address"]
    for peer in to:  # the switch drops a frame that is addressed to its sender
        _call("ip", "-n", f"{lab}-{host}", "neigh", "replace", f"{SUBNET}.{peer[1:]}", "lladdr", own_mac, "dev", "eth0")


def mend(lab: str, host: str) -> None:
    """Undo every cut of a host."""
    _call("bridge", "-n", f"{lab}-switch", "link", "set", "dev", host, "state", PORT_FORWARDING)
    _call("ip", "-n", f"{lab}-{host}", "neigh", "flush", "dev", "eth0", "nud", "permanent")


def show(lab: str) -> None:
    """List the state, rate and traffic of each link."""
    print(f"{'host':6}{'link':6}{'Mbit/s':>9}{'MB sent':>12}{'MB received':>13}")
    for port in json.loads(_call("ip", "-n", f"{lab}-switch", "-j", "-d", "-s", "link", "show", "master", "br0")):
        bucket = json.loads(_call("tc", "-n", f"{lab}-switch", "-j", "qdisc", "show", "dev", port["ifname"]))[0]
        state = "up" if port["linkinfo"]["info_slave_data"]["state"] == "forwarding" else "cut"
        sent, received = (port["stats64"][direction]["bytes"] / 1e6 for direction in ("rx", "tx"))
        print(f"{port['ifname']:6}{state:6}{bucket['options']['rate'] / 125e3:9g}{sent:12.3f}{received:13.3f}")


def down(lab: str) -> None:
    """Kill all processes on the hosts and remove the network."""
    for namespace in _namespaces(lab):
        for pid in _call("ip", "netns", "pids", namespace).split():
            with suppress(ProcessLookupError):  # it exited after being listed
                os.kill(int(pid), signal.SIGKILL)
        _call("ip", "netns", "delete", namespace)
        shutil.rmtree(NETNS_CONFIG / namespace, ignore_errors=True)


def _add_host(lab: str, number: int, rtt_ms: float | None) -> None:
    host = f"h{number}"
    switch, namespace = f"{lab}-switch", f"{lab}-{host}"
    _call("ip", "netns", "add", namespace)
    if rtt_ms:
        delay_s = rtt_ms / 4000  # a round trip crosses two links twice
        _call("ip", "netns", "exec", switch, sys.executable, "-I", RELAY, host, namespace, delay_s)
    else:
        _call("ip", "link", "add", host, "netns", switch, "type", "veth", "peer", "name", "eth0", "netns", namespace)
    _call("ip", "-n", switch, "link", "set", host, "master", "br0", "up")
    _call("ip", "-n", namespace, "address", "add", f"{SUBNET}.{number}/24", "dev", "eth0")
    _call("ip", "-n", namespace, "link", "set", "group", "default", "up")  # eth0 and lo
    names = "".join(f"{SUBNET}.{n} h{n}\n" for n in range(1, HOSTS_MAX + 1))
    (NETNS_CONFIG / namespace).mkdir(parents=True, exist_ok=True)
    (NETNS_CONFIG / namespace / "hosts").write_text(f"127.0.0.1 localhost\n{names}")


def _namespaces(lab: str) -> list[str]:
    return re.findall(rf"^{re.escape(lab)}-(?:switch|h\d+)(?!\S)", _call("ip", "netns", "list"), re.MULTILINE)


def _call(*args: object) -> str:
    """Run a command and return its output. Exit with its error message if it fails."""
    command = [str(arg) for arg in args]
    result = subprocess.run(command, capture_output=True, text=True)
    if result.returncode != 0:
        sys.exit(f"netlab: '{' '.join(command)}' failed: {result.stderr.strip()}")
    return result.stdout


def _positive(text: str) -> float:
    with suppress(ValueError):
        if 0 < float(text) < 1e6:
            return float(text)
    raise argparse.ArgumentTypeError(f"expected a positive number below 1000000, got {text!r}")


def _parser() -> argparse.ArgumentParser:
    parser = argparse.ArgumentParser(prog="netlab", description=__doc__)
    parser.add_argument("--lab", default=os.environ.get("NETLAB", "lab"), help="network name (default: $NETLAB or lab)")
    subparsers = parser.add_subparsers(required=True, metavar="COMMAND")

    def add(action: Callable[..., None], *, host: bool = True) -> argparse.ArgumentParser:
        subparser = subparsers.add_parser(action.__name__, help=action.__doc__, description=action.__doc__)
        subparser.set_defaults(action=action)
        if host:
            subparser.add_argument("host", metavar="HOST", help="h1, h2, ...")
        return subparser

    create = add(up, host=False)
    create.add_argument("hosts", type=int, metavar="HOSTS", help="number of hosts")
    create.add_argument("--rate", dest="rate_mbit", type=_positive, default=10e3, help="link rate (default: 10000)")
    create.add_argument("--rtt", dest="rtt_ms", type=_positive, help="round-trip time (default: no delay)")
    add(run).add_argument("command", nargs=argparse.REMAINDER, metavar="-- COMMAND ...")
    add(limit).add_argument("rate_mbit", type=_positive, metavar="RATE_MBIT")
    add(cut).add_argument("--to", nargs="+", default=[], metavar="HOST", help="drop only frames sent to these hosts")
    add(mend)
    add(show, host=False)
    add(down, host=False)
    return parser


def main() -> None:
    args = vars(_parser().parse_args())
    action, lab = args.pop("action"), args["lab"]
    if os.geteuid() != 0 or not all(map(shutil.which, ("ip", "tc", "bridge"))):
        sys.exit("netlab: Requires root and the commands ip, tc and bridge (package iproute2).")
    if action not in (up, down):
        for host in [args.get("host", "switch"), *args.get("to", [])]:
            if f"{lab}-{host}" not in _namespaces(lab):
                sys.exit(f"netlab: Network '{lab}' has no {host}. Create it with 'up', or list its hosts with 'show'.")
    action(**args)


if __name__ == "__main__":
    main()
