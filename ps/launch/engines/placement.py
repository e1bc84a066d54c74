"""Backend selection, and assignment of a run's processes to the backend's hosts."""

from __future__ import annotations

import os
import signal
import sys
from collections import Counter
from collections.abc import Callable, Collection, Iterator, Sequence
from contextlib import closing, contextmanager
from dataclasses import replace

from ps.config import RunConfig
from ps.control.addresses import is_loopback
from ps.errors import ConfigError
from ps.launch.engines import remote_process_proxy
from ps.launch.engines.base import BackendRequest, LauncherBackend, assign_host
from ps.launch.engines.host_pool import HostPool
from ps.launch.engines.host_probe import ProbedHost
from ps.launch.engines.kubernetes import Kubernetes
from ps.launch.engines.mpi import Mpi
from ps.launch.engines.ray import Ray
from ps.launch.engines.slurm import Slurm
from ps.launch.engines.spark import Spark
from ps.launch.engines.ssh import Ssh
from ps.launch.job.placer import Placer
from ps.launch.job.restarts import is_elastic
from ps.launch.job.scaling import worker_count
from ps.launch.options import ProcessPlacement, RunOptions
from ps.launch.process.supervisor import ProcessExit
from ps.transport.key import hidden_key

ENGINES: dict[str | None, Callable[[BackendRequest], LauncherBackend]] = {
    "ssh": Ssh,
    "slurm": Slurm,
    "mpi": Mpi,
    "kubernetes": Kubernetes,
    "ray": Ray,
    "spark": Spark,
}
# The other backends reserve one slot per worker, with resources or data that only this worker may use.
SHARED_HOST_ENGINES = ("ssh", "slurm", "mpi")
RELAY_COMMAND = (sys.executable, "-I", "-S", remote_process_proxy.__file__)


def create_backend(options: RunOptions, workers: int) -> LauncherBackend:
    """Create the backend selected by `--on`. Raise ConfigError if the options are invalid or it cannot start."""
    if options.engine is not None:
        engine: LauncherBackend = options.engine(BackendRequest(options.hosts, options.engine_args, workers))
        return engine
    if options.on not in ENGINES:
        raise ConfigError(f"--on: expected ssh, slurm, mpi, kubernetes, ray or spark, got {options.on!r}")
    if options.hosts is not None and options.on not in ("ssh", "mpi"):
        raise ConfigError(f"--hosts: Cannot be combined with --on {options.on}, which allocates its own hosts.")
    return ENGINES[options.on](BackendRequest(options.hosts, options.engine_args, workers))


@contextmanager
def place_on_hosts(options: RunOptions) -> Iterator[RunOptions]:
    """Start the backend, probe its hosts and yield a copy of `options` that places processes on them.

    Its `place` is a `ProcessPlacer`. If the user supplied no key and traffic leaves this machine, a temporary key
    is generated.

    Raises:
        ConfigError: The backend cannot start, or a host fails the probe. For an elastic job, one host is enough.
    """
    config, _ = options.check()
    paths = [os.getcwd(), *([] if options.module else [os.path.abspath(options.script)])]
    can_move = options.engine is None and options.on in SHARED_HOST_ENGINES
    with closing(create_backend(options, config.workers)) as engine:
        needs_all = not (can_move and is_elastic(config))
        pool = HostPool(f"--on {options.on}", engine, paths if options.engine is None else [], options.hosts, needs_all)
        key = options.key
        if key is None and not is_loopback(pool.local_address):
            key = hidden_key()
        yield replace(options, key=key, place=ProcessPlacer(config, engine, pool, can_move, options.is_torchrun))


