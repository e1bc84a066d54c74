"""The router between control connections and the controller core. Runs on the event loop thread."""

from __future__ import annotations

import asyncio
import json
import sys
import time
import traceback
from collections.abc import Callable, Sequence
from typing import Any

from ps import wire
from ps.config import RunConfig
from ps.control.frames import (
    METRICS_BYTES_MAX,
    AckFrame,
    ClosingFrame,
    HeartbeatFrame,
    Leaving,
    MessageFrame,
    MetricsJson,
    decode_peer_frame,
)
from ps.control.handshake import Goodbye, Hello, Refusal, numerics_id
from ps.control.resend_buffer import ACK_EVERY
from ps.controller.build import build_controller
from ps.controller.checkpoint_finalizer import BackgroundFinalizer
from ps.controller.core.actions import ControlSend
from ps.controller.core.controller import Controller
from ps.controller.rpc.admission import Admission
from ps.controller.rpc.connection import SILENT_S, ControlConnection, check_sender
from ps.controller.rpc.connection_table import ConnectionTable
from ps.controller.rpc.memory_check import MemoryCheck
from ps.controller.rpc.metric_queue import LoggedMetrics, MetricQueue
from ps.controller.rpc.reconnect import RECONNECT_S, Reconnect
from ps.controller.rpc.recovery import Recovery
from ps.controller.rpc.server_failover import Failover
from ps.controller.rpc.server_table import ServerTable
from ps.controller.rpc.snapshot import Snapshots
from ps.controller.rpc.wal import WriteAheadLog
from ps.controller.status import job_status
from ps.errors import FrameError
from ps.messages import Enroll, EnrollReply, LogMetrics, Register, Rejected, Stop
from ps.messages.outage import KeepWaiting, ServerUnreachable
from ps.messages.state_transfer import StateUpload
from ps.types import CONTROLLER, PeerId, server_peer, worker_peer
from ps.version import __version__

UNLOGGED_MESSAGES = (LogMetrics, ServerUnreachable)  # the core decides nothing by them, so the log omits them
TRANSIENT_FIELDS = ("hello_s", "logs", "_hold", "_metrics", "_timer", "_shutdown_timer")  # omitted from snapshots
SHUTDOWN_GRACE_S = 2.0  # after a failure, time for the remaining peers to report their errors


def _is_unlogged(body: Any) -> bool:
    """Return whether the write-ahead log omits a message. Of large worker states, it keeps only the chief's last."""
    is_large_state = isinstance(body, StateUpload) and len(body.chunk) < body.total and not body.is_final
    return is_large_state or isinstance(body, UNLOGGED_MESSAGES)


