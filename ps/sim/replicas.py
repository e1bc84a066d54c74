"""A second copy of each shard in virtual time: fed by the real stream, and led when its primary has died."""

from __future__ import annotations

from collections import defaultdict, deque
from collections.abc import Callable, Mapping

from ps import wire
from ps.messages import Fed, Follow, Had
from ps.server.replication.follower import Follower
from ps.server.replication.stream import Receiving, Stream
from ps.server.runtime import Server
from ps.sim.links import Links
from ps.sim.timeline import Timeline
from ps.transport.base import Message
from ps.types import PeerId

DETECT_S = 0.03  # until the controller knows that a server is gone
ASK_S = 0.02  # a follower that has got nothing asks again after this
LATER_S = 0.005  # a server whose follower could not lead yet dies so much later


class Copies:
    """One follower for each shard; a new one as soon as the last leads. Between the two nothing is lost or overtaken,
    until the primary dies: then what is under way is."""

    def __init__(
        self, timeline: Timeline, links: Links, servers: Mapping[int, Server], job: bytes, new: Callable[[], Follower]
    ) -> None:
        self._timeline, self._links, self._servers = timeline, links, servers
        self._job, self._new = job, new
        self.pending_events = 0  # messages in flight and retry timers
        self.of_shard: dict[int, Receiving] = {}
        self.failovers = 0
        self._last_at: dict[PeerId, float] = {}  # to whom, when the last message comes
        self._unseen: dict[int, deque[tuple[int, Callable[[], None]]]] = defaultdict(
            deque
        )  # by shard: position, `show`

    def begin(self, shard: int, seat: int) -> None:
        """Another server follows the one that leads this shard."""
        self.of_shard[shard] = Receiving(shard, seat, self._new)
        self._ask(shard, self.of_shard[shard])

    def _ask(self, shard: int, receiving: Receiving) -> None:
        def again() -> None:
            self.pending_events -= 1
            self._ask(shard, receiving)

        if self.of_shard.get(shard) is receiving and receiving.follower is None:
            self._say(shard, receiving, receiving.asks())
            self.pending_events += 1
            self._timeline.at(self._timeline.now + ASK_S, again)

    def carry(self, shard: int, message: Message) -> None:
        """From the server that leads this shard to its follower."""
        receiving = self.of_shard[shard]

        def arrive() -> None:
            [fed] = wire.decode(message.header, self._job)
            assert isinstance(fed, Fed)
            self._say(shard, receiving, receiving.take(fed, message.buffers))
            message.release()

        self._send(shard, PeerId(f"follower:{shard}"), arrive, message.release)

    def _say(self, shard: int, receiving: Receiving, body: Follow | Had) -> None:
        follower, message = PeerId(f"follower:{shard}"), Message(wire.encode(self._job, body))
        server = self._servers.get(shard)
        if server is not None and self.of_shard.get(shard) is receiving:
            hear = server.receive
            self._send(
                shard, PeerId(f"server:{shard}"), lambda: hear(follower, message, self._timeline.now), lambda: None
            )

    def _send(self, shard: int, to: PeerId, arrive: Callable[[], None], lose: Callable[[], None]) -> None:
        server, receiving = self._servers.get(shard), self.of_shard.get(shard)
        self._last_at[to] = at = max(self._last_at.get(to, 0.0), self._timeline.now + self._links.delay())

        def there() -> None:
            self.pending_events -= 1
            same = self._servers.get(shard) is server and self.of_shard.get(shard) is receiving
            (arrive if same else lose)()

        self.pending_events += 1
        self._timeline.at(at, there)

    def show(self, shard: int, show: Callable[[], None]) -> None:
        """Of a record, to who looks on: when others can know of it, or when a follower leads that has it."""
        server, unseen = self._servers[shard], self._unseen[shard]
        position = server.follower.given if isinstance(server.follower, Stream) else 0
        unseen.append((position, show))
        server.in_turn(lambda: unseen.popleft()[1]())

    def promote(self, shard: int) -> Follower | None:
        """Detach and return the shard's follower, reporting the pending records that it has received."""
        self.failovers += 1
        for position, notify in self._unseen.pop(shard, ()):
            if position <= self.of_shard[shard].position:
                notify()
        return self.of_shard.pop(shard).follower
