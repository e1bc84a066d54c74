"""Which server leads each shard, and which one follows it. No I/O.

Each server sits in a seat of its own. The first of a shard has seat 0; whoever follows gets a number that nobody had
before, and keeps it when it leads. So what is said of a seat is never taken for another server.
"""

from __future__ import annotations


class Seats:
    """By shard."""

    def __init__(self) -> None:
        self.leading: dict[int, int] = {}  # where it is no longer the first server
        self.following: dict[int, int] = {}
        self.whole: set[int] = set()  # shards whose follower could lead
        self._last = 0

    def follow(self, shard: int) -> int:
        """The seat of a new follower, which has nothing yet."""
        self._last += 1
        self.whole.discard(shard)
        self.following[shard] = self._last
        return self._last

    def has(self, shard: int, seat: int) -> None:
        """The follower in this seat has everything, as long as it is the one."""
        if self.following.get(shard) == seat:
            self.whole.add(shard)

    def leave(self, shard: int) -> None:
        """Nobody follows this shard any more."""
        self.whole.discard(shard)
        self.following.pop(shard, None)

    def lead(self, shard: int) -> int:
        """The follower leads from now on; its seat."""
        assert shard in self.whole, f"shard {shard}: its follower does not have all that was acknowledged"
        self.leading[shard] = seat = self.following[shard]
        self.leave(shard)
        return seat
