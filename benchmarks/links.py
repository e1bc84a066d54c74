"""Slow and broken links between emulated hosts: bytes on the wire, and the time to resume after a repair. Needs root.

    python -m benchmarks.links traffic --mbit 1 10 100 1000
    python -m benchmarks.links repair --cut worker --workers 2 --seconds 2 15 120

The controller, one server and each worker have a host of their own. Each measurement prints one line of JSON.
"""

from __future__ import annotations

import argparse
import json
import signal
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import NamedTuple

from benchmarks.emulated_hosts import PSCTL, EmulatedHosts, address, emulate_hosts, unavailable_reason

HOSTS = {"controller": "h1", "server": "h2", "worker": "h3"}  # further workers follow
STEPS = 3
TRANSFER_S = 4.0  # time in which the model crosses the link once, which is longer than the retransmission timer
MODEL_BYTES_MAX = 100_000_000
HEADER_BYTES = 66  # Ethernet, IPv4, and TCP with timestamps
LINK_COUNTERS = ("ip", "-json", "-statistics", "link", "show", "eth0")
WAIT_S = 300.0
# Usage: train.py ELEMENTS STEPS. It logs when each step ended.
TRAIN = """
import socket, sys, time, numpy as np, ps
ones = np.ones(int(sys.argv[1]), np.float32)
with ps.connect() as client, open(f"steps-{socket.gethostname()}", "w", buffering=1) as log:
    client.register({"w": ones})
    for _ in range(int(sys.argv[2])):
        w = client.push_pull({"w": ones})["w"]
        print(time.monotonic(), file=log)
        time.sleep(0.1)
    assert (w == 1 + client.clock).all()
"""
# Usage: echo.py HOST BYTES ROUNDS ROLE. The same transfers over one plain TCP connection.
ECHO = """
import socket, sys, time
address, data, is_server = (sys.argv[1], 7071), bytearray(int(sys.argv[2])), sys.argv[4] == "server"
time.sleep(0 if is_server else 3)
peer = socket.create_server(address).accept()[0] if is_server else socket.create_connection(address)
for turn in range(2 * int(sys.argv[3])):
    if turn % 2 == is_server:
        peer.sendall(data)
    else:
        assert peer.recv_into(data, len(data), socket.MSG_WAITALL) == len(data)
"""


@contextmanager
def network(workers: int) -> Iterator[EmulatedHosts]:
    with tempfile.TemporaryDirectory(prefix="links-") as folder, emulate_hosts(2 + workers, Path(folder)) as hosts:
        yield hosts


def start_job(hosts: EmulatedHosts, workers: int, elements: int, steps: int, *flags: str) -> subprocess.Popen[bytes]:
    """Start an encrypted job and return its controller."""
    (hosts.folder / "train.py").write_text(TRAIN)
    hosts.output("h1", *PSCTL, "key", "key")
    psctl = ("env", "PS_KEY=key", f"PS_CONTROLLER={address('h1')}:7070", *PSCTL)
    hosts.start("h2", *psctl, "server", f"--listen={address('h2')}:0")
    for rank in range(workers):
        hosts.start(f"h{3 + rank}", *psctl, "worker", "train.py", str(elements), str(steps))
    flags = (f"--host={address('h1')}", f"--workers={workers}", "--optimizer=add", *flags)
    flags += ("--transport=zmq",)  # shared memory would bypass the links
    return hosts.start("h1", *PSCTL, "controller", "--key=key", *flags)


def start_echo(hosts: EmulatedHosts, nbytes: int, rounds: int) -> subprocess.Popen[bytes]:
    """Start sending bytes back and forth between two hosts, and return the process on that of the worker."""
    (hosts.folder / "echo.py").write_text(ECHO)
    command = (sys.executable, "echo.py", address(HOSTS["server"]), str(nbytes), str(rounds))
    hosts.start(HOSTS["server"], *command, "server")
    return hosts.start(HOSTS["worker"], *command, "client")


class Traffic(NamedTuple):
    """What all hosts have sent."""

    frame_bytes: int
    frames: int
    retransmitted: int
    control_bytes: int


