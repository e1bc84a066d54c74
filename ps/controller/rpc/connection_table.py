"""The controller's open connections, the routes to them, and the sending of frames."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import replace

from ps import wire
from ps.control.frames import FromController, MessageFrame, encode_controller_frame
from ps.control.handshake import Goodbye, Refusal
from ps.controller.core.actions import ControlSend
from ps.controller.rpc.connection import ControlConnection
from ps.controller.rpc.recovery import Recovery
from ps.messages import CaptureState, CheckpointCut, HoldReleased, WorkerHeld
from ps.types import PeerId, server_peer

FLUSH_S = 2.0  # time for a peer to read its final frame
CHECKPOINT_MESSAGES = CaptureState, CheckpointCut, WorkerHeld, HoldReleased


class ConnectionTable:
    """All open connections of one job, indexed by connection number and by peer id."""

    def __init__(self, job: bytes, shards: int, recovery: Recovery) -> None:
        self.job, self._recovery = job, recovery
        self.by_number: dict[int, ControlConnection] = {}
        # a connection has a route for its own name and one for its rank or shard
        self.routes: dict[PeerId, ControlConnection] = {}
        self.refused = 0  # number of peers that were not admitted
        self._last_number = 0
        # Messages for servers that have not connected yet, since a worker can be lost before they start.
        self._backlog: dict[PeerId, list[MessageFrame]] = {server_peer(shard): [] for shard in range(shards)}

    def all(self) -> list[ControlConnection]:
        """Return a snapshot of the open connections."""
        return list(self.by_number.values())

    def add(self, number: int = 0) -> ControlConnection:
        """Create a connection with the given number, or with the next unused number by default."""
        connection = ControlConnection(number or self._last_number + 1)
        self._last_number = max(self._last_number, connection.number)
        self.by_number[connection.number] = self.routes[connection.name] = connection
        return connection

    def remove(self, connection: ControlConnection) -> list[PeerId]:
        """Remove a connection and return the peer ids that were routed to it."""
        connection.set_deadline(None)
        if self.by_number.get(connection.number) is connection:
            del self.by_number[connection.number]
        peers = [peer for peer, routed in self.routes.items() if routed is connection]
        for peer in peers:
            del self.routes[peer]
        return peers

    def supersede(self, previous: ControlConnection, connection: ControlConnection) -> None:
        """Move a peer's identity and routes to its new connection, and abort the previous one."""
        self.remove(connection)
        connection.take_over(previous)
        self.by_number[connection.number] = connection
        self.routes.update({peer: connection for peer, routed in self.routes.items() if routed is previous})
        previous.state = "over"
        previous.abort.set()

    def route(self, sends: Iterable[ControlSend]) -> None:
        """Send each message to its recipient's connection. Messages for departed peers are dropped."""
        for send in sends:
            connection, frame = self.routes.get(send.to), MessageFrame(wire.encode(self.job, send.body))
            if connection is not None:  # after a reconnect, a new checkpoint starts instead
                self.send(connection, frame, resendable=not isinstance(send.body, CHECKPOINT_MESSAGES))
            elif send.to in self._backlog:
                self._backlog[send.to].append(frame)

    def send_backlog(self, connection: ControlConnection) -> None:
        """Send a primary server the messages that were addressed to its shard before it connected."""
        for frame in self._backlog.pop(server_peer(connection.shard), ()):
            self.send(connection, frame)

    def send(self, connection: ControlConnection, frame: FromController, resendable: bool = True) -> None:
        """Queue a frame. Resendable messages are numbered and buffered until acknowledged."""
        if connection.state == "over":
            return
        if isinstance(frame, MessageFrame) and resendable:
            frame = replace(frame, number=self._recovery.next_sequence_number())
            raw = encode_controller_frame(frame)
            connection.resend_buffer.add(frame.number, raw)
        else:
            raw = encode_controller_frame(frame)
        if connection.awaits_reconnect:
            return
        if connection.outbox.has_room(len(raw)):
            connection.outbox.put(raw)
        else:
            connection.loss_reason = "it stopped reading control messages"
            connection.is_closing = True
            connection.abort.set()  # control messages must not be dropped, so drop the stalled peer instead

    def refuse(self, connection: ControlConnection, refusal: Refusal) -> None:
        """Reject a peer's handshake and close its connection."""
        self.refused += 1
        self.close(connection, refusal)

    def close(self, connection: ControlConnection, final_frame: Refusal | Goodbye) -> None:
        """Send a final frame and end the stream, aborting it if the peer does not read the frame in time."""
        self.send(connection, final_frame)
        connection.state = "over"
        connection.outbox.end()
        connection.set_deadline(self._recovery.call_later(FLUSH_S, connection.abort.set))