def contiguous_host(hosts: Sequence[str], rank: int, workers: int) -> str:
    """Return a rank's host if each one gets consecutive ranks, so that `rank % devices` selects distinct devices."""
    return hosts[rank * len(hosts) // workers]


class ProcessPlacer(Placer):
    """A placer for the hosts of a backend. It starts round-robin, and replaces processes on the least loaded host.

    Args:
        is_contiguous: Give each host consecutive ranks instead, as torchrun does.
    """

    def __init__(
        self, config: RunConfig, engine: LauncherBackend, pool: HostPool, can_move: bool, is_contiguous: bool = False
    ) -> None:
        super().__init__(self)
        self.can_move, self._is_contiguous = can_move, is_contiguous
        self._config, self._engine, self._pool = config, engine, pool
        self._previous: dict[str, str] = {}  # ended process -> its last host
        self._local_ranks: dict[str, tuple[str, int]] = {}  # running worker -> (address, local rank)
        self._is_first_start = True  # until a process ends

    @property
    def hosts(self) -> list[str]:
        return self._pool.slots

    @property
    def has_free_slot(self) -> bool:
        return self.can_move and bool(Counter(self.hosts) - self._count("worker"))

    def __call__(self, name: str) -> ProcessPlacement:
        if name == "controller":
            return ProcessPlacement((), self._pool.local_address)
        return self._place_on(name, self._choose(name, ()))

    def acquire(self, name: str, host: str | None = None, avoid: Collection[str] = ()) -> ProcessPlacement | None:
        if not self.hosts:
            return None
        host = host or self._choose(name, avoid)
        if host not in self._pool.reachable:
            return None
        placement = self._place_on(name, host)
        self.assigned[name] = host
        if name.startswith("worker"):
            self._local_ranks[name] = self._pool.reachable[host].address, int(placement.env["PS_LOCAL_RANK"])
        return placement

    def release(self, exit: ProcessExit) -> bool:
        host = self._previous[exit.name] = self.assigned.pop(exit.name)
        self._local_ranks.pop(exit.name, None)
        self._is_first_start = False
        if is_lost := exit.tail[-1:] == [remote_process_proxy.DISCONNECTED_MARKER]:
            self._pool.mark_unreachable(host)
        elif self.can_move and not exit.requested and exit.shell_code in (128 + signal.SIGTERM, os.EX_CONFIG):
            self._pool.mark_leaving(host)
        return is_lost

    def reset(self) -> None:
        for record in (self.assigned, self._previous, self._local_ranks):
            record.clear()

    def poll(self) -> list[str]:
        return self._pool.poll()

    def _count(self, kind: str) -> Counter[str]:
        return Counter(host for name, host in self.assigned.items() if name.startswith(kind))

    def _choose(self, name: str, avoid: Collection[str]) -> str:
        kind, _, number = name.partition(" ")
        if not self.can_move:
            return assign_host(self._engine, int(number))
        hosts = self.hosts
        if self._is_contiguous and kind == "worker":
            return contiguous_host(hosts, int(number), self._config.workers)
        slots, load = Counter(hosts), self._count(kind)
        if kind == "server" and self._config.replicas > 1:  # a shard's copies need different hosts, whatever their size
            slots = Counter(slots.keys())
        preferred = self._previous.get(name) or hosts[int(number) % len(hosts)]  # server i shares worker i's host

        def cost(host: str) -> tuple[bool, int, bool]:
            return self._pool.reachable[host].address in avoid, load[host] // slots[host], host != preferred

        return min(slots, key=cost)

    def _place_on(self, name: str, host_name: str) -> ProcessPlacement:
        host = self._pool.reachable[host_name]
        command = (*RELAY_COMMAND, *self._engine.command(host.name), remote_process_proxy.SEPARATOR)
        address = self._engine.address(host.name) if isinstance(self._engine, Kubernetes) else host.address
        env = self._worker_env(host) if name.startswith("worker") else {}
        if self.can_move and not self._is_first_start:  # another host is quicker than retrying one that may be dead
            env[remote_process_proxy.ATTEMPTS_VARIABLE] = "1"
        return ProcessPlacement(command, address, env)

    def _worker_env(self, host: ProbedHost) -> dict[str, str]:
        """Return a worker's local rank, local size and thread count. Two host names may refer to one machine."""
        slots = [self._pool.reachable[name].address for name in self.hosts]
        workers = worker_count(self._config, len(slots))
        taken = {rank for address, rank in self._local_ranks.values() if address == host.address}
        size = max(sum(slots[rank % len(slots)] == host.address for rank in range(workers)), len(taken) + 1)
        env = {"PS_LOCAL_RANK": str(min(set(range(size)) - taken)), "PS_LOCAL_SIZE": str(size)}
        if "OMP_NUM_THREADS" not in os.environ:
            env["OMP_NUM_THREADS"] = str(max(1, host.cores // size))
        return env