class Router:
    """The handler of message delivery and shutdown for all control connections of a job.

    It delegates handshakes to `Admission`, server roles to `Failover` and returning peers to `Reconnect`.

    Args:
        hello_s: Timeout for a peer's Hello, and then again for all servers to connect.
        on_finished: Called when the job has ended and all streams are closed, and again after any later stream closes.
        hold: After a successful job, keep servers and readers until `release` so that the weights can be saved. If all
            workers are lost, keep them for SHUTDOWN_GRACE_S, during which the launcher may call `interrupt`.
        log: The write-ahead log, if the job should survive a controller crash.
    """

    def __init__(
        self,
        config: RunConfig,
        job: bytes,
        hello_s: float,
        on_finished: Callable[[], None],
        hold: bool = False,
        log: WriteAheadLog | None = None,
    ) -> None:
        self.config, self.job, self.hello_s, self._on_finished = config, job, hello_s, on_finished
        self.core: Controller = build_controller(config, BackgroundFinalizer(), job, log is not None and not log.is_new)
        self.outcome: tuple[str, bool] | None = None  # (reason, failed) once the job has ended
        self.rejected = 0  # number of malformed or disallowed frames
        self.logs = MetricQueue()
        self._memory_check = MemoryCheck(config)
        self._hold = hold
        if log is not None and log.numerics_id != numerics_id():  # that release placed the first request at once
            self.core.registry.first_held_rank = sys.maxsize
        self._recovery = Recovery(log)
        self.connections = ConnectionTable(job, config.servers, self._recovery)
        self._servers = ServerTable(config, self.core.replicas, self.connections.routes, config.server_lease_s)
        self._failover = Failover(self, self.connections, self._servers, self._recovery)
        self._reconnect = Reconnect(self.connections, self._servers, self._recovery, self)
        self._admission = Admission(self, self._servers, self._failover, self._reconnect, self._recovery)
        self._is_abandoned = False
        self._metrics: dict[str, Any] = {}
        self._timer: asyncio.TimerHandle | None = None
        self._shutdown_timer: asyncio.TimerHandle | None = None
        if log is not None:
            self._recovery.snapshots = Snapshots(self, TRANSIENT_FIELDS)

    # Streams

    def open(self) -> ControlConnection:
        """Register a new stream, which must send its Hello within `hello_s`."""
        connection = self.connections.add()
        connection.set_deadline(self._recovery.call_later(self.hello_s, self._admission.on_timeout, connection))
        return connection

    def receive(self, connection: ControlConnection, raw: bytes) -> None:
        """Process one frame from a peer. Invalid frames are counted and ignored."""
        try:
            frame = decode_peer_frame(raw)
        except FrameError as error:
            if connection.state == "new":
                self.connections.refuse(
                    connection, Refusal("hello", "a valid Hello", str(error), "use the same ps release on all hosts")
                )
            else:
                self.rejected += 1
            return
        connection.on_frame(time.monotonic(), isinstance(frame, AckFrame))
        match frame:
            case Hello() if connection.state == "new":
                self._admission.on_hello(connection, frame)
            case HeartbeatFrame():
                pass
            case AckFrame(number):
                connection.resend_buffer.acknowledge(number)
                self.connections.send(connection, AckFrame(connection.last_received))
            case ClosingFrame():
                connection.is_closing = True
            case MessageFrame(encoded, number) if connection.state == "joined":
                self._on_messages(connection, encoded, number)
            case MetricsJson(text) if connection.state == "joined":
                self._store_metrics(connection, text)
            case Leaving(reason) if connection.state == "joined":
                self._on_leaving(connection, reason)
            case _ if connection.state == "new":
                got = type(frame).__name__
                self.connections.refuse(
                    connection, Refusal("hello", "a Hello as the first frame", got, "send Hello right after connecting")
                )
            case _ if connection.state != "over":  # frames that were in flight at close are not errors
                self.rejected += 1
        if connection.state == "over":
            self._servers.on_late_frame(connection)

    def on_stream_end(self, connection: ControlConnection) -> None:
        """Handle a stream that either side has closed. A member that has not announced it may reconnect."""
        member = self.core.members.get(connection.rank)
        has_left = connection.is_closing or connection.drain_deadline or (member is not None and member.state == "done")
        if connection.state == "joined" and self.outcome is None and not has_left:
            self._reconnect.await_peer(connection)
        else:
            self.on_closed(connection)

    def on_closed(self, connection: ControlConnection) -> None:
        """Remove a connection for good."""
        peer_ids = self.connections.remove(connection)
        had_joined, connection.state = connection.state == "joined", "over"
        if self.outcome is None and had_joined:
            with self._recovery.event("closed", connection.number, connection.loss_reason):
                self._on_peer_lost(connection, peer_ids)
        if self.outcome is not None and not self.connections.by_number:
            self._on_finished()

    def _on_leaving(self, connection: ControlConnection, reason: str) -> None:
        with self._recovery.event("leaves", connection.number, reason):
            connection.loss_reason = reason
            if connection.shard >= 0:
                self._failover.on_leaving(connection, self._hold)

    def _on_peer_lost(self, connection: ControlConnection, peer_ids: list[PeerId]) -> None:
        if connection.shard >= 0:
            if connection.is_follower or server_peer(connection.shard) in peer_ids:  # otherwise already replaced
                self._failover.on_server_lost(connection)
        elif connection.rank >= 0 and worker_peer(connection.rank) in peer_ids:  # otherwise already replaced
            self.worker_lost(connection.rank, connection.loss_reason)
        elif connection.name in self.core.readers:
            self.core.readers.remove(connection.name)

    # Launcher interface

    def stop(self, reason: str, failed: bool) -> None:
        """Stop the job. Repeated calls do nothing."""
        with self._recovery.event("stop", reason, failed):
            self.dispatch(lambda now: self.core.handle(CONTROLLER, Stop(reason, failed), now))

    def worker_lost(self, rank: int, reason: str) -> None:
        """Report that a worker has died. This is ignored if it had already finished."""
        with self._recovery.event("worker_lost", rank, reason):
            self.dispatch(lambda now: self.core.worker_lost(rank, reason, now))

    def worker_absent(self, rank: int, reason: str) -> None:
        """Continue without a worker that may return. See `Controller.worker_absent`."""
        with self._recovery.event("worker_absent", rank, reason):
            self.dispatch(lambda now: self.core.worker_absent(rank, reason, now))

    def server_lost(self, shard: int, reason: str) -> None:
        """Fail the job because a server has died."""
        if self.is_held:  # training succeeded, but its weights can no longer be saved
            self.core.context.stopped = Stop(f"server {shard} was lost ({reason}) before the weights were saved", True)
            self.core.context.culprit = server_peer(shard)
        elif self.outcome is None and self.core.stopped is not None:
            self._start_shutdown_timer()  # workers would block on the lost server while finishing their clock
        with self._recovery.event("server_lost", shard, reason):
            self.dispatch(lambda now: self.core.server_lost(shard, reason, now))

    def server_leaving(self, shard: int, reason: str) -> None:
        """Fail the job after a final checkpoint, because a server is about to exit."""
        with self._recovery.event("server_leaving", shard, reason):
            self.dispatch(lambda now: self.core.server_leaving(shard, reason, now))

    def interrupt(self, reason: str) -> None:
        """Stop the job gracefully after a signal to the launcher, even if the same signal has killed all workers."""
        with self._recovery.event("interrupt", reason):
            if self.outcome is None and self.core.stopped is not None and self._may_be_interrupted:
                self.core.context.stopped, self.core.context.culprit = Stop(reason, False), None
                if self._shutdown_timer is not None:
                    self._shutdown_timer.cancel()
                    self._shutdown_timer = None
            self.stop(reason, False)

    def request_checkpoint(self) -> None:
        """Request a last checkpoint without stopping the job. Its completion shows in `status`."""
        with self._recovery.event("hurry"):
            self.dispatch(self.core.request_checkpoint)

    def release(self) -> None:
        """Stop holding the weights, so that servers and readers exit as soon as the job has ended."""
        self._hold = False
        self.dispatch(lambda now: [])

    def finish(self) -> None:
        """Record the job's outcome, send Goodbye to all peers and ignore their further messages."""
        if self.outcome is not None:
            return
        assert self.core.stopped is not None
        if self._recovery.log is not None:
            self._recovery.log.remove()
            self._recovery.log = None
        self.outcome = (self.core.stopped.reason, self.core.stopped.failed)
        for timer in (self._timer, self._shutdown_timer):
            if timer is not None:
                timer.cancel()
        for connection in self.connections.all():
            if connection.state != "over":
                self.connections.close(connection, Goodbye(*self.outcome))
        self._reconnect.shorten_deadlines()
        if not self.connections.by_number:
            self._on_finished()

    def status(self) -> dict[str, Any]:
        """Return the router's fields of `ControlServer.status`."""
        now, core = self._recovery.now(), self.core
        job = job_status(core)
        for worker in job["workers"]:
            member = core.members[worker["rank"]]
            worker["silent_s"] = now - member.last_seen if member.incarnation else -1.0
            worker["waits_for"] = core.deadlocks.blocked_on(worker["rank"])
            connection = self.connections.routes.get(worker_peer(worker["rank"]))
            worker["host"] = "" if connection is None or connection.hello is None else connection.hello.host
        return job | {
            "servers": self._servers.status(self.outcome is not None),
            "given_up": [
                (connection.hello.host, connection.hello.pid)
                for connection in self._servers.evicted
                if connection.hello
            ],
            "given_up_names": [connection.hello.process for connection in self._servers.evicted if connection.hello],
            "events": [*self._failover.events, *core.failed_alone, *filter(None, [self._recovery.error])],
            "servers_leaving": self._failover.are_all_leaving(),
            "abandoned": self._is_abandoned,
            "failovers": len(self._failover.events),
            "failed": core.stopped is not None and core.stopped.failed,
            "culprit": core.context.culprit,  # "worker:RANK" or "server:SHARD" if that peer's failure stopped the job
            "began_at": None if core.first_clock_at is None else core.first_clock_at - self._recovery.clock_offset,
            "minimises": core.lbfgs.is_running,
            "metrics": dict(self._metrics),
            "memory": self._memory_check.status(),
            "refused": self.connections.refused,
            "rejected": self.rejected,
            "dropped_logs": self.logs.dropped,
            "release": __version__,
            "wire_version": wire.WIRE_VERSION,
            "unix_time": time.time(),
        }

    def missing_shards(self) -> list[int]:
        """Return the shards that lack a primary or, before the first worker has joined, a follower."""
        return self._admission.missing_shards()

    # Messages

    def _on_messages(self, connection: ControlConnection, encoded: bytes, number: int) -> None:
        connection.last_received = number
        if number and number % ACK_EVERY == 0:
            self.connections.send(connection, AckFrame(number))
        try:
            bodies = wire.decode(encoded, self.job)
        except FrameError:
            self.rejected += 1
            return
        wants_any_rank = any(isinstance(body, Enroll) and body.rank < 0 and not body.reader for body in bodies)
        if wants_any_rank and not self._recovery.replaying:
            self._reconnect.vacate_reserved_rank()
        member = self.core.members.get(connection.rank)
        is_reserved = member is not None and member.is_reserved  # any message revives it, so it must be logged
        if all(map(_is_unlogged, bodies)) and not is_reserved:
            for body in bodies:
                self._deliver(connection, body)
        else:
            with self._recovery.event("heard", connection.number, encoded, number):
                for body in bodies:
                    self._deliver(connection, body)

    def _deliver(self, connection: ControlConnection, body: Any) -> None:
        member = self.core.members.get(connection.rank)
        if (reason := check_sender(connection, body, member is not None and member.is_absent)) is not None:
            self.rejected += 1
            self.connections.route([ControlSend(connection.name, Rejected(0, reason, fenced=False))])
        elif isinstance(body, ServerUnreachable):
            self._on_server_unreachable(connection, body)
        elif isinstance(body, Enroll):
            self.dispatch(lambda now: self._bind_rank(connection, body, self.core.handle(connection.name, body, now)))
        else:
            if isinstance(body, LogMetrics) and body.incarnation == self.core.members[connection.rank].incarnation:
                values = dict(zip(body.names, body.values, strict=False))
                self.logs.put(
                    LoggedMetrics(time.monotonic() - max(body.ago, 0.0), connection.rank, int(body.clock), values)
                )
            self.dispatch(lambda now: self.core.handle(connection.name, body, now))
            if isinstance(body, Register):
                self.dispatch(self._check_memory)

    def _on_server_unreachable(self, connection: ControlConnection, report: ServerUnreachable) -> None:
        """Have a worker wait out an outage. If the others reach that server, they continue without it meanwhile."""
        if self._recovery.replaying or self.outcome is not None or not self._failover.on_unreachable(report):
            return
        self.connections.send(connection, MessageFrame(wire.encode(self.job, KeepWaiting())), resendable=False)
        if self._failover.is_only_reporter(report) and self.core.members.can_drop_one:
            self.worker_absent(report.worker, f"it cannot reach server {report.server}")

    def _check_memory(self, now: float) -> list[ControlSend]:
        reason = self._memory_check.check(self.core, self.connections.by_number.values())
        return self.core.handle(CONTROLLER, Stop(reason, True), now) if reason else []

    def _bind_rank(self, connection: ControlConnection, enroll: Enroll, sends: list[ControlSend]) -> list[ControlSend]:
        """Route a newly assigned rank to the enrolling connection, replacing any older route for that rank."""
        for send in sends:
            match send.body:
                case EnrollReply(worker, _, nonce) if worker >= 0 and nonce == enroll.nonce:
                    connection.rank = int(worker)
                    self.connections.routes[worker_peer(connection.rank)] = connection
        return sends

    def _store_metrics(self, connection: ControlConnection, text: str) -> None:
        try:
            if len(text.encode()) > METRICS_BYTES_MAX:
                raise ValueError
            self._metrics[connection.display_name] = json.loads(text)
        except (ValueError, RecursionError):
            self.rejected += 1

    def dispatch(self, event: Callable[[float], list[ControlSend]]) -> None:
        """Run an event on the core and send its messages, then reset the timer and check whether the job has ended."""
        if self.outcome is not None:
            return
        try:
            self.connections.route(event(self._recovery.now()))
        except Exception:  # a controller bug must fail the job rather than hang it
            self.core.context.stopped = self.core.stopped or Stop(
                f"the controller failed:\n{traceback.format_exc()}", True
            )
            self._start_shutdown_timer()
        if self._timer is not None:
            self._timer.cancel()
        is_writing = self.core.shutdown.final_checkpoint == "pending"
        wait = float("inf") if self.is_held and not is_writing else self.core.next_timer() - self._recovery.now()
        self._timer = None if wait == float("inf") else self._recovery.call_later(max(wait, 0.001), self._on_timer)
        self._failover.check_followers()
        if self.core.stopped is not None and not is_writing:
            if self.is_held:
                self._dismiss_workers()
            elif not self._has_running_workers and not self._may_be_interrupted:
                self.finish()
            elif self.core.stopped.failed:
                self._start_shutdown_timer()

    @property
    def _is_isolated(self) -> bool:
        """Whether the controller hears no peer at all, so that the fault is probably in its own network."""
        now, joined = time.monotonic(), [c for c in self.connections.all() if c.state == "joined"]
        return not any(now - connection.last_heard < SILENT_S for connection in joined)

    @property
    def _has_running_workers(self) -> bool:
        return any(member.state == "running" for member in self.core.members.values())

    @property
    def is_held(self) -> bool:
        """Whether training has succeeded and the servers and readers are being kept until `release`."""
        stopped = self.core.stopped
        ended = self.outcome is None and stopped is not None and not stopped.failed
        return ended and self._hold and not self._has_running_workers

    @property
    def _may_be_interrupted(self) -> bool:
        """Whether the workers may have been killed by a job-wide signal that the launcher has yet to report."""
        lost = any(member.state == "lost" for member in self.core.members.values())
        return lost and self._hold and not self.missing_shards()

    def _dismiss_workers(self) -> None:
        assert self.core.stopped is not None
        for connection in self.connections.all():
            if connection.role == "worker" and connection.state != "over":
                self.connections.close(connection, Goodbye(self.core.stopped.reason, self.core.stopped.failed))

    def _on_timer(self, last_seen: Sequence[tuple[int, float]] | None = None) -> None:
        """Run the core's timer.

        The write-ahead log omits some messages, so the event stores each worker's last contact time. Replay passes
        those times as `last_seen`.
        """
        members = self.core.members
        if last_seen is None:
            for rank in members.running() if self._is_isolated else ():  # their leases must not expire
                members[rank].last_seen = self._recovery.now()
            last_seen = [(rank, member.last_seen) for rank, member in members.items()]
        with self._recovery.event("timer", last_seen):
            for rank, seen_at in last_seen:
                members[rank].last_seen = seen_at
            self.dispatch(self.core.on_timer)

    def _start_shutdown_timer(self) -> None:
        if self._shutdown_timer is None:
            self._shutdown_timer = self._recovery.call_later(SHUTDOWN_GRACE_S, self.finish)

    # ---- crash recovery ---------------------------------------------------------------------------------------------

    def recover(self) -> None:
        """Rebuild the job's state from the write-ahead log, then wait for its peers to reconnect."""
        self._recovery.restore_snapshot()
        for connection in self.connections.all():
            connection.awaits_reconnect = True
        if (checkpoints := self.core.checkpoints) is not None:
            checkpoints.is_suspended = True  # an interrupted checkpoint starts over
            checkpoints.restart()
        self._recovery.replay(self._replay_event)
        self._failover.events.clear()
        self._recovery.call_later(self.config.timeout_s, self._abandon_if_replaced)  # before the peers expire
        self._reconnect.await_peers()
        for connection in self.connections.all():
            if connection.drain_deadline:
                connection.drain_deadline = time.monotonic() + self.config.timeout_s
                self._recovery.call_later(RECONNECT_S, self._failover.drain, connection)
        now, self._shutdown_timer = self._recovery.now(), None
        self.core.members.reset_deadlines(now)
        if checkpoints is not None:
            checkpoints.restart_interval(now)
        if self._servers.followers:
            self._failover.monitor_heartbeats()
        with self._recovery.event("recovered"):
            self._repeat_stop()

    def _repeat_stop(self) -> None:
        """Send the stop again. When it was first sent may have depended on checkpoint I/O, which is not replayed."""
        stop = self.core.stopped
        running = self.core.members.running() if stop is not None else []
        self.dispatch(
            lambda now: [*(ControlSend(worker_peer(rank), stop) for rank in running), *self.core.peer_returned(now)]
        )

    def _abandon_if_replaced(self) -> None:
        """Give the recovered job up if only new servers have come. They repeat their handshake with the next job."""
        if self._admission.has_only_new_servers:
            assert self._recovery.log is not None
            self._recovery.log.remove()
            self.detach()
            self._is_abandoned = True

    def detach(self) -> None:
        """Stop handling events but keep the write-ahead log, so that the next controller can take over the job."""
        if self._recovery.log is not None:
            self._recovery.log.close()
        self._recovery.log, self.outcome = None, ("the controller exited while the job continues", False)

    def _replay_event(self, name: str, *args: Any) -> None:
        """Apply one log entry. The event names, such as "heard" and "hurry", are fixed by the `--state` file format."""
        job_events: dict[str, Callable[..., None]] = {
            "hello": self._replay_hello,
            "timer": self._on_timer,
            "stop": self.stop,
            "worker_lost": self.worker_lost,
            "worker_absent": self.worker_absent,
            "server_lost": self.server_lost,
            "server_leaving": self.server_leaving,
            "recovered": self._repeat_stop,
            "interrupt": self.interrupt,
            "hurry": self.request_checkpoint,
        }
        connection_events: dict[str, Callable[..., None]] = {
            "heard": self._on_messages,
            "closed": self._replay_closed,
            "gave up": self._failover.evict,
            "leaves": self._on_leaving,
        }
        if name in job_events:
            job_events[name](*args)
        elif (connection := self.connections.by_number.get(args[0])) is not None:
            connection_events[name](connection, *args[1:])

    def _replay_hello(self, number: int, raw: bytes, follows: int = -1) -> None:
        hello, connection = decode_peer_frame(raw), self.connections.add(number)
        assert isinstance(hello, Hello)
        connection.awaits_reconnect = True
        self._admission.on_hello(connection, hello, follows)

    def _replay_closed(self, connection: ControlConnection, reason: str) -> None:
        connection.loss_reason = reason
        self.on_closed(connection)
