"""The faults of the soak test, and their repairs."""

from __future__ import annotations

import math
import random
import sched
import signal
import time
from collections.abc import Callable

from benchmarks.emulated_hosts import EmulatedHosts, send_signal
from benchmarks.soak import storage
from benchmarks.soak.oracle import Outage

LAUNCHER = "h1"
HOSTS = 5  # in the job at the start, the launcher's included
GRACE_S = 30.0  # from SIGTERM until the host is switched off
REBOOT_S = 30.0
STORAGE_ERRORS_S = 45.0
# The schedule repeats. Each round retires one host and adds one.
SCHEDULE = ("kill-host", "cut-15", "sigterm-host", "new-host", "cut-120", "storage", "kill-worker", "kill-server")


class Faults:
    """The hosts of a job and the faults that hit them. Call `repair_due` regularly.

    Args:
        log: Receives a description of each fault and repair.
    """

    def __init__(self, hosts: EmulatedHosts, seed: int, log: Callable[[str], None]) -> None:
        self._hosts, self._random, self._log = hosts, random.Random(seed), log
        self._repairs = sched.scheduler()
        self._listed: list[str] = []
        self._shutdowns = 0
        self.outages: list[Outage] = []

    def inject(self, kind: str) -> None:
        """Inject a fault of `SCHEDULE` into a random host that is up, other than the launcher's."""
        down = {outage.host for outage in self.outages if outage.end > time.monotonic()}
        hosts = [name for name in self._listed if name not in {*down, LAUNCHER}]
        host = self._random.choice(hosts)
        actions: dict[str, Callable[[], None]] = {
            "kill-host": lambda: self._crash(host),
            "kill-worker": lambda: self._kill(hosts, "train.py"),
            "kill-server": lambda: self._kill(hosts, "ps.launch.server"),
            "cut-15": lambda: self._cut(host, 15),
            "cut-120": lambda: self._cut(host, 120),
            "sigterm-host": lambda: self._shut_down(host),
            "new-host": self.add_host,
            "storage": self._fail_storage,
        }
        actions[kind]()

    def repair_due(self) -> None:
        self._repairs.run(blocking=False)

    def add_host(self) -> None:
        """Boot another host and add it to the hosts file."""
        self._listed.append(host := f"h{len(self._listed) + 1}")
        self._log(f"add {host}")
        self._hosts.boot(host)
        self.outages.append(Outage(host, -math.inf, time.monotonic()))
        with (self._hosts.folder / "hosts.txt").open("a") as file:
            file.write(f"{host}\n")

    def _later(self, delay_s: float, description: str, action: Callable[[], object]) -> None:
        self._repairs.enter(delay_s, 0, self._log, (description,))
        self._repairs.enter(delay_s, 1, action)

    def _begin_outage(self, host: str, seconds: float, description: str) -> None:
        self._log(description)
        self.outages.append(Outage(host, time.monotonic(), time.monotonic() + seconds))

    def _crash(self, host: str) -> None:
        self._begin_outage(host, REBOOT_S, f"kill {host}")
        self._hosts.power_off(host)
        self._later(REBOOT_S, f"boot {host}", lambda: self._hosts.boot(host))

    def _cut(self, host: str, seconds: float) -> None:
        self._begin_outage(host, seconds, f"cut {host} for {seconds:g} s")
        self._hosts.netlab("cut", host)
        self._later(seconds, f"mend {host}", lambda: self._hosts.netlab("mend", host))

    def _shut_down(self, host: str) -> None:
        """Preempt a host for good. Every other time, SIGTERM also ends its SSH sessions."""
        self._shutdowns += 1
        spares_ssh = self._shutdowns % 2 == 1
        self._begin_outage(host, math.inf, f"SIGTERM to all processes of {host}{' but sshd' * spares_ssh}")
        for pid, command in self._hosts.processes(host).items():
            if "python" in command[0] or (command[0].startswith("sshd") and not spares_ssh):
                send_signal(pid, signal.SIGTERM)
        self._later(GRACE_S, f"switch off {host}", lambda: self._hosts.power_off(host))

    def _kill(self, hosts: list[str], program: str) -> None:
        processes = [(host, *process) for host in hosts for process in self._hosts.processes(host).items()]
        victims = [(host, pid) for host, pid, command in processes if any(arg.endswith(program) for arg in command)]
        host, pid = self._random.choice(victims)
        self._log(f"kill {program} on {host}")
        send_signal(pid, signal.SIGKILL)

    def _fail_storage(self) -> None:
        self._log(f"fail storage requests for {STORAGE_ERRORS_S:g} s")
        (flag := self._hosts.folder / storage.FAILING).touch()
        self._later(STORAGE_ERRORS_S, "repair the storage", lambda: flag.unlink(missing_ok=True))
