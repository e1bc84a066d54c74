"""Main loop of a follower, which replicates a shard's primary until it is promoted."""

from __future__ import annotations

import time
from contextlib import suppress
from functools import partial

from ps import wire
from ps.cluster.join_cluster import ClusterDriver
from ps.control.handshake import ControlWelcome
from ps.errors import FrameError, OutboxFull
from ps.launch.process.server_stop_signals import SignalWatcher
from ps.messages import Probe, Promote, ReplicationAck, ReplicationEntry, SyncRequest
from ps.server.build import build_follower, build_server
from ps.server.replication.stream import ReplicationReceiver
from ps.server.runtime import Server
from ps.transport.base import Message, Unreachable
from ps.types import CONTROLLER, PeerId, server_peer
from ps.web.probes import ProcessProbes

SYNC_RETRY_S = 0.2  # retry interval for the initial sync request
IDLE_S = 0.5


def run_follower(
    driver: ClusterDriver, welcome: ControlWelcome, signals: SignalWatcher | None, probes: ProcessProbes
) -> Server | None:
    """Replicate the primary until failover and return the promoted server, or None if this process must stop first."""
    shard, config = welcome.shard, welcome.config
    primary, requested_at = server_peer(shard), 0.0
    receiver = ReplicationReceiver(shard, welcome.seat, partial(build_follower, config, driver.empty))
    driver.set_address(PeerId(f"follower:{welcome.seat}"))
    driver.follow_primary(shard, welcome.servers[shard])
    not_ready = partial(_not_ready_reason, receiver)
    probes.mark_joined(f"follower of server {shard}", unready_reason=not_ready, idle_s=lambda: driver.link.idle_s)
    early: list[tuple[PeerId, Message]] = []  # from workers that learned of the failover before this server
    while not (signals is not None and signals.received) and not _should_exit(driver, primary, config.timeout_s):
        driver.link.mark_alive()
        if receiver.follower is None and time.monotonic() - requested_at > SYNC_RETRY_S:
            requested_at = time.monotonic()
            _send_to_primary(driver, shard, receiver.sync_request())
        item = driver.transport.recv(SYNC_RETRY_S if receiver.follower is None else IDLE_S)
        if item is None:
            continue
        sender, message = item
        try:
            first, *rest = wire.decode(message.header, welcome.job)
        except FrameError:  # not from a member of this job
            message.release()
            continue
        if sender not in (CONTROLLER, primary):
            early.append(item)
            continue
        if isinstance(first, Promote):
            assert receiver.follower is not None, "promoted before the initial sync"
            driver.become_primary(shard)
            server = build_server(config, shard, welcome.job, driver.send_nowait, promoted=receiver.follower)
            for peer, pending in [(CONTROLLER, Message(wire.encode(welcome.job, *rest))), *early]:
                server.receive(peer, pending, time.monotonic())
            return server
        if isinstance(first, ReplicationEntry):
            _send_to_primary(driver, shard, receiver.receive(first, message.buffers))
        message.release()
    return None


def _not_ready_reason(receiver: ReplicationReceiver) -> str:
    return "" if receiver.is_synced else "initial sync is not complete"


def _should_exit(driver: ClusterDriver, primary: PeerId, timeout_s: float) -> bool:
    """Return whether the follower should exit.

    After losing the controller, it exits once the primary is unreachable too. If the controller may restart, it first
    waits `timeout_s`.
    """
    if driver.end is None or not driver.end.lost:
        return driver.end is not None
    if driver.link.outage.is_partitioned:
        return False
    try:
        driver.send_nowait(primary, Message(wire.encode(driver.transport.job, Probe(0))))  # connectivity check
    except Unreachable:
        return not driver.end.may_reconnect or time.monotonic() - driver.ended_at > timeout_s
    except OutboxFull:
        pass
    return False


def _send_to_primary(driver: ClusterDriver, shard: int, body: SyncRequest | ReplicationAck) -> None:
    """Send a message to the primary, ignoring failures. A lost message is detected later as a sequence gap."""
    with suppress(Unreachable, OutboxFull):
        driver.send_nowait(server_peer(shard), Message(wire.encode(driver.transport.job, body)))
