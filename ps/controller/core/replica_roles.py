"""The primary and follower of each shard.

A shard's first server has replica id 0. Each follower gets a new, unique id and keeps it when promoted, so a delayed
message about one replica is never attributed to another.
"""

from __future__ import annotations


class ReplicaRoles:
    """The replica ids of each shard's primary and follower."""

    def __init__(self) -> None:
        self.primaries: dict[int, int] = {}  # only shards that have failed over
        self.followers: dict[int, int] = {}
        self.synced: set[int] = set()  # shards whose follower is synced and can be promoted
        self._last_id = 0

    def add_follower(self, shard: int) -> int:
        """Add an unsynced follower to a shard and return its replica id."""
        self._last_id += 1
        self.synced.discard(shard)
        self.followers[shard] = self._last_id
        return self._last_id

    def mark_synced(self, shard: int, replica_id: int) -> None:
        """Record that a replica has finished its initial sync, if it is still the shard's follower."""
        if self.followers.get(shard) == replica_id:
            self.synced.add(shard)

    def remove_follower(self, shard: int) -> None:
        """Remove a shard's follower."""
        self.synced.discard(shard)
        self.followers.pop(shard, None)

    def promote(self, shard: int) -> int:
        """Promote a shard's follower to primary and return its replica id."""
        assert shard in self.synced, f"shard {shard}: cannot promote a follower that is not synced"
        self.primaries[shard] = replica_id = self.followers[shard]
        self.remove_follower(shard)
        return replica_id
