"""A second copy of each shard in virtual time: fed by the real stream, and led when its primary has died."""

from __future__ import annotations

from collections import defaultdict, deque
from collections.abc import Callable
from typing import TYPE_CHECKING

from ps import wire
from ps.messages import Fed, Follow, Had
from ps.server.replication.follower import Follower
from ps.server.replication.stream import Receiving, Stream
from ps.transport.base import Message
from ps.types import CONTROLLER, PeerId

if TYPE_CHECKING:
    from ps.sim.loop import Simulator

DETECT_S = 0.03  # until the controller knows that a server is gone
ASK_S = 0.02  # a follower that has got nothing asks again after this
LATER_S = 0.005  # a server whose follower could not lead yet dies so much later


class Copies:
    """One follower for each shard; a new one as soon as the last leads. Between the two nothing is lost or overtaken,
    until the primary dies: then what is under way is."""

    def __init__(self, sim: Simulator, new: Callable[[], Follower]) -> None:
        self._sim, self._new = sim, new
        self.of_shard: dict[int, Receiving] = {}
        self.failovers = 0
        self._last_at: dict[PeerId, float] = {}  # to whom, when the last message comes
        self._unseen: dict[int, deque[tuple[int, Callable[[], None]]]] = defaultdict(
            deque
        )  # by shard: position, `show`

    def begin(self, shard: int) -> None:
        """Another server follows the one that leads this shard."""
        seat, sends = self._sim.controller.core.follow(shard, self._sim.now)
        self.of_shard[shard] = Receiving(shard, seat, self._new)
        self._sim.tell(sends)
        self._ask(shard, self.of_shard[shard])

    def _ask(self, shard: int, receiving: Receiving) -> None:
        def again() -> None:
            self._sim.under_way -= 1
            self._ask(shard, receiving)

        if self.of_shard.get(shard) is receiving and receiving.follower is None:
            self._say(shard, receiving, receiving.asks())
            self._sim.under_way += 1
            self._sim.at(self._sim.now + ASK_S, again)

    def carry(self, shard: int, message: Message) -> None:
        """From the server that leads this shard to its follower."""
        receiving = self.of_shard[shard]

        def arrive() -> None:
            [fed] = wire.decode(message.header, self._sim.job)
            assert isinstance(fed, Fed)
            self._say(shard, receiving, receiving.take(fed, message.buffers))
            message.release()

        self._send(shard, PeerId(f"follower:{shard}"), arrive, message.release)

    def _say(self, shard: int, receiving: Receiving, body: Follow | Had) -> None:
        follower, message = PeerId(f"follower:{shard}"), Message(wire.encode(self._sim.job, body))
        server = self._sim.servers.get(shard)
        if server is not None and self.of_shard.get(shard) is receiving:
            hear = server.receive
            self._send(shard, PeerId(f"server:{shard}"), lambda: hear(follower, message, self._sim.now), lambda: None)

    def _send(self, shard: int, to: PeerId, arrive: Callable[[], None], lose: Callable[[], None]) -> None:
        sim, server, receiving = self._sim, self._sim.servers.get(shard), self.of_shard.get(shard)
        self._last_at[to] = at = max(self._last_at.get(to, 0.0), sim.now + sim.links.delay())

        def there() -> None:
            sim.under_way -= 1
            same = sim.servers.get(shard) is server and self.of_shard.get(shard) is receiving
            (arrive if same else lose)()

        sim.under_way += 1
        sim.at(at, there)

    def show(self, shard: int, show: Callable[[], None]) -> None:
        """Of a record, to who looks on: when others can know of it, or when a follower leads that has it."""
        server, unseen = self._sim.servers[shard], self._unseen[shard]
        position = server.follower.given if isinstance(server.follower, Stream) else 0
        unseen.append((position, show))
        server.in_turn(lambda: unseen.popleft()[1]())

    def lose(self, shard: int) -> None:
        """The primary has died; somebody notices soon."""
        self._sim.under_way += 1
        self._sim.at(self._sim.now + DETECT_S, lambda: self._promote(shard))

    def _promote(self, shard: int) -> None:
        sim = self._sim
        sim.under_way -= 1
        if sim.controller.core.stopped is not None and sim.controller.core.stopped.failed:
            return
        self.failovers += 1
        for position, show in self._unseen.pop(shard, ()):
            if position <= self.of_shard[shard].position:
                show()
        told, sends = sim.controller.core.lead(shard, sim.now)
        server = sim.open_server(shard, self.of_shard.pop(shard).follower)
        for body in told:
            server.receive(CONTROLLER, Message(wire.encode(sim.job, body)), sim.now)
        sim.tell(sends)
        self.begin(shard)
