"""The job's server connections: shard assignment, primaries and followers, and heartbeat timeouts."""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping
from dataclasses import dataclass, field

from ps.config import RunConfig
from ps.control.handshake import Hello, Refusal, assign_shard
from ps.controller.core.replica_roles import ReplicaRoles
from ps.controller.rpc.connection import ControlConnection
from ps.types import PeerId, server_peer

HEARTBEAT_CHECK_S = 0.25  # interval between heartbeat checks
LEASE_S_MAX = 10.0
LEASE_DECAY_S = 300.0  # a raised timeout is halved after this long without a false eviction
SUSPEND_THRESHOLD_S = 1.0  # a check that runs this late indicates that this host, and perhaps all hosts, were suspended


@dataclass
class ServerTable:
    """The primary and follower connection of each shard.

    Attributes:
        routes: The router's live mapping from peer id to connection.
        lease_s: A replaceable server is evicted after this long without a frame. The timeout doubles whenever an
            evicted server turns out to be alive. Such a false eviction costs a new sync but loses no data.
    """

    config: RunConfig
    roles: ReplicaRoles
    routes: Mapping[PeerId, ControlConnection]
    lease_s: float
    followers: dict[int, ControlConnection] = field(default_factory=dict)  # by shard
    addresses: dict[int, str] = field(default_factory=dict)  # shard -> last known data-plane address
    evicted: list[ControlConnection] = field(default_factory=list)  # servers evicted as unresponsive, alive or not
    _checked_at: float = float("inf")
    _decays_at: float | None = None

    def primary(self, shard: int) -> ControlConnection | None:
        """Return the connection of a shard's primary, or None."""
        return self.routes.get(server_peer(shard))

    def primary_addresses(self) -> dict[int, str]:
        """Return the data-plane address of each connected primary, by shard."""
        return {shard: address for shard, address in self.addresses.items() if self.primary(shard) is not None}

    def shards_without_primary(self) -> list[int]:
        """Return the shards that have no primary."""
        return [shard for shard in range(self.config.servers) if self.primary(shard) is None]

    def shards_without_follower(self) -> list[int]:
        """Return the shards that need a follower."""
        if self.config.replicas == 1:
            return []
        return [shard for shard in range(self.config.servers) if shard not in self.followers]

    def assign(
        self, connection: ControlConnection, hello: Hello, follows: int = -1
    ) -> tuple[int, bool] | Refusal | None:
        """Choose a role for a joining server.

        Args:
            follows: The shard to follow if all have a primary. Logs of earlier releases do not record it.

        Returns:
            `(shard, is_follower)`, a refusal, or None if the server is a spare that is not needed yet.
        """
        if not self.shards_without_primary():
            if follows >= 0:
                return follows, True
            if unreplicated := self.shards_without_follower():  # prefer a shard whose primary is on another machine
                return min(
                    unreplicated, key=lambda shard: self.routes[server_peer(shard)].machine == connection.machine
                ), True
            if (loaded := self._shard_to_migrate(connection.machine)) is not None:
                return loaded, True
            if self.config.replicas > 1 or self.config.server_machines:
                return None
        shard = assign_shard(hello, self.primary_addresses(), self.config.servers)
        return shard if isinstance(shard, Refusal) else (shard, False)

    def _shard_to_migrate(self, machine: str) -> int | None:
        """Choose a shard to migrate to `machine`: from a leaving server, or else from the most loaded machine."""
        if not self.config.server_machines or self.config.replicas > 1:
            return None
        primaries = {shard: self.routes[server_peer(shard)] for shard in range(self.config.servers)}
        staying = {
            shard: connection
            for shard, connection in primaries.items()
            if shard not in self.followers and not connection.drain_deadline
        }
        leaving = [s for s, connection in primaries.items() if s not in self.followers and connection.drain_deadline]
        count = Counter(connection.machine for connection in [*staying.values(), *self.followers.values()])
        if leaving:
            return leaving[0]
        busiest = max(staying, key=lambda shard: count[staying[shard].machine], default=None)
        return busiest if busiest is not None and count[staying[busiest].machine] > count[machine] + 1 else None

    # Heartbeats

    def check_heartbeats(self, now: float) -> list[ControlConnection]:
        """Return the unresponsive servers to evict.

        A server is evicted only while the other replica of its shard is heard, and so never by an isolated controller.
        """
        was_suspended, self._checked_at = now - self._checked_at > HEARTBEAT_CHECK_S + SUSPEND_THRESHOLD_S, now
        self._decay_lease(now)
        servers = [connection for connection in map(self.primary, range(self.config.servers)) if connection is not None]
        servers += self.followers.values()
        if was_suspended:
            for connection in servers:
                connection.last_seen = now
        to_evict = [
            connection
            for connection in servers
            if now - connection.last_seen > self.lease_s
            and not connection.awaits_reconnect
            and self.is_replaceable(connection, now)
        ]
        self.evicted += to_evict
        return to_evict

    def _decay_lease(self, now: float) -> None:
        if self._decays_at is None:
            self._decays_at = now + LEASE_DECAY_S
        elif now >= self._decays_at:
            self.lease_s, self._decays_at = max(self.lease_s / 2, self.config.server_lease_s), None

    def other_replica(self, connection: ControlConnection) -> ControlConnection | None:
        """Return the other server of this one's shard if that has a complete copy."""
        if connection.is_follower:
            return self.primary(connection.shard)
        return self.followers.get(connection.shard) if connection.shard in self.roles.synced else None

    def is_replaceable(self, connection: ControlConnection, now: float) -> bool:
        """Return whether the server's shard has another complete replica that is evidently working."""
        other = self.other_replica(connection)
        return other is not None and other.is_reachable(now) and now - other.last_seen < self.lease_s / 2

    def on_late_frame(self, connection: ControlConnection) -> None:
        """Double the heartbeat timeout if a server that was evicted as unresponsive sends a frame after all."""
        if connection in self.evicted and not connection.was_slow:
            connection.was_slow, self._decays_at = True, None
            self.lease_s = max(min(2 * self.lease_s, LEASE_S_MAX), self.lease_s)

    # Status

    def status(self, has_ended: bool) -> list[dict[str, object]]:
        """Return the `servers` field of `ControlServer.status`."""
        return [
            {"shard": shard, "address": self.addresses.get(shard, ""), "state": self._state(shard, has_ended)}
            | self._follower_state(shard)
            | self._process(shard)
            for shard in range(self.config.servers)
        ]

    def _state(self, shard: int, has_ended: bool) -> str:
        if shard not in self.addresses:
            return "expected"
        if has_ended:
            return "done"
        return "running" if self.primary(shard) is not None else "lost"

    def _process(self, shard: int) -> dict[str, object]:
        connection = self.primary(shard)
        hello = None if connection is None else connection.hello
        return {"host": "", "pid": 0} if hello is None else {"host": hello.host, "pid": hello.pid}

    def _follower_state(self, shard: int) -> dict[str, object]:
        """Return the follower's state in a replicated job. The shard survives losing its primary only when "ready"."""
        if self.config.replicas == 1:
            return {}
        state = "ready" if shard in self.roles.synced else "filling" if shard in self.followers else "expected"
        copies = [self.primary(shard), self.followers.get(shard)]
        hosts = {copy.host for copy in copies if copy is not None and not copy.awaits_reconnect}
        return {"follower": state, "protected": state == "ready" and len(hosts) == 2}
