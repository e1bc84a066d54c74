"""The servers of a job by their streams: who leads each shard, who follows, and who gives no sign of life."""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping
from dataclasses import dataclass, field

from ps.config import RunConfig
from ps.control.handshake import Hello, Refusal, seat
from ps.controller.core.replica_roles import Seats
from ps.controller.rpc.connection import Line
from ps.types import PeerId, server_peer

LOOK_S = 0.25  # between looks at who is silent
LEASE_S_MAX = 10.0
ASLEEP_S = 1.0  # a look that comes so much too late says that this machine has slept, and perhaps all others, too


@dataclass
class Servers:
    """Owned by the hub. routes: its table of who is where.

    lease_s: a server that is silent for so long is given up, if another one could take its place. Who was only slow
    makes it longer: to give up a living one costs a new copy, and loses nothing.
    """

    config: RunConfig
    seats: Seats
    routes: Mapping[PeerId, Line]
    lease_s: float
    following: dict[int, Line] = field(default_factory=dict)  # by shard
    addresses: dict[int, str] = field(default_factory=dict)  # shard -> where its data plane listens, kept after its end
    given_up: list[Line] = field(default_factory=list)  # silent ones, whether they have ended since or not
    _looked_at: float = float("inf")

    def leading(self, shard: int) -> Line | None:
        """The stream of the server that leads this shard."""
        return self.routes.get(server_peer(shard))

    def there(self) -> dict[int, str]:
        """The addresses of those that are, by shard."""
        return {shard: at for shard, at in self.addresses.items() if self.leading(shard) is not None}

    def absent(self) -> list[int]:
        """Shards that nobody leads."""
        return [shard for shard in range(self.config.servers) if self.leading(shard) is None]

    def alone(self) -> list[int]:
        """Shards that somebody could follow."""
        if self.config.replicas == 1:
            return []
        return [shard for shard in range(self.config.servers) if shard not in self.following]

    def place(self, line: Line, hello: Hello) -> tuple[int, bool] | Refusal | None:
        """The shard of a server that comes, and whether it follows the one that leads it; or why there is none. None:
        it is not needed now."""
        if not self.absent():
            if alone := self.alone():  # one whose copy is on another machine, if there is any
                return min(alone, key=lambda shard: self.routes[server_peer(shard)].machine == line.machine), True
            if (loaded := self._to_move(line.machine)) is not None:
                return loaded, True
            if self.config.replicas > 1 or self.config.server_machines:
                return None
        shard = seat(hello, self.there(), self.config.servers)
        return shard if isinstance(shard, Refusal) else (shard, False)

    def _to_move(self, machine: str) -> int | None:
        """A shard that should go to this machine: of one that leaves, else of the one that has the most."""
        if not self.config.server_machines:
            return None
        lines = {shard: self.routes[server_peer(shard)] for shard in range(self.config.servers)}
        staying = {shard: line for shard, line in lines.items() if shard not in self.following and not line.leaves_by}
        leaving = [s for s, line in lines.items() if s not in self.following and line.leaves_by]
        count = Counter(line.machine for line in [*staying.values(), *self.following.values()])
        if leaving:
            return leaving[0]
        most = max(staying, key=lambda shard: count[staying[shard].machine], default=None)
        return most if most is not None and count[staying[most].machine] > count[machine] + 1 else None

    # ---- silence ----------------------------------------------------------------------------------------------------

    def silent(self, now: float) -> list[Line]:
        """Those that are to be given up. Silence is not death of who has the only copy of its values."""
        slept, self._looked_at = now - self._looked_at > LOOK_S + ASLEEP_S, now
        servers = [line for line in map(self.leading, range(self.config.servers)) if line is not None]
        servers += self.following.values()
        if slept:
            for line in servers:
                line.heard_at = now
        late = [line for line in servers if now - line.heard_at > self.lease_s and not line.is_away]
        found = [line for line in late if line.follows]
        found += [
            line for line in late if line.shard in self.seats.whole and self.following[line.shard] not in late
        ]  # fmt: skip
        self.given_up += found
        return found

    def heard_late(self, line: Line) -> None:
        """One that was given up speaks."""
        if line in self.given_up and not line.was_slow:
            line.was_slow, self.lease_s = True, min(2 * self.lease_s, LEASE_S_MAX)

    # ---- for the status ---------------------------------------------------------------------------------------------

    def status(self, over: bool) -> list[dict[str, object]]:
        """Part of ControlServer.status."""
        return [
            {"shard": shard, "address": self.addresses.get(shard, ""), "state": self._state(shard, over)}
            | self._follower_state(shard)
            | self._process(shard)
            for shard in range(self.config.servers)
        ]

    def _state(self, shard: int, over: bool) -> str:
        if shard not in self.addresses:
            return "expected"
        if over:
            return "done"
        return "running" if self.leading(shard) is not None else "lost"

    def _process(self, shard: int) -> dict[str, object]:
        line = self.leading(shard)
        hello = None if line is None else line.hello
        return {"host": "", "pid": 0} if hello is None else {"host": hello.host, "pid": hello.pid}

    def _follower_state(self, shard: int) -> dict[str, str]:
        """In runs that have followers: only if it is "ready" may the server die."""
        if self.config.replicas == 1:
            return {}
        state = "ready" if shard in self.seats.whole else "filling" if shard in self.following else "expected"
        return {"follower": state}
