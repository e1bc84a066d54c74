"""Detection of shards that have gone silent with a lost server process or host."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from ps.types import server_peer


class SilentShards:
    """A watch on the shards' metrics, which a working primary updates every second.

    The launcher does not know which shard a pooled process held, or whether a process outlived its host's connection.
    """

    def __init__(self, timeout_s: float) -> None:
        self._timeout_s = timeout_s
        self._suspects: dict[int, tuple[float, Any]] = {}  # shard -> (deadline, its metrics when it became suspect)

    def suspect(self, status: Mapping[str, Any], now: float) -> None:
        """Start the timeout of every shard that has had a server."""
        for shard in (server["shard"] for server in status["servers"] if server["state"] != "expected"):
            self._suspects.setdefault(shard, (now + self._timeout_s, status["metrics"].get(server_peer(shard))))

    def take_overdue(self, status: Mapping[str, Any], now: float) -> list[int]:
        """Return the shards that have not been heard since they became suspect. Each is returned once."""
        overdue = []
        for shard, (deadline, metrics) in list(self._suspects.items()):
            is_silent = status["metrics"].get(server_peer(shard)) == metrics
            if not is_silent or now > deadline:
                del self._suspects[shard]
                overdue += [shard] * is_silent
        return overdue
