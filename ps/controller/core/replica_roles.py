"""The primary and follower of each shard.

A shard's first server has replica id 0. Each follower gets a new, unique id and keeps it when promoted, so a delayed
message about one replica is never attributed to another.
"""

from __future__ import annotations


class Seats:
    """The replica ids of each shard's primary and follower."""

    def __init__(self) -> None:
        self.leading: dict[int, int] = {}  # only shards that have failed over
        self.following: dict[int, int] = {}
        self.whole: set[int] = set()  # shards whose follower is synced and can be promoted
        self._last_id = 0

    def follow(self, shard: int) -> int:
        """Add an unsynced follower to a shard and return its replica id."""
        self._last_id += 1
        self.whole.discard(shard)
        self.following[shard] = self._last_id
        return self._last_id

    def has(self, shard: int, replica_id: int) -> None:
        """Record that a replica has finished its initial sync, if it is still the shard's follower."""
        if self.following.get(shard) == replica_id:
            self.whole.add(shard)

    def leave(self, shard: int) -> None:
        """Remove a shard's follower."""
        self.whole.discard(shard)
        self.following.pop(shard, None)

    def lead(self, shard: int) -> int:
        """Promote a shard's follower to primary and return its replica id."""
        assert shard in self.whole, f"shard {shard}: cannot promote a follower that is not synced"
        self.leading[shard] = replica_id = self.following[shard]
        self.leave(shard)
        return replica_id
