"""Simulated replication: one follower per shard, fed by the real replication stream."""

from __future__ import annotations

from collections import defaultdict, deque
from collections.abc import Callable, Mapping

from ps import wire
from ps.messages import ReplicationAck, ReplicationEntry, SyncRequest
from ps.server.replication.follower import Follower
from ps.server.replication.stream import ReplicationReceiver, ReplicationSender
from ps.server.runtime import Server
from ps.sim.event_queue import Timeline
from ps.sim.link_faults import LinkFaultInjector
from ps.transport.base import Message
from ps.types import PeerId

DETECT_S = 0.03  # time for the controller to detect a dead server
SYNC_RETRY_S = 0.02  # interval at which a follower repeats its sync request
KILL_RETRY_S = 0.005  # delay before retrying to kill a server whose follower is not synced yet


class SimulatedReplication:
    """The followers of all shards and their links to the primaries.

    The links are reliable and ordered, except that messages in flight are lost when the primary dies.
    """

    def __init__(
        self,
        timeline: Timeline,
        links: LinkFaultInjector,
        servers: Mapping[int, Server],
        job: bytes,
        make_follower: Callable[[], Follower],
    ) -> None:
        self._timeline, self._links, self._servers = timeline, links, servers
        self._job, self._make_follower = job, make_follower
        self.pending_events = 0  # messages in flight and retry timers
        self.receivers: dict[int, ReplicationReceiver] = {}
        self.failovers = 0
        self._last_arrival: dict[PeerId, float] = {}  # by receiver: arrival time of its latest message
        # by shard: (stream position, callback) of records not yet reported to observers
        self._unreported: dict[int, deque[tuple[int, Callable[[], None]]]] = defaultdict(deque)

    def add_follower(self, shard: int, replica_id: int) -> None:
        """Start a new follower for a shard and request its initial sync."""
        self.receivers[shard] = ReplicationReceiver(shard, replica_id, self._make_follower)
        self._request_sync(shard, self.receivers[shard])

    def _request_sync(self, shard: int, receiver: ReplicationReceiver) -> None:
        def retry() -> None:
            self.pending_events -= 1
            self._request_sync(shard, receiver)

        if self.receivers.get(shard) is receiver and receiver.follower is None:
            self._send_to_primary(shard, receiver, receiver.sync_request())
            self.pending_events += 1
            self._timeline.at(self._timeline.now + SYNC_RETRY_S, retry)

    def send_to_follower(self, shard: int, message: Message) -> None:
        """Deliver a stream message from a shard's primary to its follower."""
        receiver = self.receivers[shard]

        def arrive() -> None:
            [body] = wire.decode(message.header, self._job)
            assert isinstance(body, ReplicationEntry)
            self._send_to_primary(shard, receiver, receiver.receive(body, message.buffers))
            message.release()

        self._send(shard, PeerId(f"follower:{shard}"), arrive, message.release)

    def _send_to_primary(self, shard: int, receiver: ReplicationReceiver, body: SyncRequest | ReplicationAck) -> None:
        follower, message = PeerId(f"follower:{shard}"), Message(wire.encode(self._job, body))
        server = self._servers.get(shard)
        if server is not None and self.receivers.get(shard) is receiver:
            receive = server.receive
            self._send(
                shard, PeerId(f"server:{shard}"), lambda: receive(follower, message, self._timeline.now), lambda: None
            )

    def _send(self, shard: int, to: PeerId, arrive: Callable[[], None], on_loss: Callable[[], None]) -> None:
        server, receiver = self._servers.get(shard), self.receivers.get(shard)
        self._last_arrival[to] = arrival = max(
            self._last_arrival.get(to, 0.0), self._timeline.now + self._links.delay()
        )

        def deliver() -> None:
            self.pending_events -= 1
            connected = self._servers.get(shard) is server and self.receivers.get(shard) is receiver
            (arrive if connected else on_loss)()

        self.pending_events += 1
        self._timeline.at(arrival, deliver)

    def notify_when_durable(self, shard: int, notify: Callable[[], None]) -> None:
        """Call `notify` once a record is durable: when peers can see its effects, or a follower with it is promoted."""
        server, unreported = self._servers[shard], self._unreported[shard]
        position = server.follower.submitted if isinstance(server.follower, ReplicationSender) else 0
        unreported.append((position, notify))
        server.after_replication(lambda: unreported.popleft()[1]())

    def promote(self, shard: int) -> Follower | None:
        """Detach and return the shard's follower, reporting the pending records that it has received."""
        self.failovers += 1
        for position, notify in self._unreported.pop(shard, ()):
            if position <= self.receivers[shard].position:
                notify()
        return self.receivers.pop(shard).follower
