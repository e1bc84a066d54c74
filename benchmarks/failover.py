"""Failover latency: repeatedly inject a failure and measure the time until the next push is accepted.

    python -m benchmarks.failover --kills 300                  # SIGKILL the primary
    python -m benchmarks.failover --kills 50 --how stop        # SIGSTOP it, which only a timeout can detect

Runs one replicated server and one worker that adds 1 to every element. Each fault occurs at a random time once the
follower is ready. The latency runs from the fault to the end of the first `push_pull` that started after it. At the
end, every element must equal the number of pushes, which shows that none was lost or duplicated.

Servers may run on other hosts, which also allows network partitions. For example, over ssh from host a:

    --at a --hosts b,c,d --on 'ssh {host}' --how cut --cut 'ssh-to-the-switch cut {host}' --mend '... mend {host}'
"""

from __future__ import annotations

import argparse
import json
import os
import random
import shlex
import signal
import socket
import subprocess
import sys
import tempfile
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress

import numpy as np

import ps
from ps.control.admin_client import fetch_status
from ps.errors import DeadlineError

PSCTL = (sys.executable, "-m", "ps.cli.main")
READY_S = 90.0
PAUSE_S = 0.1  # maximum random delay before a fault, so that it can hit any phase of a step
FAULTS = {
    "kill": "SIGKILL the primary",
    "stop": "SIGSTOP the primary, and resume it as a follower after failover",
    "follower": "SIGKILL the follower",
    "controller": "SIGKILL the controller and restart it immediately",
    "cut": "disconnect the primary's host with --cut, and reconnect it with --mend after failover",
}


def free_port() -> int:
    with socket.create_server(("", 0)) as probe:
        port: int = probe.getsockname()[1]
        return port


class Cluster:
    """A controller, a primary server and its follower, running as child processes."""

    def __init__(self, args: argparse.Namespace, folder: str) -> None:
        self._args, self._folder = args, folder
        self.address = f"{args.at}:{free_port()}"
        self._servers: dict[str, tuple[str, subprocess.Popen[bytes]]] = {}  # by address: host, process
        self.start_controller()
        for _ in range(2):
            self.start_server()

    def start_controller(self) -> None:
        host, port = self.address.split(":")
        flags = f"--replicas 2 --consistency async --optimizer add --host {host} --port {port} --insecure".split()
        command = [*PSCTL, "controller", *flags, "--state", f"{self._folder}/state", "--log-dir", self._folder]
        self._controller = subprocess.Popen(command, stderr=subprocess.DEVNULL)

    def start_server(self) -> None:
        """Start a server on an unused host. It becomes the primary if there is none."""
        taken = {host for host, _ in self._servers.values()}
        host = next(host for host in self._args.hosts.split(",") if host not in taken or "," not in self._args.hosts)
        address = f"{host}:{free_port()}"
        command = [*PSCTL, "server", "--controller", self.address, "--listen", address, "--insecure"]
        prefix = shlex.split(self._args.on.format(host=host))
        self._servers[address] = host, subprocess.Popen([*prefix, *command], stderr=subprocess.DEVNULL)

    def inject_faults(self) -> list[float]:
        """Inject --kills faults and return their times."""
        rng, times = random.Random(self._args.seed), []
        for _ in range(self._args.kills):
            primary = self._wait_for_primary(follower="ready")
            time.sleep(rng.uniform(0, PAUSE_S))
            times.append(time.monotonic())
            if self._args.how == "cut":  # the command takes a while
                subprocess.run(self._host_command(self._args.cut, primary), check=True)
                times[-1] = time.monotonic()
            self._inject_fault(primary)
        self._wait_for_primary(follower="ready")
        return times

    def _inject_fault(self, primary: str) -> None:
        _, primary_process = self._servers[primary]
        match self._args.how:
            case "kill":
                self._kill(primary)
            case "follower":
                self._kill(next(address for address in self._servers if address != primary))
            case "controller":
                self._controller.kill()
                self._controller.wait()
                self.start_controller()
            case "stop":
                primary_process.send_signal(signal.SIGSTOP)
                self._wait_for_primary(exclude=primary)
                primary_process.send_signal(signal.SIGCONT)
            case "cut":
                self._wait_for_primary(exclude=primary)
                subprocess.run(self._host_command(self._args.mend, primary), check=True)

    def _host_command(self, command: str, address: str) -> list[str]:
        return shlex.split(command.format(host=address.partition(":")[0]))

    def _kill(self, address: str) -> None:
        _, process = self._servers.pop(address)
        process.kill()
        process.wait()
        self.start_server()

    def _wait_for_primary(self, follower: str = "", exclude: str = "") -> str:
        """Wait for a primary other than `exclude` whose follower has the given state, and return its address."""
        deadline, server = time.monotonic() + READY_S, {"address": ""}
        while time.monotonic() < deadline:
            with suppress(DeadlineError):  # the controller is restarting
                [server] = fetch_status(self.address)["servers"]
            address = str(server["address"].removeprefix("tcp://"))
            if address in self._servers and address != exclude and follower in ("", server["follower"]):
                return address
            time.sleep(0.02)
        raise SystemExit(f"No new primary or ready follower within {READY_S:g} s. Server status: {server}")

    def close(self) -> None:
        """Kill all remaining processes."""
        for process in [self._controller, *(process for _, process in self._servers.values())]:
            process.kill()
            process.wait()


def parse_args() -> argparse.Namespace:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--kills", type=int, default=20, help="number of faults to inject")
    parser.add_argument(
        "--how", choices=FAULTS, default="kill", help="; ".join(f"{n}: {text}" for n, text in FAULTS.items())
    )
    parser.add_argument("--size", type=int, default=100_000, help="parameter size in float32 elements")
    parser.add_argument("--seed", type=int, default=1)
    parser.add_argument("--at", default="127.0.0.1", help="address at which the servers can reach this host")
    parser.add_argument("--hosts", default="127.0.0.1", help="three comma-separated server hosts (default: local)")
    parser.add_argument("--on", default="", help="command prefix that starts a process on {host}")
    parser.add_argument("--cut", default="", help="command that disconnects {host}")
    parser.add_argument("--mend", default="", help="command that reconnects {host}")
    return parser.parse_args()


def main() -> None:
    args, steps = parse_args(), []  # (start, end) of each step
    with tempfile.TemporaryDirectory() as folder:
        cluster = Cluster(args, folder)
        os.environ["PS_CONTROLLER"] = cluster.address
        try:
            with ps.connect() as client, ThreadPoolExecutor(1) as thread:
                client.register({"w": np.zeros(args.size, np.float32)})
                ones = {"w": np.ones(args.size, np.float32)}
                injection = thread.submit(cluster.inject_faults)
                while not injection.done():
                    start = time.monotonic()
                    client.push_pull(ones)
                    steps.append((start, time.monotonic()))
                client.barrier()
                error = client.pull()["w"] - len(steps)
        finally:
            cluster.close()
    start_S, end_S = np.array(steps).T
    fault_K = np.array(injection.result())
    gap_K = end_S[np.searchsorted(start_S, fault_K)] - fault_K
    p50, p95 = np.percentile(gap_K, [50, 95])
    seconds = {"p50": p50, "p95": p95, "largest": gap_K.max(), "a step": np.median(end_S - start_S)}
    rounded = {name: round(float(value), 4) for name, value in seconds.items()}
    counts = {"kills": len(fault_K), "pushes": len(steps), "wrong values": int(np.count_nonzero(error))}
    print(json.dumps({"how": args.how} | counts | {"seconds": rounded}))


if __name__ == "__main__":
    main()
