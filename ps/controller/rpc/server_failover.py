"""Server failover: assign primaries and followers, detect failures, and promote a follower without losing a push."""

from __future__ import annotations

import time
from collections.abc import Callable
from typing import Protocol

from ps import wire
from ps.control.frames import MessageFrame
from ps.control.handshake import Goodbye, Hello, Refusal
from ps.controller.core.actions import ControlSend
from ps.controller.core.controller import Controller
from ps.controller.rpc.connection import SILENT_S, ControlConnection
from ps.controller.rpc.connection_table import ConnectionTable
from ps.controller.rpc.placement import Move, Placement
from ps.controller.rpc.recovery import Recovery
from ps.controller.rpc.server_table import HEARTBEAT_CHECK_S, ServerTable
from ps.messages import Promote
from ps.messages.outage import ServerUnreachable
from ps.types import server_peer

SIGNAL_SKEW_S = 0.5  # when a scheduler signals a whole job, a server may get its signal this long before the launcher
REPORT_VALID_S = 5.0  # workers repeat `ServerUnreachable` every 2 s
UNRESPONSIVE_S = 2.5  # a serving thread sends metrics every second


class JobControl(Protocol):
    """The job state and operations that failover needs from the router."""

    core: Controller
    outcome: tuple[str, bool] | None

    def dispatch(self, event: Callable[[float], list[ControlSend]]) -> None: ...
    def server_lost(self, shard: int, reason: str) -> None: ...
    def server_leaving(self, shard: int, reason: str) -> None: ...


