"""Backend selection, and assignment of a run's processes to the backend's hosts."""

from __future__ import annotations

import os
import sys
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager
from dataclasses import replace

from ps.config import RunConfig
from ps.control.addresses import is_loopback
from ps.errors import ConfigError
from ps.launch.engines import remote_process_proxy
from ps.launch.engines.base import BackendRequest, LauncherBackend, assign_host
from ps.launch.engines.host_probe import ProbedHost, probe_hosts
from ps.launch.engines.kubernetes import Kubernetes
from ps.launch.engines.mpi import Mpi
from ps.launch.engines.ray import Ray
from ps.launch.engines.slurm import Slurm
from ps.launch.engines.spark import Spark
from ps.launch.engines.ssh import Ssh
from ps.launch.options import ProcessPlacement, RunOptions
from ps.transport.key import hidden_key

ENGINES: dict[str | None, Callable[[BackendRequest], LauncherBackend]] = {
    "ssh": Ssh,
    "slurm": Slurm,
    "mpi": Mpi,
    "kubernetes": Kubernetes,
    "ray": Ray,
    "spark": Spark,
}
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

    If the user supplied no key and traffic leaves this machine, a temporary key is generated.

    Raises:
        ConfigError: The backend cannot start, or a host fails the probe.
    """
    config, _ = options.check()
    flag, required_paths = (
        f"--on {options.on}",
        [os.getcwd(), *([] if options.module else [os.path.abspath(options.script)])],
    )
    with closing(create_backend(options, config.workers)) as engine:
        local_address, hosts = probe_hosts(flag, engine, required_paths if options.engine is None else [])
        key = options.key
        if key is None and not is_loopback(local_address):
            key = hidden_key()
        yield replace(options, key=key, place=ProcessPlacer(config, engine, local_address, hosts))


class ProcessPlacer:
    """A callable that maps a process name, such as "worker 3", to its placement."""

    def __init__(
        self, config: RunConfig, engine: LauncherBackend, local_address: str, hosts: dict[str, ProbedHost]
    ) -> None:
        self._engine, self._local_address, self._hosts = engine, local_address, hosts
        machines = [hosts[assign_host(engine, rank)].address for rank in range(config.workers)]
        self._machines = machines  # address per rank; two host names may refer to one machine

    def __call__(self, name: str) -> ProcessPlacement:
        kind, _, number = name.partition(" ")
        if kind == "controller":
            return ProcessPlacement((), self._local_address)
        host = self._hosts[assign_host(self._engine, int(number))]
        command = (*RELAY_COMMAND, *self._engine.command(host.name), remote_process_proxy.SEPARATOR)
        address = self._engine.address(host.name) if isinstance(self._engine, Kubernetes) else host.address
        return ProcessPlacement(command, address, self._worker_env(int(number), host) if kind == "worker" else {})

    def _worker_env(self, rank: int, host: ProbedHost) -> dict[str, str]:
        """Return a worker's host-specific variables: local rank, local size and thread count."""
        count = self._machines.count(host.address)
        env = {"PS_LOCAL_RANK": str(self._machines[:rank].count(host.address)), "PS_LOCAL_SIZE": str(count)}
        if "OMP_NUM_THREADS" not in os.environ:
            env["OMP_NUM_THREADS"] = str(max(1, host.cores // count))
        return env
