"""Replacing the broken connections of a `ZmqTransport`: its socket monitors, and the steps of each `LinkWatch`."""

from __future__ import annotations

import math
import time
from contextlib import suppress
from typing import Protocol

import zmq
from zmq.utils.monitor import recv_monitor_message

from ps import wire
from ps.messages.data_plane import Reconnected, TransferProgress
from ps.transport.base import Message
from ps.transport.link_watch import LinkWatch, Step
from ps.transport.tcp_counters import read_counters
from ps.transport.zmq_framing import OPENED, PING, PONG, REOPENED
from ps.transport.zmq_peer_state import Connection
from ps.types import PeerId

PROBE_PREFIX = "probe:"  # precedes the peer ids of both ends of a probe connection


class RepairedTransport(Protocol):
    """The operations on connections that `ConnectionRepair` needs from its transport."""

    address: PeerId
    job: bytes

    def inject(self, sender: PeerId, message: Message) -> None: ...
    def open_connection(self, to: PeerId, endpoint: str, address: PeerId) -> Connection: ...
    def close_connection(self, connection: Connection) -> None: ...
    def redial(self, connection: Connection) -> Connection: ...
    def find_connection(self, peer: PeerId) -> Connection | None: ...
    def forget_inbound(self, peer: PeerId) -> None: ...
    def discard_backlog(self, connection: Connection) -> None: ...
    def start_handshake(self, connection: Connection) -> None: ...
    def send_link(self, connection: Connection, header: bytes) -> None: ...
    def reply_link(self, to: PeerId, header: bytes) -> None: ...


class ConnectionRepair:
    """The transport component that tests silent connections and replaces them. Call it with the transport's lock."""

    def __init__(self, transport: RepairedTransport) -> None:
        self._transport = transport

    def watch(self, connection: Connection) -> None:
        """Start watching a new connection to a server."""
        connection.watch = LinkWatch(time.monotonic())
        self._transport.send_link(connection, OPENED)

    def check(self, connection: Connection, now: float) -> None:
        """Report the progress of a long message on a watched connection, or test or replace it if it is silent."""
        if (watch := connection.watch) is None:
            return
        self.poll_monitor(connection, now)
        is_up = connection.down_since == math.inf
        if watch.observe(read_counters(connection.fd) if is_up else None, is_up, now):
            self._transport.inject(connection.to, self._encode(TransferProgress()))
        if (probe := connection.probe) is not None:
            self.poll_monitor(probe, now)
        has_reached_host = probe is not None and read_counters(probe.fd) is not None
        self._take_step(connection, watch.next_step(has_reached_host, now), is_up)

    def poll_monitor(self, connection: Connection, now: float) -> None:
        """Record an outgoing connection's events, and start over if libzmq has reconnected it."""
        assert connection.monitor is not None
        connection.checked_at, has_resumed = now, False
        while connection.monitor.poll(0):
            event = recv_monitor_message(connection.monitor)
            if event["event"] == zmq.Event.CONNECTED:
                connection.fd = int(event["value"])
            elif event["event"] == zmq.Event.HANDSHAKE_SUCCEEDED:
                has_resumed |= connection.is_resumed
                connection.down_since, connection.is_resumed = math.inf, True
            else:
                connection.down_since, connection.fd = min(connection.down_since, now), -1
        if has_resumed and not connection.to.startswith(PROBE_PREFIX):
            self._resume(connection)

    def close_probe(self, connection: Connection) -> None:
        """Close a connection's probe, if it has one."""
        if (probe := connection.probe) is not None:
            connection.probe = None
            self._transport.close_connection(probe)

    def on_link_message(self, sender: PeerId, header: bytes) -> Message | None:
        """Handle a ping, its answer or the notice of a new connection. Return the message for the caller, if any."""
        peer = PeerId(sender.removeprefix(PROBE_PREFIX))
        if header == PING:
            for to in dict.fromkeys([peer, sender]):
                self._transport.reply_link(to, PONG)
        elif header == PONG and sender != peer:
            if (connection := self._transport.find_connection(peer)) is not None and connection.watch is not None:
                connection.watch.on_probe_answered(time.monotonic())
        elif header in (OPENED, REOPENED):
            # libzmq holds the old connection's messages until TCP gives up, and they would block the send window
            self._transport.forget_inbound(peer)
        return self._encode(Reconnected()) if header == REOPENED else None

    def _resume(self, connection: Connection) -> None:
        """Start over on a new connection. With a server, both ends drop their queues and are told to resend."""
        transport = self._transport
        if connection.watch is not None:
            transport.discard_backlog(connection)
            transport.send_link(connection, REOPENED)
            transport.inject(connection.to, self._encode(Reconnected()))
        transport.start_handshake(connection)

    def _take_step(self, connection: Connection, step: Step, is_up: bool) -> None:
        transport = self._transport
        if step in (Step.HEALTHY, Step.PROBE):
            self.close_probe(connection)
        if step is Step.PING and is_up:
            transport.send_link(connection, PING)
        elif step is Step.PROBE:
            to, address = PeerId(PROBE_PREFIX + connection.to), PeerId(PROBE_PREFIX + transport.address)
            with suppress(zmq.ZMQError):  # out of descriptors; TCP may still recover by itself
                connection.probe = transport.open_connection(to, connection.endpoint, address)
                transport.send_link(connection.probe, PING)
        elif step is Step.RECONNECT:
            transport.redial(connection).is_resumed = True

    def _encode(self, body: Reconnected | TransferProgress) -> Message:
        return Message(wire.encode(self._transport.job, body))
