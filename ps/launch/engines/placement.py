"""Where each process of a run goes, and all that it takes to run there what would run here."""

from __future__ import annotations

import os
import sys
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager
from dataclasses import replace

from ps.config import RunConfig
from ps.control.addresses import is_loopback
from ps.errors import ConfigError
from ps.launch.engines import relay
from ps.launch.engines.base import Asked, Engine, host_of
from ps.launch.engines.host_probe import Host, survey
from ps.launch.engines.kubernetes import Kubernetes
from ps.launch.engines.mpi import Mpi
from ps.launch.engines.ray import Ray
from ps.launch.engines.slurm import Slurm
from ps.launch.engines.spark import Spark
from ps.launch.engines.ssh import Ssh
from ps.launch.options import Place, RunOptions
from ps.transport.key import hidden_key

ENGINES: dict[str | None, Callable[[Asked], Engine]] = {
    "ssh": Ssh,
    "slurm": Slurm,
    "mpi": Mpi,
    "kubernetes": Kubernetes,
    "ray": Ray,
    "spark": Spark,
}
RELAY = (sys.executable, "-I", "-S", relay.__file__)


def engine_of(options: RunOptions, workers: int) -> Engine:
    """Raises: ConfigError."""
    if options.engine is not None:
        made: Engine = options.engine(Asked(options.hosts, options.engine_args, workers))
        return made
    if options.on not in ENGINES:
        raise ConfigError(f"--on: expected ssh, slurm, mpi, kubernetes, ray or spark, got {options.on!r}")
    if options.hosts is not None and options.on not in ("ssh", "mpi"):
        raise ConfigError(f"--hosts: expected none, as {options.on} chooses its machines, got {options.hosts!r}")
    return ENGINES[options.on](Asked(options.hosts, options.engine_args, workers))


@contextmanager
def placed(options: RunOptions) -> Iterator[RunOptions]:
    """The same run, on the hosts of its engine; all that it does not say stays as it is on this machine.

    Without a key of the user's it gets one of its own, as others may be in that network. Raises: ConfigError.
    """
    config, _ = options.check()
    flag, needed = f"--on {options.on}", [os.getcwd(), *([] if options.module else [os.path.abspath(options.script)])]
    with closing(engine_of(options, config.workers)) as engine:
        own, found = survey(flag, engine, needed if options.engine is None else [])
        key = options.key
        if key is None and not is_loopback(own):
            key = hidden_key()
        yield replace(options, key=key, place=Placing(config, engine, own, found))


class Placing:
    """Gives the place of each process by its name."""

    def __init__(self, config: RunConfig, engine: Engine, own: str, found: dict[str, Host]) -> None:
        self._engine, self._own, self._found = engine, own, found
        machines = [found[host_of(engine, rank)].address for rank in range(config.workers)]
        self._machines = machines  # of each worker: two names may mean one

    def __call__(self, name: str) -> Place:
        kind, _, number = name.partition(" ")
        if kind == "controller":
            return Place((), self._own)
        host = self._found[host_of(self._engine, int(number))]
        command = (*RELAY, *self._engine.command(host.name), relay.MARK)
        address = self._engine.address(host.name) if isinstance(self._engine, Kubernetes) else host.address
        return Place(command, address, self._worker(int(number), host) if kind == "worker" else {})

    def _worker(self, rank: int, host: Host) -> dict[str, str]:
        """What a worker knows of its host."""
        count = self._machines.count(host.address)
        env = {"PS_LOCAL_RANK": str(self._machines[:rank].count(host.address)), "PS_LOCAL_SIZE": str(count)}
        if "OMP_NUM_THREADS" not in os.environ:
            env["OMP_NUM_THREADS"] = str(max(1, host.cores // count))
        return env