class Failover:
    """The router component that handles servers joining, leaving and failing."""

    def __init__(self, job: JobControl, connections: ConnectionTable, servers: ServerTable, recovery: Recovery) -> None:
        self._job, self._core, self._config = job, job.core, servers.config
        self._connections, self._servers, self._recovery = connections, servers, recovery
        self.events: list[str] = []  # one description per failover that this process has performed
        self._placement = Placement(servers)
        self._unreachable: dict[int, dict[int, float]] = {}  # by shard and rank: when a worker last reported it so
        self._monitoring = False

    def prepare_vacancy(self, hello: Hello) -> int:
        """Return the shard that a joining server should follow, or -1. Evict a replica that it would improve on."""
        if self._config.replicas == 1 or self._servers.shards_without_primary() or self._core.shutdown.is_ending:
            return -1
        if self._was_evicted(hello):
            return -1
        if self._placement.choose_shard(hello.host) < 0 and (move := self._placement.make_room(hello.host)):
            self._move([move])
        return self._placement.choose_shard(hello.host)

    def _was_evicted(self, hello: Hello) -> bool:
        """Return whether this server was evicted. The launcher will kill it, but an outage can delay that."""
        names = (connection.hello.process for connection in self._servers.evicted if connection.hello)
        return bool(hello.process) and hello.process in names

    def _move(self, moves: list[Move]) -> None:
        """Evict replicas, unless that would leave a shard with a copy that may have failed."""
        if all(self._servers.is_replaceable(move.connection, time.monotonic()) for move in moves):
            for move in moves:
                self.evict(*move)

    def on_unreachable(self, report: ServerUnreachable) -> bool:
        """Fail over from a primary that no worker reaches. Return whether the worker should keep waiting for it."""
        if (primary := self._servers.primary(report.server)) is None:
            return False
        now, timeout_s = time.monotonic(), self._config.timeout_s
        if report.silent_ms > 1e3 * timeout_s / 2:
            self._unreachable.setdefault(report.server, {})[report.worker] = now
        is_cut_off = self._reporters(report.server, now).issuperset([report.worker, *self._core.members.running()])
        if is_cut_off and self._servers.is_replaceable(primary, now):
            del self._unreachable[report.server]
            self.evict(primary, f"no worker has reached it for {timeout_s / 2:g} s")
            return True
        is_serving = now - primary.last_seen < UNRESPONSIVE_S or now - primary.last_heard > SILENT_S
        return is_serving and primary.process_state != "stopped"

    def is_only_reporter(self, report: ServerUnreachable) -> bool:
        """Return whether just one worker has been unable, for `timeout_s`, to reach a working primary."""
        now, primary = time.monotonic(), self._servers.primary(report.server)
        if primary is None or not primary.is_reachable(now) or report.silent_ms <= 1e3 * self._config.timeout_s:
            return False
        return self._reporters(report.server, now) == {report.worker}

    def _reporters(self, shard: int, now: float) -> set[int]:
        """Return the workers that have been unable to reach a shard's primary for half of `timeout_s`."""
        return {rank for rank, at in self._unreachable.get(shard, {}).items() if now - at < REPORT_VALID_S}

    def put_on_standby(self, connection: ControlConnection, hello: Hello, follows: int) -> bool:
        """Close the connection of a server that the job does not need at present, and return whether it was."""
        connection.hello = hello
        if is_spare := self._was_evicted(hello) or self._servers.assign(connection, hello, follows) is None:
            reason = "the job has enough servers; this one is on standby until it is needed"
            self._connections.close(connection, Goodbye(reason, failed=False, again=True))
        return is_spare

    def admit(self, connection: ControlConnection, hello: Hello, follows: int = -1) -> bool:
        """Make a new server a primary or a follower. If it is refused or not needed, close it and return False."""
        if self.put_on_standby(connection, hello, follows):
            return False
        assignment = self._servers.assign(connection, hello, follows)
        assert assignment is not None
        if isinstance(assignment, Refusal):
            self._connections.refuse(connection, assignment)
            return False
        connection.shard, connection.is_follower = assignment
        if connection.is_follower:
            self._add_follower(connection)
        else:
            self._set_primary(connection)
        return True

    def _add_follower(self, connection: ControlConnection) -> None:
        def follow(now: float) -> list[ControlSend]:
            connection.replica_id, sends = self._core.add_follower(connection.shard, now)
            return sends

        self._servers.followers[connection.shard] = connection
        self._job.dispatch(follow)

    def _set_primary(self, connection: ControlConnection) -> None:
        assert connection.hello is not None
        connection.is_follower = False
        self._servers.addresses[connection.shard] = connection.hello.data_address
        self._connections.routes[server_peer(connection.shard)] = connection

    def on_leaving(self, connection: ControlConnection, hold: bool) -> None:
        """Start draining a server that was asked to stop. `hold` is true if the launcher wants to save the weights."""
        connection.drain_deadline = time.monotonic() + self._config.timeout_s
        if hold or self._config.replicas > 1 or self._config.server_machines or self._config.checkpoint_dir:
            self._recovery.call_later(SIGNAL_SKEW_S, self.drain, connection)
        else:
            self.drain(connection)

    def drain(self, connection: ControlConnection) -> None:
        """Dismiss a leaving server as soon as another server can replace it.

        If no replacement is ready by the deadline, stop the job while the server can still answer its workers.
        """
        if connection.state != "joined" or not (self._core.stopped is None or self._core.stopped.failed):
            return
        if self._core.shutdown.is_ending and self._core.checkpoints is not None:
            return  # the final checkpoint needs it
        may_move = self._config.server_machines or connection.shard in self._servers.followers
        if connection.is_follower or connection.shard in self._core.replicas.synced:
            self.evict(connection, connection.loss_reason)
        elif may_move and time.monotonic() < connection.drain_deadline:
            self._recovery.call_later(SIGNAL_SKEW_S, self.drain, connection)
        elif self._core.checkpoints is not None:
            self._job.server_leaving(connection.shard, connection.loss_reason)
        else:
            self._job.server_lost(connection.shard, connection.loss_reason)

    def are_all_leaving(self) -> bool:
        """Return whether every shard's primary has been asked to stop."""
        primaries = map(self._servers.primary, range(self._config.servers))
        return all(primary is not None and primary.drain_deadline for primary in primaries)

    def on_server_lost(self, connection: ControlConnection) -> None:
        """Remove a lost follower, or fail over from a lost primary. Without a synced follower, the job fails."""
        shard, failed = connection.shard, self._core.stopped is not None and self._core.stopped.failed
        if connection.is_follower:
            if self._servers.followers.get(shard) is connection:
                del self._servers.followers[shard]
                self._job.dispatch(lambda now: self._core.follower_lost(shard, now))
        elif shard in self._core.replicas.synced and not failed:
            self._promote(self._servers.followers.pop(shard))
            if not self._config.server_machines:
                self.events.append(
                    f"server {shard} was lost ({connection.loss_reason}); failed over to its follower without data loss"
                )
        else:
            self._job.server_lost(shard, connection.loss_reason)

    def _promote(self, follower: ControlConnection) -> None:
        def promote(now: float) -> list[ControlSend]:
            catch_up, sends = self._core.promote_follower(follower.shard, now, self._servers.addresses[follower.shard])
            self._connections.send(
                follower, MessageFrame(wire.encode(self._connections.job, Promote(follower.shard), *catch_up))
            )
            return sends

        self._set_primary(follower)
        self._job.dispatch(promote)

    def evict(self, connection: ControlConnection, reason: str) -> None:
        """Remove a server from the job. If its process is still alive, it may rejoin as a new server."""
        connection.loss_reason = reason
        with self._recovery.event("gave up", connection.number, reason):
            self.on_server_lost(connection)
            text = f"server {connection.shard} was replaced by another server ({reason})"
            self._connections.close(connection, Goodbye(text, failed=False, again=True))

    def check_followers(self) -> None:
        """Evict followers that their primary has reported as broken, and complete shard migrations that are synced."""
        if self._core.stopped is not None:
            return
        for shard, follower in list(self._servers.followers.items()):
            if follower.replica_id and self._core.replicas.followers.get(shard) != follower.replica_id:
                self.evict(follower, "it missed replicated updates or stopped acknowledging them")
            elif self._config.replicas == 1 and self._config.server_machines and shard in self._core.replicas.synced:
                primary = self._connections.routes[server_peer(shard)]
                self.evict(primary, f"its shard moves to {follower.machine.partition('/')[0]}")

    def monitor_heartbeats(self) -> None:
        """Start evicting servers that miss their heartbeats, if the job is replicated. Repeated calls do nothing."""
        if self._config.replicas > 1 and not self._monitoring and not self._recovery.replaying:
            self._monitoring = True
            self._check_heartbeats()

    def _check_heartbeats(self) -> None:
        if self._job.outcome is not None:
            return
        now = time.monotonic()
        for connection in self._servers.check_heartbeats(now):
            self.evict(connection, f"silent for {now - connection.last_seen:.1f} s")
        if not self._core.shutdown.is_ending:
            self._move(self._placement.rearrange())
        self._recovery.call_later(HEARTBEAT_CHECK_S, self._check_heartbeats)
