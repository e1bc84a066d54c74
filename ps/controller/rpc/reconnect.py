"""Reconnection of workers, servers and readers after a controller restart or a network outage."""

from __future__ import annotations

import asyncio
import math
import time
from dataclasses import replace
from typing import Protocol

from ps.control.addresses import split_address
from ps.control.handshake import Goodbye, Hello, Refusal
from ps.control.process_liveness import refuses_connections
from ps.controller.core.controller import Controller
from ps.controller.rpc.connection import SILENT_S, ControlConnection
from ps.controller.rpc.connection_table import ConnectionTable
from ps.controller.rpc.recovery import Recovery
from ps.controller.rpc.server_table import HEARTBEAT_CHECK_S, ServerTable
from ps.types import worker_peer

RECONNECT_S = 3.0  # time for a replaceable server to reconnect to a restarted controller
REDIAL_GRACE_S = 2.0  # time for a live peer to reconnect after a reset, before the others continue without it
EXIT_POLL_S = 0.01  # a killed process closes its sockets shortly before it exits


class JobMembership(Protocol):
    """The job state and operations that reconnection needs from the router."""

    core: Controller

    def on_closed(self, connection: ControlConnection) -> None: ...
    def worker_absent(self, rank: int, reason: str) -> None: ...


class Reconnect:
    """The router component that matches reconnecting peers to their previous connections and expires the rest.

    Args:
        job: Is told of peers that are absent or lost.
    """

    def __init__(
        self,
        connections: ConnectionTable,
        servers: ServerTable,
        recovery: Recovery,
        job: JobMembership,
    ) -> None:
        self._connections, self._servers, self._recovery = connections, servers, recovery
        self._config, self._job, self._on_closed = servers.config, job, job.on_closed
        self._probes: set[asyncio.Task[None]] = set()

    def await_peer(self, connection: ControlConnection) -> None:
        """Wait for a peer whose stream has ended without notice, unless it has exited or a replica can take over."""
        now, connection.awaits_reconnect = time.monotonic(), True
        was_silent = now - connection.last_heard > SILENT_S  # otherwise something has closed the stream
        if connection.shard >= 0 and not was_silent and connection.process_state == "unknown":
            self._recovery.call_later(REDIAL_GRACE_S, self._start_probe, connection)
        self._watch(connection, now, was_silent)

    def _is_awaited(self, connection: ControlConnection) -> bool:
        return connection.awaits_reconnect and self._connections.by_number.get(connection.number) is connection

    def _watch(self, connection: ControlConnection, since: float, was_silent: bool) -> None:
        if not self._is_awaited(connection):
            return
        now, state, core = time.monotonic(), connection.process_state, self._job.core
        is_outage = was_silent or state == "running"
        limit_s = self._config.outage_s if is_outage and not core.shutdown.is_ending else self._config.timeout_s
        if state == "exited" or connection.state == "over" or self._servers.is_replaceable(connection, now):
            self._on_closed(connection)
            return
        if state == "stopped":  # by a debugger, say: like a slow worker, it is waited for
            since = now
        elif now - since > limit_s:
            connection.loss_reason += f", and it did not reconnect within {limit_s:g} s"
            self._on_closed(connection)
            return
        elif now - since > REDIAL_GRACE_S and self._should_continue_without(connection, now):
            self._job.worker_absent(connection.rank, "it is unreachable" if is_outage else connection.loss_reason)
        delay_s = min(max(now - since, EXIT_POLL_S), HEARTBEAT_CHECK_S) if state != "stopped" else HEARTBEAT_CHECK_S
        self._recovery.call_later(delay_s, self._watch, connection, since, was_silent)

    def _should_continue_without(self, connection: ControlConnection, now: float) -> bool:
        """Return whether a disconnected worker holds up another one that the controller can hear."""
        routes, members = self._connections.routes, self._job.core.members
        if routes.get(worker_peer(connection.rank)) is not connection or members[connection.rank].state != "running":
            return False
        others = (routes.get(worker_peer(rank)) for rank in members.running())
        return members.can_drop_one and any(other is not None and other.is_reachable(now) for other in others)

    def vacate_reserved_rank(self) -> None:
        """Give up on a disconnected worker that the job waits for, so that a new worker can take its rank."""
        members = self._job.core.members
        if members.reserves_ranks and len(members.live) == members.states["running"]:
            connections = (self._connections.routes.get(worker_peer(rank)) for rank in members.running())
            away = [c for c in connections if c is not None and c.awaits_reconnect and c.last_heard > -math.inf]
            if longest := min(away, key=lambda connection: connection.last_heard, default=None):
                self._on_closed(longest)

    def _start_probe(self, connection: ControlConnection) -> None:
        assert connection.hello is not None
        scheme, _, address = connection.hello.data_address.partition("://")
        if scheme == "tcp" and self._is_awaited(connection):
            self._probes.add(probe := asyncio.create_task(self._probe_server(connection, address)))
            probe.add_done_callback(self._probes.discard)

    async def _probe_server(self, connection: ControlConnection, address: str) -> None:
        """Declare a server lost if it has not reconnected and its host confirms that its data port is closed."""
        if await refuses_connections(*split_address("data_address", address)) and self._is_awaited(connection):
            self._on_closed(connection)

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
        if not self._is_awaited(connection):
            return
        if time.monotonic() < deadline and not self._is_replaceable(connection):
            self._recovery.call_later(RECONNECT_S, self._expire, connection, deadline)
            return
        connection.loss_reason = "it did not reconnect after the controller restarted"
        self._on_closed(connection)

    def _is_replaceable(self, connection: ControlConnection) -> bool:
        """Return whether the peer is a server whose shard has another complete, connected replica."""
        other = self._servers.other_replica(connection)
        return other is not None and not other.awaits_reconnect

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
        is_same_job = hello.job == self._connections.job
        if (
            previous is None
            or previous.state != "joined"
            or not is_same_job
            or (previous.rank >= 0 and self._connections.routes.get(worker_peer(previous.rank)) is not previous)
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
        if (
            hello.role == "server"
            and hello.job == self._connections.job
            and (self._config.replicas > 1 or self._config.server_machines)
        ):
            reason = "this server was evicted after it lost its connection"
            self._connections.close(connection, Goodbye(reason, failed=False, again=True))
        else:
            refusal = Refusal(
                "line", "a known connection to resume", "an unknown or expired one", "restart the process"
            )
            self._connections.refuse(connection, refusal)
