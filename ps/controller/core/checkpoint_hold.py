"""The controller's side of the hold that makes a checkpoint consistent when workers share no clock."""

from __future__ import annotations

from collections.abc import Callable, Iterable

from ps.messages import HoldReleased, WorkerHeld
from ps.types import Clock, PeerId, WorkerId, server_peer, worker_peer


class CheckpointHold:
    """The workers that one checkpoint attempt holds, from their capture until every shard has captured its slices.

    Args:
        has_quorum: Rounds commit by quorum, so shards must know which workers are held.
    """

    def __init__(
        self,
        post: Callable[[PeerId, object], None],
        cut: int,
        ranks: Iterable[int],
        shards: Iterable[int],
        has_quorum: bool,
    ) -> None:
        self._post, self.cut, self._ranks = post, cut, sorted(ranks)
        self._uncaptured_shards = set(shards)
        self._quorum_shards = sorted(self._uncaptured_shards) if has_quorum else []
        self.is_released = False

    def on_worker_captured(self, rank: int, clock: int) -> None:
        """Let quorum rounds commit without a held worker, because workers that have yet to capture wait for them."""
        for shard in self._quorum_shards:
            self._post(server_peer(shard), WorkerHeld(self.cut, WorkerId(rank), Clock(clock)))

    def on_shard_captured(self, shard: int) -> None:
        """Release the workers after the last shard."""
        self._uncaptured_shards.discard(shard)
        if not self._uncaptured_shards:
            self.release()

    def release(self) -> None:
        """Let all workers continue. Only the first call has an effect."""
        if not self.is_released:
            self.is_released = True
            for peer in [*map(server_peer, self._quorum_shards), *map(worker_peer, self._ranks)]:
                self._post(peer, HoldReleased(self.cut))
