"""The controller's side of the handshake: admitting, deferring, readmitting or refusing a peer."""

from __future__ import annotations

from collections.abc import Callable
from typing import Protocol

from ps.control.frames import encode_peer_frame
from ps.control.handshake import ControlWelcome, Goodbye, Hello, Refusal, check_hello, numerics_id
from ps.controller.core.actions import ControlSend
from ps.controller.core.controller import Controller
from ps.controller.rpc.connection import ControlConnection
from ps.controller.rpc.connection_table import ConnectionTable
from ps.controller.rpc.reconnect import Reconnect
from ps.controller.rpc.recovery import Recovery
from ps.controller.rpc.server_failover import Failover
from ps.controller.rpc.server_table import ServerTable
from ps.types import PeerId


class AdmittingJob(Protocol):
    """The job state and operations that admission needs from the router."""

    core: Controller
    connections: ConnectionTable
    hello_s: float
    outcome: tuple[str, bool] | None

    @property
    def is_held(self) -> bool: ...
    def dispatch(self, event: Callable[[float], list[ControlSend]]) -> None: ...


class Admission:
    """The router component that answers each Hello."""

    def __init__(
        self, job: AdmittingJob, servers: ServerTable, failover: Failover, reconnect: Reconnect, recovery: Recovery
    ) -> None:
        self._job, self._core, self._connections, self._hello_s = job, job.core, job.connections, job.hello_s
        self._servers, self._failover, self._reconnect, self._recovery = servers, failover, reconnect, recovery
        self._config, self._reader_count = servers.config, 0
        self._numerics_id = numerics_id() if recovery.log is None else recovery.log.numerics_id
        self._newcomers: list[tuple[ControlConnection, Hello]] = []  # not admitted until a recovered server returns

    @property
    def _may_start_over(self) -> bool:
        """Whether the recovered job may have died with its controller, so that new peers are meant to resume it."""
        is_recovered = self._job.outcome is None and self._recovery.log is not None and not self._recovery.replaying
        return is_recovered and self._config.checkpoint_dir is not None and self._reconnect.awaits_all_servers

    @property
    def has_only_new_servers(self) -> bool:
        """Whether new servers have come to a recovered job, but none of its own."""
        return self._may_start_over and any(hello.role == "server" for _, hello in self._newcomers)

    def on_hello(self, connection: ControlConnection, hello: Hello, follows: int = -1) -> None:
        """Answer a Hello. During replay, `follows` is the shard that was chosen for a follower."""
        if not self._core.registry.registrations and not self._recovery.replaying:
            hello = self._reconnect.match_repeated_hello(hello)
        if hello.line:
            self._readmit(connection, hello)
            return
        is_valid = check_hello(hello, self._connections.job, self._numerics_id) is None
        if is_valid and self._may_start_over:
            connection.set_deadline(None)
            self._newcomers.append((connection, hello))
            return
        if is_valid and hello.role == "server" and not self._recovery.replaying and self._job.outcome is None:
            follows = self._failover.prepare_vacancy(hello)
            if self._core.stopped is None and self._failover.put_on_standby(connection, hello, follows):
                return  # it asks again every second, which must not fill the log
        with self._recovery.event("hello", connection.number, encode_peer_frame(hello), follows):
            self._admit(connection, hello, follows)

    def _readmit(self, connection: ControlConnection, hello: Hello) -> None:
        if not self._reconnect.resume(connection, hello, self._job.outcome):
            return
        self._connections.send(connection, self._build_welcome(connection))
        for raw in connection.resend_buffer.unacknowledged():
            connection.outbox.put(raw)
        self._job.dispatch(self._core.peer_returned)
        while self._newcomers and not self._may_start_over:
            if (newcomer := self._newcomers.pop(0))[0].state == "new":
                self.on_hello(*newcomer)

    def _admit(self, connection: ControlConnection, hello: Hello, follows: int) -> None:
        connection.hello = hello
        if (refusal := check_hello(hello, self._connections.job, self._numerics_id)) is not None:
            self._connections.refuse(connection, refusal)
        elif self._core.stopped is not None and (
            self._job.outcome is not None or self._core.stopped.failed or (self._job.is_held and hello.role == "worker")
        ):
            self._connections.close(connection, Goodbye(self._core.stopped.reason, self._core.stopped.failed))
        elif hello.role == "server":
            self._admit_server(connection, hello, follows)
        else:
            connection.state = "waiting"
            connection.set_deadline(self._recovery.call_later(self._hello_s, self.on_timeout, connection))
            self._welcome_waiting()

    def _admit_server(self, connection: ControlConnection, hello: Hello, follows: int) -> None:
        if self._failover.admit(connection, hello, follows):
            self._welcome(connection)
            if not connection.is_follower:
                self._connections.send_backlog(connection)
            self._failover.monitor_heartbeats()
            self._welcome_waiting()

    def _welcome_waiting(self) -> None:
        if not self.missing_shards():
            waiting = [
                connection for connection in self._connections.by_number.values() if connection.state == "waiting"
            ]
            for connection in waiting:
                self._welcome(connection)

    def _welcome(self, connection: ControlConnection) -> None:
        connection.set_deadline(None)
        connection.state = "joined"
        if connection.role == "reader":
            self._connections.routes[PeerId(f"reader:{self._reader_count}")] = connection
            del self._connections.routes[connection.name]
            connection.name = PeerId(f"reader:{self._reader_count}")
            self._reader_count += 1
        self._connections.send(connection, self._build_welcome(connection))

    def _build_welcome(self, connection: ControlConnection) -> ControlWelcome:
        assignment = (connection.shard, self._servers.primary_addresses(), connection.replica_id)
        return ControlWelcome(
            self._connections.job,
            self._config,
            *assignment,
            connection.number,
            self._recovery.log is not None,
            connection.last_received,
        )

    def on_timeout(self, connection: ControlConnection) -> None:
        """Refuse a peer that has not sent its Hello in time or has waited too long for the servers."""
        if connection.state == "waiting":
            required, missing, followers = self._config.servers, len(self._servers.shards_without_primary()), ""
            if self._config.replicas > 1 and not self._had_workers():
                required, missing, followers = (
                    2 * required,
                    missing + len(self._servers.shards_without_follower()),
                    " including followers",
                )
            got = f"{required - missing} after {self._hello_s:g} s, {missing} missing"
            remedy = "start the missing servers, then retry"
            self._connections.refuse(connection, Refusal("servers", f"{required} servers{followers}", got, remedy))
        elif connection.state == "new":
            expected, got = f"a Hello within {self._hello_s:g} s", "nothing"
            self._connections.refuse(connection, Refusal("hello", expected, got, "send Hello right after connecting"))

    def missing_shards(self) -> list[int]:
        """Return the shards that lack a primary or, before the first worker has joined, a follower."""
        missing = self._servers.shards_without_primary()
        if not self._had_workers():
            missing += [shard for shard in self._servers.shards_without_follower() if shard not in missing]
        return missing

    def _had_workers(self) -> bool:
        return any(member.incarnation for member in self._core.members.values())
