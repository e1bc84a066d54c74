"""Reconciling the placement of replicated shards: each shard on two hosts and, in a server range, an even load.

A replica moves by being evicted. Its process, or a spare one, then joins again and fills the vacancy.
"""

from __future__ import annotations

from collections import Counter
from typing import NamedTuple

from ps.controller.rpc.connection import ControlConnection
from ps.controller.rpc.server_table import ServerTable


class Move(NamedTuple):
    """A replica to evict, and why."""

    connection: ControlConnection
    reason: str


class Placement:
    """The planner of replica moves. A move leaves one protected shard without its follower, or fails it over."""

    def __init__(self, servers: ServerTable) -> None:
        self._servers, self._config = servers, servers.config
        self._swapped = -1  # the shard for whose sake the last swap was made

    def _pairs(self) -> dict[int, tuple[ControlConnection, ControlConnection]]:
        """Return the (primary, follower) of each shard that has both connected and staying."""
        pairs = {}
        for shard, follower in sorted(self._servers.followers.items()):
            primary = self._servers.primary(shard)
            if primary is not None and not any(c.awaits_reconnect or c.drain_deadline for c in (primary, follower)):
                pairs[shard] = primary, follower
        return pairs

    def choose_shard(self, host: str) -> int:
        """Return the shard that a new follower on `host` should join, or -1 if none lacks one.

        Among the shards on other hosts, those of the host with the most vacancies have the fewest alternatives.
        """
        primaries = {shard: self._servers.primary(shard) for shard in self._servers.shards_without_follower()}
        hosts = {shard: primary.host for shard, primary in primaries.items() if primary is not None}
        vacancies = Counter(hosts.values())
        return min(
            hosts,
            key=lambda shard: (hosts[shard] == host, -vacancies[hosts[shard]], shard != self._swapped),
            default=-1,
        )

    def make_room(self, host: str) -> Move | None:
        """Return the replica that a spare server on `host` should replace, if any."""
        pairs = self._pairs()
        for primary, follower in pairs.values():
            if primary.host == follower.host != host:
                return Move(follower, f"its primary is on the same host, and {host} has a spare server")
        if not (self._config.server_machines and self._is_settled(pairs)):
            return None
        copies = Counter(connection.host for pair in pairs.values() for connection in pair)
        movable = [c for pair in pairs.values() if host not in (pair[0].host, pair[1].host) for c in pair]
        busiest = max(movable, key=lambda c: (copies[c.host], c.is_follower), default=None)
        if busiest is None or copies[busiest.host] <= copies[host] + 1:
            return None
        return Move(busiest, f"its shard moves to {host}")

    def rearrange(self) -> list[Move]:
        """Return the replicas to evict so that the same processes can rejoin in a better placement."""
        pairs = self._pairs()
        if not self._is_settled(pairs):
            return []
        for host, follower in ((p.host, f) for p, f in pairs.values() if p.host == f.host):
            if other := next((f for p, f in pairs.values() if host not in (p.host, f.host)), None):
                reason = f"it swaps shards, because both replicas of shard {follower.shard} are on {host}"
                self._swapped = follower.shard
                return [Move(follower, reason), Move(other, reason)]
        primaries = Counter(primary.host for primary, _ in pairs.values())
        for primary, follower in pairs.values() if self._config.server_machines else ():
            if primaries[primary.host] > primaries[follower.host] + 1:
                return [Move(primary, f"{follower.host} has fewer primaries")]
        return []

    def _is_settled(self, pairs: dict[int, tuple[ControlConnection, ControlConnection]]) -> bool:
        return len(pairs) == len(self._servers.roles.synced) == self._config.servers