def count_traffic(rate_mbit: float, start: Callable[[EmulatedHosts], subprocess.Popen[bytes]]) -> Traffic:
    """Run a program to its end with the worker's link limited."""
    with network(workers=1) as hosts:
        hosts.netlab("limit", HOSTS["worker"], str(rate_mbit))
        for host in HOSTS.values():  # with segmentation offload, the counters would miss most headers
            hosts.output(host, "ip", "link", "set", "eth0", "gso_max_segs", "1")
        if start(hosts).wait(WAIT_S):
            sys.exit("".join(log.read_text() for log in sorted(hosts.folder.glob("h*.log"))))
        links = {role: json.loads(hosts.output(host, *LINK_COUNTERS))[0]["stats64"] for role, host in HOSTS.items()}
        snmp = [hosts.output(host, "grep", "Tcp:", "/proc/net/snmp").splitlines() for host in HOSTS.values()]
    frame_bytes, frames = (sum(link["tx"][name] for link in links.values()) for name in ("bytes", "packets"))
    retransmitted = sum(int(values.split()[names.split().index("RetransSegs")]) for names, values in snmp)
    return Traffic(frame_bytes, frames, retransmitted, sum(links["controller"][way]["bytes"] for way in ("tx", "rx")))


def measure_traffic(rate_mbit: float) -> dict[str, float]:
    """Count the bytes that all hosts send during a whole job, and those of plain TCP for the same payload."""
    elements = int(min(rate_mbit * 125_000 * TRANSFER_S, MODEL_BYTES_MAX)) // 4
    rounds = 1 + STEPS  # the registration and each step send the model both ways
    job = count_traffic(rate_mbit, lambda hosts: start_job(hosts, 1, elements, STEPS))
    plain = count_traffic(rate_mbit, lambda hosts: start_echo(hosts, 4 * elements, rounds))
    payload_bytes = 4 * elements * 2 * rounds
    return {
        "mbit": rate_mbit,
        "payload_mb": payload_bytes / 1e6,
        "tcp_ratio": round((job.frame_bytes - HEADER_BYTES * job.frames) / payload_bytes, 3),
        "ethernet_ratio": round(job.frame_bytes / payload_bytes, 3),
        "plain_tcp_ethernet_ratio": round(plain.frame_bytes / payload_bytes, 3),
        "control_ratio": round(job.control_bytes / payload_bytes, 3),
        "retransmitted_percent": round(100 * job.retransmitted / job.frames, 1),
    }


def measure_repairs(role: str, workers: int, consistency: str, cuts_s: Sequence[float]) -> Iterator[dict[str, object]]:
    """Cut a host off repeatedly, and yield the time from each repair until every worker has completed a step."""
    with network(workers) as hosts:
        controller = start_job(hosts, workers, 10_000, 10**9, f"--consistency={consistency}")
        logs = [hosts.folder / f"steps-h{3 + rank}" for rank in range(workers)]

        def await_steps(since: float) -> float:
            def first_step(log: Path) -> float:
                times = map(float, log.read_text().split() if log.exists() else ())
                return next((moment for moment in times if moment > since), 0.0)

            wait(hosts, controller, lambda: all(map(first_step, logs)))
            return max(map(first_step, logs)) - since

        for cut_s in cuts_s:
            await_steps(time.monotonic() + 5)
            hosts.netlab("cut", HOSTS[role])
            time.sleep(cut_s)
            hosts.netlab("mend", HOSTS[role])
            repaired_at = time.monotonic()
            yield {"cut": role, "workers": workers, "cut_s": cut_s, "resumed_s": round(await_steps(repaired_at), 2)}


def wait(hosts: EmulatedHosts, controller: subprocess.Popen[bytes], is_met: Callable[[], bool]) -> None:
    deadline = time.monotonic() + WAIT_S
    while not is_met():
        if controller.poll() is not None or time.monotonic() > deadline:
            sys.exit(f"links: Training has stopped.\n{(hosts.folder / 'h1.log').read_text()}")
        time.sleep(0.2)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    commands = parser.add_subparsers(dest="command", required=True)
    traffic = commands.add_parser("traffic", help="bytes on the wire per byte of payload")
    traffic.add_argument("--mbit", type=float, nargs="+", default=[1, 10, 100, 1000], help="rates of the worker's link")
    add = commands.add_parser("repair", help="time from the repair of a link to the next step").add_argument
    add("--cut", choices=("worker", "server"), default="worker", help="the host to cut off (default %(default)s)")
    add("--workers", type=int, default=1, help="with more than one, the others go on without a worker that is cut off")
    add("--consistency", default="bsp", metavar="SPEC", help="bsp or async (default %(default)s)")
    add("--seconds", type=float, nargs="+", default=[2, 7, 15, 30, 120], help="durations of the cuts")
    options = parser.parse_args()
    if (reason := unavailable_reason()) is not None:
        parser.error(reason)
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(128 + signal.SIGTERM))  # remove the network
    if options.command == "traffic":
        for rate_mbit in options.mbit:
            print(json.dumps(measure_traffic(rate_mbit)), flush=True)
    else:
        for result in measure_repairs(options.cut, options.workers, options.consistency, options.seconds):
            print(json.dumps(result), flush=True)


if __name__ == "__main__":
    main()
