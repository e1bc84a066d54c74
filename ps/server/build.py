"""Factories that build shards, servers and followers from a run configuration."""

from __future__ import annotations

import time
from collections.abc import Callable
from pathlib import Path

from ps.buffer_pool import Allocator, allocate_private
from ps.checkpoint.background_writer import CheckpointWriter
from ps.checkpoint.numbered_checkpoints import CheckpointSeries
from ps.checkpoint.store import CheckpointStore
from ps.config import RunConfig
from ps.consistency import Gather
from ps.metrics import Metrics
from ps.server.checkpoint.restore import CheckpointReader
from ps.server.core.ledger import Ledger
from ps.server.core.log_records import Commit, Record
from ps.server.core.shard import Shard
from ps.server.replay_log.format import RecordingHeader
from ps.server.replay_log.writer import Recorder
from ps.server.replication.follower import Follower
from ps.server.runtime import Server
from ps.server.storage.values import ParameterStore
from ps.transport.base import Message
from ps.types import PeerId


def build_shard(config: RunConfig, shard: int, ledger: Ledger | None = None) -> Shard:
    """Build the state machine of one shard, starting from `ledger` if given and empty otherwise."""
    plugins = config.model(), config.rule(), config.rates()
    return Shard(shard, config.workers, *plugins, config.keep_versions, ledger, config.parts)


def build_server(
    config: RunConfig,
    shard: int,
    job: bytes,
    send: Callable[[PeerId, Message], None],
    *,
    follower: bool = False,
    defer: Callable[[list[Commit]], None] | None = None,
    watch: Callable[[Record], None] | None = None,
    clock: Callable[[], float] = time.monotonic,
    record: Path | None = None,
    blocking_writes: bool = False,
    promoted: Follower | None = None,
    empty: Allocator = allocate_private,
) -> Server:
    """Build the server for one shard.

    Args:
        config: The run configuration.
        shard: The shard number.
        job: The job id that every message carries.
        send: Sends a message to a peer without blocking.
        follower: Whether to attach an in-process follower.
        defer: Receives commits that the caller will apply later through `Server.finish`. By default they are applied
            immediately.
        watch: Called with every log record.
        clock: The time source for trace spans.
        record: Directory in which to write the server's recording.
        blocking_writes: Whether to write checkpoint files synchronously, as virtual time requires.
        promoted: A follower whose state the server takes over after a failover.
        empty: The allocator for the server's buffer pools.

    Raises:
        ConfigError: The recording cannot be created, or the checkpoint to resume from cannot be read.
    """
    location = config.checkpoint_dir
    writer = None if location is None else CheckpointWriter(location, blocking_writes, config.timeout_s)
    source = None
    if location is not None and config.resume.isdecimal():
        store = CheckpointStore(location, timeout_s=config.timeout_s)
        source = CheckpointReader(store, CheckpointSeries(store).open(int(config.resume)), config.workers, config)
    metrics = Metrics()
    metrics.traces = config.trace
    return Server(
        build_shard(config, shard, None if promoted is None else promoted.ledger),
        job,
        send,
        metrics,
        follower=build_follower(config) if follower else None,
        defer=defer,
        watch=watch,
        clip_value=config.clip_value,
        codecs=config.codecs(),
        clock=clock,
        recorder=None if record is None else Recorder(record, RecordingHeader(shard, job.hex(), config)),
        writer=writer,
        source=source,
        promoted=promoted,
        empty=empty,
        seed=config.seed or 0,
    )


def build_follower(config: RunConfig, empty: Allocator = allocate_private) -> Follower:
    """Build an empty follower for any shard of the run."""
    decision = config.model().commit(config.workers)
    synchronous = isinstance(decision, Gather)
    keep_versions = config.keep_versions and isinstance(decision, Gather) and decision.by == "clock"
    values = ParameterStore(
        config.rule(), synchronous, keep_versions, config.clip_value, config.codecs(), empty, config.seed or 0
    )
    return Follower(config.workers, values)
