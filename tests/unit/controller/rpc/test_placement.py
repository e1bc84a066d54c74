"""From any order of arrival, replicas end up on two hosts each, and a server range ends up balanced."""

from __future__ import annotations

import random
from collections import Counter

import pytest

from ps.config import RunConfig
from ps.control.handshake import Hello
from ps.controller.core.replica_roles import ReplicaRoles
from ps.controller.rpc.connection import ControlConnection
from ps.controller.rpc.placement import Placement
from ps.controller.rpc.server_table import ServerTable
from ps.types import server_peer


class Pool:
    """Server processes that join, are evicted and rejoin. A follower is synchronized at once."""

    def __init__(self, seed, **options):
        self.routes, self.roles, self.spares, self.random = {}, ReplicaRoles(), [], random.Random(seed)
        self.servers = ServerTable(RunConfig.check({"replicas": 2} | options), self.roles, self.routes, 1.5)
        self.placement, self.evictions = Placement(self.servers), 0

    def evict(self, connection, rejoins=True):
        follower = self.servers.followers.pop(connection.shard)
        self.roles.remove_follower(connection.shard)
        if not connection.is_follower:
            follower.is_follower, self.routes[server_peer(follower.shard)] = False, follower
        self.spares += [connection.host] * rejoins
        self.evictions += 1

    def join(self, host):
        connection = ControlConnection(0)
        connection.hello = Hello("server", host=host, machine=host, memory_available=0, pid_namespace="")
        if vacant := self.servers.shards_without_primary():
            connection.shard, self.routes[server_peer(vacant[0])] = vacant[0], connection
            return
        if self.placement.choose_shard(host) < 0 and (move := self.placement.make_room(host)):
            self.evict(move.connection)
        if (shard := self.placement.choose_shard(host)) < 0:
            self.spares.append(host)
            return
        connection.shard, connection.is_follower, self.servers.followers[shard] = shard, True, connection
        self.roles.mark_synced(shard, self.roles.add_follower(shard))

    def settle(self, *hosts):
        self.spares += hosts
        for _ in range(100):
            before, arriving, self.spares = (self.evictions, len(self.spares)), self.spares, []
            self.random.shuffle(arriving)
            for host in arriving:
                self.join(host)
            for move in self.placement.rearrange():
                self.evict(move.connection)
            if before == (self.evictions, len(self.spares)):
                return
        raise AssertionError("the placement keeps changing")

    def lose(self, host):
        self.spares = [spare for spare in self.spares if spare != host]
        for connection in [c for c in (*self.routes.values(), *self.servers.followers.values()) if c.host == host]:
            self.evict(connection, rejoins=False)

    def assert_protected(self, hosts=0):
        assert all(server["protected"] for server in self.servers.status(has_ended=False))
        copies = Counter(c.host for c in (*self.routes.values(), *self.servers.followers.values()))
        primaries = Counter(c.host for c in self.routes.values())
        if hosts:
            assert len(copies) == hosts and max(copies.values()) - min(copies.values()) <= 1
            assert max(primaries.values()) <= len(self.routes) // hosts + 1


@pytest.mark.parametrize("hosts", ["aabbcc", "aaabbb", "aaaabbcc", "aabbccdd"])
def test_replicas_end_up_on_different_hosts(hosts):
    for seed in range(50):
        pool = Pool(seed, servers=len(hosts) // 2)
        pool.settle(*hosts)
        pool.assert_protected()


def test_single_host_is_left_alone_and_reported_as_unprotected():
    pool = Pool(0, servers=2)
    pool.settle(*"aaaaa")
    assert not pool.evictions and [server["protected"] for server in pool.servers.status(False)] == [False, False]


@pytest.mark.parametrize("seed", range(10))
def test_range_follows_hosts_that_come_and_go(seed):
    pool = Pool(seed, servers=12, server_machines=2)
    pool.settle(*"a" * 12)
    for count, host in enumerate("bcd", 2):
        pool.settle(*host * 12)
        pool.assert_protected(count)
    for count, host in (3, "a"), (2, "c"):
        pool.lose(host)
        pool.settle()
        pool.assert_protected(count)
