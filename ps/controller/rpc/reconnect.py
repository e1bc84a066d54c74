"""Reconnection of workers, servers and readers after a controller restart or a network outage."""

from __future__ import annotations

import time
from collections.abc import Callable
from dataclasses import replace

from ps.control.handshake import Goodbye, Hello, Refusal
from ps.controller.rpc.connection import ControlConnection
from ps.controller.rpc.connection_table import ConnectionTable
from ps.controller.rpc.recovery import Recovery
from ps.controller.rpc.server_table import ServerTable

RECONNECT_S = 3.0  # time for a replaceable server to reconnect to a restarted controller


class Reconnect:
    """The router component that matches reconnecting peers to their previous connections and expires the rest.

    Args:
        on_closed: Called with a previous connection whose peer is now considered lost.
    """

    def __init__(
        self,
        connections: ConnectionTable,
        servers: ServerTable,
        recovery: Recovery,
        on_closed: Callable[[ControlConnection], None],
    ) -> None:
        self._connections, self._servers, self._recovery = connections, servers, recovery
        self._config, self._on_closed = servers.config, on_closed

    def await_peers(self) -> None:
        """After log replay, give every admitted peer a deadline to reconnect."""
        for connection in self._connections.all():
            if connection.state == "joined":
                connection.awaits_reconnect = True
                self._recovery.call_later(
                    RECONNECT_S, self._expire, connection, time.monotonic() + self._config.timeout_s
                )
            else:  # it was never admitted, so it will repeat its handshake
                self._on_closed(connection)

    @property
    def awaits_all_servers(self) -> bool:
        """Whether the job has servers, none of which has reconnected since the controller restarted."""
        servers = [connection for connection in self._connections.all() if connection.shard >= 0]
        return bool(servers) and all(connection.awaits_reconnect for connection in servers)

    def shorten_deadlines(self) -> None:
        """After the job has ended, wait only briefly for disconnected peers to reconnect and learn the outcome."""
        for connection in self._connections.all():
            if connection.awaits_reconnect:
                self._recovery.call_later(RECONNECT_S, self._expire, connection)

    def _expire(self, connection: ControlConnection, deadline: float = 0.0) -> None:
        """Declare a peer lost if it has not reconnected. A peer that cannot be replaced has until `deadline`."""
        if not connection.awaits_reconnect or self._connections.by_number.get(connection.number) is not connection:
            return
        if time.monotonic() < deadline and not self._is_replaceable(connection):
            self._recovery.call_later(RECONNECT_S, self._expire, connection, deadline)
            return
        connection.loss_reason = "it did not reconnect after the controller restarted"
        self._on_closed(connection)

    def _is_replaceable(self, connection: ControlConnection) -> bool:
        """Return whether the peer is a server whose shard has another complete, connected replica."""
        shard = connection.shard
        other = self._servers.primary(shard) if connection.is_follower else self._servers.followers.get(shard)
        is_synced = connection.is_follower or shard in self._servers.roles.synced
        return shard >= 0 and is_synced and other is not None and not other.awaits_reconnect

    def match_repeated_hello(self, hello: Hello) -> Hello:
        """Turn a server's repeated first Hello into a reconnection request; return any other Hello unchanged.

        A server repeats its first Hello if the previous controller logged it but crashed before delivering the Welcome.
        """
        if hello.role == "server" and not hello.line:
            for connection in self._connections.all():
                if (
                    connection.awaits_reconnect
                    and connection.hello
                    and connection.hello.data_address == hello.data_address
                ):
                    return replace(hello, job=self._connections.job, line=connection.number)
        return hello

    def resume(self, connection: ControlConnection, hello: Hello, outcome: tuple[str, bool] | None) -> bool:
        """Let a reconnecting peer continue its previous connection.

        Args:
            outcome: The job's `(reason, failed)` if it has already ended.

        Returns:
            True on success. Otherwise the new connection has been closed with an explanation.
        """
        previous = self._connections.by_number.get(hello.line)
        if outcome is not None:
            self._connections.close(connection, Goodbye(*outcome))
            if previous is not None:
                self._on_closed(previous)
            return False
        if previous is not None and self._recovery.log is None:  # the messages that it missed were not buffered
            self._on_closed(previous)
            previous = None
        is_same_job = hello.job == self._connections.job
        if (
            previous is None
            or previous.state != "joined"
            or not is_same_job
            or not self._recovery.may_have_sent(hello.got)
        ):
            self._reject(connection, hello)
            return False
        self._connections.supersede(previous, connection)
        if self._servers.followers.get(connection.shard) is previous:
            self._servers.followers[connection.shard] = connection
        connection.resend_buffer.acknowledge(hello.got)
        return True

    def _reject(self, connection: ControlConnection, hello: Hello) -> None:
        connection.hello = hello
        if hello.role == "server" and hello.job == self._connections.job and self._config.replicas > 1:
            reason = "this server was evicted after it lost its connection"
            self._connections.close(connection, Goodbye(reason, failed=False, again=True))
        else:
            refusal = Refusal(
                "line", "a known connection to resume", "an unknown or expired one", "restart the process"
            )
            self._connections.refuse(connection, refusal)
