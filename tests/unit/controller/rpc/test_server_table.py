"""Assignment of primaries and followers, and eviction of unresponsive servers."""

from __future__ import annotations

import pytest

from ps.config import RunConfig
from ps.control.handshake import Hello
from ps.controller.core.replica_roles import ReplicaRoles
from ps.controller.rpc.connection import ControlConnection
from ps.controller.rpc.server_table import LEASE_DECAY_S, LEASE_S_MAX, ServerTable
from ps.types import PeerId, server_peer


class ReplicatedShards:
    """Two shards with a primary and a follower each. Only the follower of shard 0 is synced."""

    def __init__(self) -> None:
        self.routes: dict[PeerId, ControlConnection] = {}
        config = RunConfig.check({"servers": 2, "replicas": 2})
        self.roles = ReplicaRoles()
        self.servers = ServerTable(config, self.roles, self.routes, 1.5)
        self.servers.check_heartbeats(0.0)  # the first heartbeat check
        for shard in (0, 1):
            self.routes[server_peer(shard)] = self._connect(shard, follows=False)
            self.servers.addresses[shard] = f"tcp://127.0.0.1:{7000 + shard}"
            self.servers.followers[shard] = self._connect(shard, follows=True)
            replica_id = self.roles.add_follower(shard)
            if shard == 0:
                self.roles.mark_synced(shard, replica_id)

    def _connect(self, shard: int, follows: bool) -> ControlConnection:
        connection = ControlConnection(0)
        connection.shard, connection.is_follower = shard, follows
        return connection

    def evicted(self, *responsive: ControlConnection, until: float = 2.0) -> list[ControlConnection]:
        """Return the servers that are evicted if only the `responsive` ones send heartbeats."""
        now, evicted = 0.0, list[ControlConnection]()
        while now < until:
            now += 0.25
            for connection in responsive:
                connection.on_frame(now, is_ping=False)
            evicted += [connection for connection in self.servers.check_heartbeats(now) if connection not in evicted]
        return evicted


def test_silent_primary_is_evicted_only_if_follower_is_synced_and_responsive() -> None:
    shards = ReplicatedShards()
    primaries, followers = [shards.routes[server_peer(shard)] for shard in (0, 1)], shards.servers.followers
    assert shards.evicted(followers[0], followers[1], until=1.5) == []
    assert shards.evicted(followers[0], followers[1]) == [primaries[0]]  # shard 1 has no synced follower


def test_isolated_controller_evicts_no_server() -> None:
    shards = ReplicatedShards()
    assert shards.evicted(*shards.routes.values(), *shards.servers.followers.values()) == []
    assert not any(shards.servers.check_heartbeats(quarter / 4) for quarter in range(9, 40))
    primary, evictions = shards.routes[server_peer(0)], {}
    for now in (quarter / 4 for quarter in range(40, 60)):  # its follower gets time to return too
        primary.on_frame(now, is_ping=False)
        evictions[now] = shards.servers.check_heartbeats(now)
    assert not evictions[12.0] and evictions[14.0] == [shards.servers.followers[0]]


def test_controller_suspension_evicts_no_server() -> None:
    shards = ReplicatedShards()
    assert shards.evicted(*shards.routes.values(), *shards.servers.followers.values()) == []
    assert shards.servers.check_heartbeats(500.0) == [] and shards.servers.check_heartbeats(501.0) == []


def test_false_eviction_doubles_heartbeat_timeout() -> None:
    shards = ReplicatedShards()
    [slow, *_] = shards.evicted(*shards.routes.values())
    for _ in range(3):
        shards.servers.on_late_frame(slow)
    assert shards.servers.lease_s == 3.0  # doubled once per server
    for connection in shards.servers.evicted * 3:
        connection.was_slow = False
        shards.servers.on_late_frame(connection)
    assert shards.servers.lease_s == LEASE_S_MAX
    leases = []
    for period in range(10):
        shards.servers.check_heartbeats(100.0 + period * LEASE_DECAY_S)
        leases.append(shards.servers.lease_s)
    assert sorted(set(leases)) == [1.5, 2.5, 5.0, 10.0]


def test_false_eviction_never_shortens_a_long_heartbeat_timeout() -> None:
    shards = ReplicatedShards()
    [slow, *_] = shards.evicted(*shards.routes.values())
    shards.servers.lease_s = 30.0
    shards.servers.on_late_frame(slow)
    assert shards.servers.lease_s == 30.0


def test_follower_prefers_shard_with_primary_on_another_machine() -> None:
    shards = ReplicatedShards()
    shards.servers.followers.clear()
    hello = Hello("server", data_address="tcp://127.0.0.1:1", machine="a")
    for shard, machine in enumerate(("a", "b")):
        shards.routes[server_peer(shard)].hello = Hello("server", machine=machine)
    connection = ControlConnection(9)
    connection.hello = hello
    assert shards.servers.assign(connection, hello) == (1, True)
    shards.servers.followers = {0: connection, 1: connection}
    assert shards.servers.assign(connection, hello) is None  # a spare server


def test_replica_ids_are_unique_and_stale_sync_reports_are_ignored() -> None:
    roles = ReplicaRoles()
    first, second = roles.add_follower(0), roles.add_follower(0)
    roles.mark_synced(0, first)  # a late report about the replaced follower
    assert roles.synced == set() and second > first
    with pytest.raises(AssertionError, match="not synced"):
        roles.promote(0)
    roles.mark_synced(0, second)
    assert roles.promote(0) == second == roles.primaries[0]
    assert roles.add_follower(0) > second and roles.synced == set()
