"""Large clusters without payload: the cores of workers and servers, event by event, no threads, no arrays of values.

A slice has a size and no bytes; a worker is a generator that goes through a training loop as `ps.worker.runtime` does:
compute, then `push_pull`. What is sent when, under which header, in which parts, is what runtimes and scripts of
`ps.sim.loop` would send; tests hold both to the same times.
"""

from __future__ import annotations

import gc
from collections.abc import Iterator
from contextlib import contextmanager
from random import Random

from ps.config import RunConfig
from ps.errors import ConfigError
from ps.sim.network import Network
from ps.sim.peers import ShardPeer, WorkerPeer
from ps.sim.scale_context import Outcome, Profile, ScaleContext, Watch, keyspace_of

__all__ = ["Cluster", "Outcome", "Profile", "keyspace_of", "random_of", "simulate"]


def simulate(
    config: RunConfig,
    profile: Profile,
    network: Network,
    clocks: int,
    seed: int = 0,
    watch: Watch | None = None,
) -> Outcome:
    """Runs `clocks` (>= 1) steps of every worker. Same arguments, same outcome. `watch(shard, record)` sees all logs.

    Raises: ConfigError naming what makes no sense.
    """
    if clocks < 1:
        raise ConfigError(f"clocks: expected at least 1, got {clocks}")
    cadence = config.model().cadence
    if cadence.fragments > 1 or cadence.overlap:
        raise ConfigError(
            f"consistency: expected fragments=1 and overlap=0 where values are left out, got {config.consistency}; "
            "with values there are both"
        )
    return Cluster(config, profile, network, clocks, seed, watch).run()


def random_of(seed: int, rank: int) -> Random:
    """The random numbers of one rank."""
    return Random((seed << 20) + rank)


@contextmanager
def _without_collector() -> Iterator[None]:
    """Nothing here makes cycles, and walking all that is alive again and again takes a fifth of the time."""
    was_on = gc.isenabled()
    gc.disable()
    try:
        yield
    finally:
        if was_on:
            gc.enable()


class Cluster(ScaleContext):
    """All peers and what is under way between them."""

    def __init__(
        self, config: RunConfig, profile: Profile, network: Network, clocks: int, seed: int, watch: Watch | None
    ) -> None:
        super().__init__(config, profile, network, clocks, watch)
        self.servers = [ShardPeer(self, shard) for shard in range(config.servers)]
        self.workers = [WorkerPeer(self, rank, random_of(seed, rank), self.servers) for rank in range(config.workers)]

    def run(self) -> Outcome:
        for worker in self.workers:
            self.at(0.0, worker.go_on)
        with _without_collector():
            self.run_out()
        for worker in self.workers:
            assert worker.is_over, f"worker {worker.session.rank} waits for ever, at {self.now} s"
        self.outcome.bytes = self.wires.bytes
        return self.outcome
