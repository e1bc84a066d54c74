"""Something dies, again and again: how long until the next push is accepted?

    python -m benchmarks.failover --kills 300                  # a SIGKILL of the server that leads
    python -m benchmarks.failover --kills 50 --how stop        # a SIGSTOP, for good: only its silence tells

One server with a follower, and one worker that adds 1 to every value. Each strike comes at a random moment once the
follower is ready. A gap runs from the strike to the end of the first `push_pull` that began after it. At the end every
value must be the number of pushes: none was lost or counted twice.

Servers may run on other hosts, whose network is then cut, too. For example over ssh, with this program on host a:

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
PAUSE_S = 0.1  # at most, before a strike: it comes anywhere in a step
HOW = {
    "kill": "SIGKILL of the server that leads",
    "stop": "SIGSTOP of it; it goes on, as a follower, once it was replaced",
    "follower": "SIGKILL of the one that follows",
    "controller": "SIGKILL of the controller, which is started again at once",
    "cut": "--cut the host of the server that leads, --mend it once that was replaced",
}


def free_port() -> int:
    """At which nobody listens."""
    with socket.create_server(("", 0)) as probe:
        port: int = probe.getsockname()[1]
        return port


class Cluster:
    """A controller, the server that leads and the one that follows, as processes of ours."""

    def __init__(self, given: argparse.Namespace, folder: str) -> None:
        self._given, self._folder = given, folder
        self.address = f"{given.at}:{free_port()}"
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
        """One more, on a host that has none: it leads if nobody does."""
        taken = {host for host, _ in self._servers.values()}
        host = next(host for host in self._given.hosts.split(",") if host not in taken or "," not in self._given.hosts)
        address = f"{host}:{free_port()}"
        command = [*PSCTL, "server", "--controller", self.address, "--listen", address, "--insecure"]
        on = shlex.split(self._given.on.format(host=host))
        self._servers[address] = host, subprocess.Popen([*on, *command], stderr=subprocess.DEVNULL)

    def strike(self) -> list[float]:
        """So many as were asked for. Gives the moments."""
        dice, moments = random.Random(self._given.seed), []
        for _ in range(self._given.kills):
            leads = self._leads(follower="ready")
            time.sleep(dice.uniform(0, PAUSE_S))
            moments.append(time.monotonic())
            if self._given.how == "cut":  # the command takes a while
                subprocess.run(self._to_host(self._given.cut, leads), check=True)
                moments[-1] = time.monotonic()
            self._strike(leads)
        self._leads(follower="ready")
        return moments

    def _strike(self, leads: str) -> None:
        _, leading = self._servers[leads]
        match self._given.how:
            case "kill":
                self._kill(leads)
            case "follower":
                self._kill(next(address for address in self._servers if address != leads))
            case "controller":
                self._controller.kill()
                self._controller.wait()
                self.start_controller()
            case "stop":
                leading.send_signal(signal.SIGSTOP)
                self._leads(but=leads)
                leading.send_signal(signal.SIGCONT)
            case "cut":
                self._leads(but=leads)
                subprocess.run(self._to_host(self._given.mend, leads), check=True)

    def _to_host(self, command: str, address: str) -> list[str]:
        return shlex.split(command.format(host=address.partition(":")[0]))

    def _kill(self, address: str) -> None:
        _, process = self._servers.pop(address)
        process.kill()
        process.wait()
        self.start_server()

    def _leads(self, follower: str = "", but: str = "") -> str:
        """The address of who leads, once it is another one than this, and its follower is so."""
        until, server = time.monotonic() + READY_S, {"address": ""}
        while time.monotonic() < until:
            with suppress(DeadlineError):  # it is being started again
                [server] = fetch_status(self.address)["servers"]
            at = str(server["address"].removeprefix("tcp://"))
            if at in self._servers and at != but and follower in ("", server["follower"]):
                return at
            time.sleep(0.02)
        raise SystemExit(f"expected another server, or a follower, within {READY_S:g} s, got {server}")

    def end(self) -> None:
        """Whoever is left."""
        for process in [self._controller, *(process for _, process in self._servers.values())]:
            process.kill()
            process.wait()


def arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--kills", type=int, default=20)
    parser.add_argument("--how", choices=HOW, default="kill", help="; ".join(f"{n}: {what}" for n, what in HOW.items()))
    parser.add_argument("--size", type=int, default=100_000, help="float32 values")
    parser.add_argument("--seed", type=int, default=1)
    parser.add_argument("--at", default="127.0.0.1", help="this host, as servers reach it")
    parser.add_argument("--hosts", default="127.0.0.1", help="of servers: three, with commas, or this one")
    parser.add_argument("--on", default="", help="begins the command of a server; {host} is its host")
    parser.add_argument("--cut", default="", help="a command")
    parser.add_argument("--mend", default="", help="a command")
    return parser.parse_args()


def main() -> None:
    given, steps = arguments(), []  # (began, ended)
    with tempfile.TemporaryDirectory() as folder:
        cluster = Cluster(given, folder)
        os.environ["PS_CONTROLLER"] = cluster.address
        try:
            with ps.connect() as client, ThreadPoolExecutor(1) as thread:
                client.register({"w": np.zeros(given.size, np.float32)})
                one = {"w": np.ones(given.size, np.float32)}
                striking = thread.submit(cluster.strike)
                while not striking.done():
                    began = time.monotonic()
                    client.push_pull(one)
                    steps.append((began, time.monotonic()))
                client.barrier()
                wrong = client.pull()["w"] - len(steps)
        finally:
            cluster.end()
    began_S, ended_S = np.array(steps).T
    strike_K = np.array(striking.result())
    gap_K = ended_S[np.searchsorted(began_S, strike_K)] - strike_K
    p50, p95 = np.percentile(gap_K, [50, 95])
    seconds = {"p50": p50, "p95": p95, "largest": gap_K.max(), "a step": np.median(ended_S - began_S)}
    told = {name: round(float(value), 4) for name, value in seconds.items()}
    counts = {"kills": len(strike_K), "pushes": len(steps), "wrong values": int(np.count_nonzero(wrong))}
    print(json.dumps({"how": given.how} | counts | {"seconds": told}))


if __name__ == "__main__":
    main()
