"""Servers and followers as a run's config asks for."""

from __future__ import annotations

import time
from collections.abc import Callable
from pathlib import Path

from ps.buffers import Empty, own_memory
from ps.checkpoint.series import Series
from ps.checkpoint.store import Store
from ps.checkpoint.writer import Writer
from ps.config import RunConfig
from ps.consistency import Gather
from ps.metrics import Metrics
from ps.server.checkpoint.restore import Source
from ps.server.core.ledger import Ledger
from ps.server.core.log_records import Commit, Record
from ps.server.core.shard import Shard
from ps.server.replay_log.format import Header
from ps.server.replay_log.writer import Recorder
from ps.server.replication.follower import Follower
from ps.server.runtime import Server
from ps.server.storage.values import Values
from ps.transport.base import Message
from ps.types import PeerId


def build_shard(config: RunConfig, shard: int, ledger: Ledger | None = None) -> Shard:
    """The shard of this number, empty but for what is in the ledger."""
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
    files_at_once: bool = False,
    led: Follower | None = None,
    empty: Empty = own_memory,
) -> Server:
    """The server that holds the shard of this number, empty; with a follower beside it where one is asked for.

    record: the folder where it writes down what it applies. files_at_once: checkpoints are there before time goes on.
    led: a follower that leads from now on. empty: makes the arrays of its pools. Raises: ConfigError when the recording
    cannot be made, or the checkpoint not be read that the run goes on from.
    """
    writer = None if config.checkpoint_dir is None else Writer(config.checkpoint_dir, files_at_once)
    source = None
    if config.checkpoint_dir is not None and config.resume.isdecimal():
        store = Store(config.checkpoint_dir)
        source = Source(store, Series(store).open(int(config.resume)), config.workers)
    metrics = Metrics()
    metrics.traces = config.trace
    return Server(
        build_shard(config, shard, None if led is None else led.ledger),
        job,
        send,
        metrics,
        follower=build_follower(config) if follower else None,
        defer=defer,
        watch=watch,
        clip_value=config.clip_value,
        codecs=config.codecs(),
        clock=clock,
        recorder=None if record is None else Recorder(record, Header(shard, job.hex(), config)),
        writer=writer,
        source=source,
        led=led,
        empty=empty,
        seed=config.seed or 0,
    )


def build_follower(config: RunConfig, empty: Empty = own_memory) -> Follower:
    """A follower for one of its shards."""
    decision = config.model().commit(config.workers)
    gathers = isinstance(decision, Gather)
    keeps = config.keep_versions and isinstance(decision, Gather) and decision.by == "clock"
    values = Values(config.rule(), gathers, keeps, config.clip_value, config.codecs(), empty, config.seed or 0)
    return Follower(config.workers, values)
