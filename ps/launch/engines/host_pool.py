"""The hosts of a running job: which of them can take processes, as they vanish, return or are added."""

from __future__ import annotations

import os
import queue
import threading
import time
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass

from ps.errors import ConfigError
from ps.launch.engines.base import LauncherBackend, parse_hosts
from ps.launch.engines.host_probe import CONCURRENT_PROBES, ProbedHost, probe_hosts

RETRY_S = 5.0  # interval between probes of an unreachable host, and between reads of the hosts file
LEAVING_S = 60.0  # a host that is shutting down gets no new processes for this long

Probe = tuple[str, dict[str, ProbedHost]]  # the result of `probe_hosts`


@dataclass
class _Subset:
    """Some hosts of a backend, as a backend of their own."""

    engine: LauncherBackend
    hosts: Sequence[str]

    def command(self, host: str) -> list[str]:
        return self.engine.command(host)

    def close(self) -> None:
        """Do nothing, since `engine` owns the resources."""


class HostPool:
    """The listed hosts and their health. Call `poll` regularly, and all methods from one thread.

    Args:
        flag: The prefix of error messages.
        files: Paths that every host must have.
        hosts_file: The value of `--hosts`. If it is a file, it is read again while the job runs.
        needs_all: Whether every host must pass the first probe. Otherwise one is enough.

    Raises:
        ConfigError: Too few hosts pass the probe.
    """

    def __init__(
        self, flag: str, engine: LauncherBackend, files: Sequence[str], hosts_file: str | None, needs_all: bool
    ) -> None:
        self.listed = list(engine.hosts)  # one entry per slot
        self._flag, self._engine, self._files, self._hosts_file = flag, engine, files, hosts_file
        self._notices: list[str] = []
        self._reported: set[str] = set()  # unusable hosts that the user has been told about
        self._leaving_until: dict[str, float] = {}
        self._probing: set[str] = set()
        self._results = queue.SimpleQueue[tuple[str, ProbedHost | str]]()
        self._retry_at = time.monotonic() + RETRY_S
        # this machine's address for the hosts, and the reachable hosts by name
        self.local_address, self.reachable = self._probe(self.listed) if needs_all else self._probe_any()

    @property
    def slots(self) -> list[str]:
        """The slots that can take new processes. Hosts that are shutting down count only if there are no others."""
        slots = [name for name in self.listed if name in self.reachable]
        return [name for name in slots if name not in self._leaving_until] or slots

    def mark_unreachable(self, name: str) -> None:
        """Stop using a host until it passes a probe again."""
        if self.reachable.pop(name, None) is not None:
            self._record(name, f"{name}: Lost the connection to the host.")

    def mark_leaving(self, name: str) -> None:
        """Avoid a host that seems to be shutting down, until it passes a probe `LEAVING_S` later."""
        self._leaving_until[name] = time.monotonic() + LEAVING_S

    def poll(self) -> list[str]:
        """Probe new and unreachable hosts in the background, and return notices about changes."""
        while not self._results.empty():
            name, result = self._results.get()
            self._probing.discard(name)
            if name in self._due_back():
                del self._leaving_until[name]
                self.reachable.pop(name, None)
            self._record(name, result)
        if time.monotonic() >= self._retry_at:
            self._retry_at = time.monotonic() + RETRY_S
            self._read_hosts_file()
            for name in set(self.listed) - (self.reachable.keys() - self._due_back()) - self._probing:
                self._probing.add(name)
                threading.Thread(target=self._probe_one, args=(name, list(self.reachable)), daemon=True).start()
        notices, self._notices = self._notices, []
        return notices

    def _due_back(self) -> set[str]:
        """Return the hosts that have had time to finish shutting down."""
        return {name for name, until in self._leaving_until.items() if until <= time.monotonic()}

    def _record(self, name: str, result: ProbedHost | str) -> None:
        if isinstance(result, ProbedHost):
            self.reachable[name] = result
            self._reported.discard(name)
            self._notices.append(f"Host {name} is available.")
        elif name not in self._reported:
            self._reported.add(name)
            self._notices.append(f"{result.rstrip('.')}. Trying it again every {RETRY_S:g} s.")

    def _read_hosts_file(self) -> None:
        if self._hosts_file is not None and os.path.isfile(self._hosts_file):
            try:
                self.listed = parse_hosts(self._hosts_file)
                self._reported.discard(self._hosts_file)
            except ConfigError as error:  # perhaps half written; the previous list stays
                self._record(self._hosts_file, str(error))

    def _probe(self, names: Sequence[str]) -> Probe:
        return probe_hosts(self._flag, _Subset(self._engine, names), self._files)

    def _probe_one(self, name: str, others: Sequence[str]) -> None:
        try:
            address, hosts = self._probe([name])
            if address != self.local_address:  # it also reaches this machine on a network that the others lack
                address, hosts = self._probe([name, *others])
            result = hosts[name] if address == self.local_address else f"{name}: Cannot reach {self.local_address}."
        except (ConfigError, OSError) as error:
            result = str(error)
        self._results.put((name, result))

    def _probe_any(self) -> Probe:
        """Probe each host by itself, and return the result for those that pass."""
        with ThreadPoolExecutor(CONCURRENT_PROBES) as pool:
            futures = {name: pool.submit(self._probe, [name]) for name in dict.fromkeys(self.listed)}
        addresses, hosts = set(), dict[str, ProbedHost]()
        for name, future in futures.items():
            if error := future.exception():
                self._record(name, str(error))
            else:
                addresses.add(future.result()[0])
                hosts |= future.result()[1]
        if not hosts:
            return futures[self.listed[0]].result()  # raises its error
        return (addresses.pop(), hosts) if len(addresses) == 1 else self._probe(list(hosts))
