"""Payload-free simulation of large clusters, using the real worker and server cores without threads or arrays.

A slice has a size but no contents. Each worker is a generator that computes and then calls `push_pull`, like
`ps.worker.runtime`. The timing, batching and chunking of messages match the full simulator in `ps.sim.simulator`, and
tests check that both give the same times.
"""

from __future__ import annotations

import gc
from collections.abc import Iterator
from contextlib import contextmanager
from random import Random

from ps.config import RunConfig
from ps.errors import ConfigError
from ps.sim.network import Network
from ps.sim.scale_context import Outcome, Profile, ScaleContext, Watch, keyspace_of
from ps.sim.scale_peers import ShardPeer, WorkerPeer

__all__ = ["Cluster", "Outcome", "Profile", "Watch", "keyspace_of", "random_of", "simulate"]


def simulate(
    config: RunConfig,
    profile: Profile,
    network: Network,
    clocks: int,
    seed: int = 0,
    watch: Watch | None = None,
) -> Outcome:
    """Simulate a training run without payloads and return its timing. The result is deterministic.

    Args:
        config: The run configuration.
        profile: The model's parameter shapes and the workers' compute times.
        network: The cost model for transmission and computation.
        clocks: The number of steps per worker, at least 1.
        seed: The seed for compute times.
        watch: Called as `watch(shard, record)` for every log record.

    Raises:
        ConfigError: An argument is invalid, or the consistency model uses `fragments` or `overlap`.
    """
    if clocks < 1:
        raise ConfigError(f"clocks: expected at least 1, got {clocks}")
    cadence = config.model().cadence
    if cadence.fragments > 1 or cadence.overlap:
        raise ConfigError(
            f"consistency: expected fragments=1 and overlap=0 in a payload-free simulation, got {config.consistency}. "
            "Use LocalCluster(seed=...) to simulate these options."
        )
    return Cluster(config, profile, network, clocks, seed, watch).run()


def random_of(seed: int, rank: int) -> Random:
    """Return the random number generator for one worker's compute times."""
    return Random((seed << 20) + rank)


@contextmanager
def _gc_disabled() -> Iterator[None]:
    """Disable garbage collection: the simulation creates no cycles, and collection would take a fifth of its time."""
    was_on = gc.isenabled()
    gc.disable()
    try:
        yield
    finally:
        if was_on:
            gc.enable()


class Cluster(ScaleContext):
    """A payload-free cluster of simulated servers and workers."""

    def __init__(
        self, config: RunConfig, profile: Profile, network: Network, clocks: int, seed: int, watch: Watch | None
    ) -> None:
        super().__init__(config, profile, network, clocks, watch)
        self.servers = [ShardPeer(self, shard) for shard in range(config.servers)]
        self.workers = [WorkerPeer(self, rank, random_of(seed, rank), self.servers) for rank in range(config.workers)]

    def run(self) -> Outcome:
        """Run every worker to completion and return the measurements."""
        for worker in self.workers:
            self.at(0.0, worker.resume)
        with _gc_disabled():
            self.run_out()
        for worker in self.workers:
            assert worker.is_finished, f"Worker {worker.session.rank} is blocked forever at {self.now} s"
        self.outcome.bytes = self.wires.bytes
        return self.outcome
