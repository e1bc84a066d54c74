"""The controller core among its peers' streams: who joins, what goes where, when it is over. In the loop's thread."""

from __future__ import annotations

import asyncio
import json
import time
import traceback
from collections.abc import Callable, Sequence
from typing import Any

from ps import wire
from ps.config import RunConfig
from ps.control.frames import (
    METRICS_BYTES_MAX,
    Alive,
    Body,
    Got,
    Leaving,
    MetricsJson,
    read_to_controller,
    to_controller,
)
from ps.control.handshake import Goodbye, Hello, Refusal, Welcome, check
from ps.control.resend_buffer import GOT_EVERY
from ps.controller.build import build_controller
from ps.controller.checkpoint_io import BackgroundFinalizer
from ps.controller.core.actions import Send
from ps.controller.core.controller import Controller
from ps.controller.rpc.connection import Line, misplaced
from ps.controller.rpc.connection_table import ConnectionTable
from ps.controller.rpc.failover import Failover
from ps.controller.rpc.memory_check import Rooms
from ps.controller.rpc.metric_queue import Logged, Logs
from ps.controller.rpc.reconnect import BACK_S, Reconnect
from ps.controller.rpc.recovery import Lasting
from ps.controller.rpc.servers import Servers
from ps.controller.rpc.wal import EventLog
from ps.controller.status import of_job
from ps.errors import FrameError
from ps.messages import Committed, Enroll, Enrolled, Log, Progress, Register, Rejected, Stop
from ps.types import CONTROLLER, PeerId, server_peer, worker_peer
from ps.version import __version__

PASSING = (Progress, Log, Committed)  # messages that come again and again: the next one says all that the last one did
LEAVE_S = 2.0  # after a failure the others have so long for their last words


class Hub:
    """Brings frames to the core and its answers to the streams.

    on_over: called when the job is over and every stream has ended; again after streams of who comes later still.
    hold: at an end that is no failure servers and readers stay until `release`, so that the values can be saved; when
    all workers are lost they do for LEAVE_S, in which the owner may say `interrupt`.
    log: of a run that goes on when its controller has died: see `ps.controller.rpc.reconnect`.
    """

    def __init__(
        self,
        config: RunConfig,
        job: bytes,
        hello_s: float,
        on_over: Callable[[], None],
        hold: bool = False,
        log: EventLog | None = None,
    ) -> None:
        self.config, self.job, self.hello_s, self._on_over = config, job, hello_s, on_over
        self.core: Controller = build_controller(config, BackgroundFinalizer())
        self.outcome: tuple[str, bool] | None = None  # reason, failed; once the job is over
        self.rejected = 0  # frames that were none, or not the sender's to say
        self.logs = Logs()
        self._rooms = Rooms(config)
        self._hold = hold
        self._readers = 0
        self._lasting = Lasting(log)
        self.connections = ConnectionTable(job, config.servers, self._lasting)
        self._servers = Servers(config, self.core.seats, self.connections.routes, config.server_lease_s)
        self._failover = Failover(self, self.connections, self._servers, self._lasting)
        self._reconnect = Reconnect(self.connections, self._servers, self._lasting, self.closed)
        self._metrics: dict[str, Any] = {}
        self._timer: asyncio.TimerHandle | None = None
        self._grace: asyncio.TimerHandle | None = None

    # ---- streams ----------------------------------------------------------------------------------------------------

    def open(self) -> Line:
        """A stream has begun; it has `hello_s` to say who it is."""
        line = self.connections.add()
        line.set_late(self._lasting.call_later(self.hello_s, self._late, line))
        return line

    def receive(self, line: Line, raw: bytes) -> None:
        """One frame of a peer; what does not hold is counted and passed over."""
        line.heard_at = time.monotonic()
        try:
            frame = read_to_controller(raw)
        except FrameError as error:
            if line.state == "new":
                self.connections.refuse(
                    line, Refusal("hello", "a Hello of this release", str(error), "run one release everywhere")
                )
            else:
                self.rejected += 1
            return
        match frame:
            case Hello() if line.state == "new":
                self._greet(line, frame)
            case Alive():
                pass
            case Got(number):
                line.kept.got(number)
            case Body(encoded, number) if line.state == "joined":
                self._hear(line, encoded, number)
            case MetricsJson(text) if line.state == "joined":
                self._note(line, text)
            case Leaving(why) if line.state == "joined":
                self._is_left(line, why)
            case _ if line.state == "new":
                got = type(frame).__name__
                self.connections.refuse(
                    line, Refusal("hello", "a Hello as the first frame", got, "say first who you are")
                )
            case _ if line.state != "over":  # what was under way when it ended is nobody's mistake
                self.rejected += 1
        if line.state == "over":
            self._servers.heard_late(line)

    def closed(self, line: Line) -> None:
        """A stream has ended, whoever ended it."""
        gone = self.connections.remove(line)
        was_there, line.state = line.state == "joined", "over"
        if self.outcome is None and was_there:
            with self._lasting.event("closed", line.number, line.why):
                self._lose(line, gone)
        if self.outcome is not None and not self.connections.by_number:
            self._on_over()

    def _is_left(self, line: Line, why: str) -> None:
        with self._lasting.event("leaves", line.number, why):
            line.why = why
            if line.shard >= 0:
                self._failover.on_leaving(line, self._hold)

    def _lose(self, line: Line, gone: list[PeerId]) -> None:
        if line.shard >= 0:
            if line.follows or server_peer(line.shard) in gone:  # else another one is in its place
                self._failover.on_server_lost(line)
        elif line.rank >= 0 and worker_peer(line.rank) in gone:  # else a later stream has taken its place
            self.worker_lost(line.rank, line.why)
        elif line.name in self.core.readers:
            self.core.readers.remove(line.name)

    # ---- what the owner of the run says -----------------------------------------------------------------------------

    def stop(self, reason: str, failed: bool) -> None:
        """Ends the job; the second does nothing."""
        with self._lasting.event("stop", reason, failed):
            self.dispatch(lambda now: self.core.handle(CONTROLLER, Stop(reason, failed), now))

    def worker_lost(self, rank: int, why: str) -> None:
        """This worker is gone. Nothing happens when it has finished."""
        with self._lasting.event("worker_lost", rank, why):
            self.dispatch(lambda now: self.core.worker_lost(rank, why, now))

    def server_lost(self, shard: int, why: str) -> None:
        """This server is gone, and the job with it."""
        if self._is_held:  # the core has ended already, but not in order after all
            self.core.context.stopped = Stop(f"server {shard} was lost ({why}) before its values were let go", True)
            self.core.context.culprit = server_peer(shard)
        elif self.outcome is None and self.core.stopped is not None:
            self._hurry()  # workers that finish their clock would wait for it
        with self._lasting.event("server_lost", shard, why):
            self.dispatch(lambda now: self.core.server_lost(shard, why, now))

    def interrupt(self, reason: str) -> None:
        """The owner was asked to end: the job ends in order, though all workers may be lost, by the same signal."""
        with self._lasting.event("interrupt", reason):
            if self.outcome is None and self.core.stopped is not None and self._may_be_interrupted:
                self.core.context.stopped, self.core.context.culprit = Stop(reason, False), None
                if self._grace is not None:
                    self._grace.cancel()
                    self._grace = None
            self.stop(reason, False)

    def hurry(self) -> None:
        """A last checkpoint is to be made: see `status`."""
        with self._lasting.event("hurry"):
            self.dispatch(self.core.hurry)

    def release(self) -> None:
        """Nobody needs the values any more: servers and readers leave at the end, or now if it has been."""
        self._hold = False
        self.dispatch(lambda now: [])

    def finish(self) -> None:
        """Says goodbye to all; what they say from now on is not heard."""
        if self.outcome is not None:
            return
        assert self.core.stopped is not None
        if self._lasting.log is not None:
            self._lasting.log.remove()
            self._lasting.log = None
        self.outcome = (self.core.stopped.reason, self.core.stopped.failed)
        for timer in (self._timer, self._grace):
            if timer is not None:
                timer.cancel()
        for line in self.connections.all():
            if line.state != "over":
                self.connections.close(line, Goodbye(*self.outcome))
        self._reconnect.shorten_deadlines()
        if not self.connections.by_number:
            self._on_over()

    def status(self) -> dict[str, Any]:
        """See ControlServer.status."""
        now, core = self._lasting.now(), self.core
        job = of_job(core)
        for worker in job["workers"]:
            member = core.members[worker["rank"]]
            worker["silent_s"] = now - member.heard if member.incarnation else -1.0
            worker["waits_for"] = core.knots.whom(worker["rank"])
            line = self.connections.routes.get(worker_peer(worker["rank"]))
            worker["host"] = "" if line is None or line.hello is None else line.hello.host
        return job | {
            "servers": self._servers.status(self.outcome is not None),
            "given_up": [(line.hello.host, line.hello.pid) for line in self._servers.given_up if line.hello],
            "given_up_names": [line.hello.process for line in self._servers.given_up if line.hello],
            "events": [*self._failover.events, *filter(None, [self._lasting.failed])],
            "failovers": len(self._failover.events),
            "failed": core.stopped is not None and core.stopped.failed,
            "culprit": core.context.culprit,  # "worker:RANK" or "server:SHARD" if that peer's failure stopped the job
            "began_at": None if core.began_at is None else core.began_at - self._lasting.shift,
            "minimises": core.minimiser.is_at_work,
            "metrics": dict(self._metrics),
            "memory": self._rooms.status(),
            "refused": self.connections.refused,
            "rejected": self.rejected,
            "dropped_logs": self.logs.dropped,
            "release": __version__,
            "wire_version": wire.WIRE_VERSION,
            "unix_time": time.time(),
        }

    # ---- joining ----------------------------------------------------------------------------------------------------

    def _greet(self, line: Line, hello: Hello) -> None:
        if not self.core.batches.all and not self._lasting.repeats:
            hello = self._reconnect.match_repeated_hello(hello)
        if not hello.line:
            with self._lasting.event("hello", line.number, to_controller(hello)):
                self._judge(line, hello)
        elif self._reconnect.resume(line, hello, self.outcome):
            self.connections.send(line, self._welcome_of(line))
            for raw in line.kept.left():
                line.outbox.put(raw)

    def _judge(self, line: Line, hello: Hello) -> None:
        line.hello = hello
        if (refusal := check(hello, self.job)) is not None:
            self.connections.refuse(line, refusal)
        elif self.core.stopped is not None and (
            self.outcome is not None or self.core.stopped.failed or (self._is_held and hello.role == "worker")
        ):
            self.connections.close(line, Goodbye(self.core.stopped.reason, self.core.stopped.failed))
        elif hello.role == "server":
            self._greet_server(line, hello)
        else:
            line.state = "waiting"
            line.set_late(self._lasting.call_later(self.hello_s, self._late, line))
            self._welcome_waiting()

    def _greet_server(self, line: Line, hello: Hello) -> None:
        if self._failover.admit(line, hello):
            self._welcome(line)
            if not line.follows:
                self.connections.send_backlog(line)
            self._failover.monitor_heartbeats()
            self._welcome_waiting()

    def _welcome_waiting(self) -> None:
        if not self.missing():
            waiting = [line for line in self.connections.by_number.values() if line.state == "waiting"]
            for line in waiting:
                self._welcome(line)

    def _welcome(self, line: Line) -> None:
        line.set_late(None)
        line.state = "joined"
        if line.role == "reader":
            self.connections.routes[PeerId(f"reader:{self._readers}")] = line
            del self.connections.routes[line.name]
            line.name = PeerId(f"reader:{self._readers}")
            self._readers += 1
        self.connections.send(line, self._welcome_of(line))

    def _welcome_of(self, line: Line) -> Welcome:
        place = (line.shard, self._servers.there(), line.seat)
        return Welcome(self.job, self.config, *place, line.number, self._lasting.log is not None, line.got)

    def _late(self, line: Line) -> None:
        """Its deadline has come before its Hello, or before all servers."""
        if line.state == "waiting":
            wanted, missing, followers = self.config.servers, len(self._servers.absent()), ""
            if self.config.replicas > 1 and not self._had_workers():
                wanted, missing, followers = 2 * wanted, missing + len(self._servers.alone()), ", half as followers"
            got = f"{wanted - missing} after {self.hello_s:g} s, {missing} missing"
            remedy = "start the missing servers, then this again"
            self.connections.refuse(line, Refusal("servers", f"{wanted} servers{followers}", got, remedy))
        elif line.state == "new":
            expected, got = f"a Hello within {self.hello_s:g} s", "nothing"
            self.connections.refuse(line, Refusal("hello", expected, got, "say first who you are"))

    def missing(self) -> list[int]:
        """Shards whose servers are not there; before the first worker, those without a follower, too."""
        missing = self._servers.absent()
        if not self._had_workers():
            missing += [shard for shard in self._servers.alone() if shard not in missing]
        return missing

    def _had_workers(self) -> bool:
        return any(member.incarnation for member in self.core.members.values())

    # ---- messages ---------------------------------------------------------------------------------------------------

    def _hear(self, line: Line, encoded: bytes, number: int) -> None:
        line.got = number
        if number and number % GOT_EVERY == 0:
            self.connections.send(line, Got(number))
        try:
            bodies = wire.decode(encoded, self.job)
        except FrameError:
            self.rejected += 1
            return
        member = self.core.members.get(line.rank)
        is_kept = member is not None and member.is_kept  # then any word of it brings it back
        if all(isinstance(body, PASSING) for body in bodies) and not is_kept:
            for body in bodies:
                self._take(line, body)
        else:
            with self._lasting.event("heard", line.number, encoded, number):
                for body in bodies:
                    self._take(line, body)

    def _take(self, line: Line, body: Any) -> None:
        if (why := misplaced(line, body)) is not None:
            self.rejected += 1
            self.connections.route([Send(line.name, Rejected(0, why, fenced=False))])
        elif isinstance(body, Enroll):
            self.dispatch(lambda now: self._bind(line, body, self.core.handle(line.name, body, now)))
        else:
            if isinstance(body, Log) and body.incarnation == self.core.members[line.rank].incarnation:
                values = dict(zip(body.names, body.values, strict=False))
                self.logs.put(Logged(time.monotonic() - max(body.ago, 0.0), line.rank, int(body.clock), values))
            self.dispatch(lambda now: self.core.handle(line.name, body, now))
            if isinstance(body, Register):
                self.dispatch(self._look_at_memory)

    def _look_at_memory(self, now: float) -> list[Send]:
        why = self._rooms.look(self.core, self.connections.by_number.values())
        return self.core.handle(CONTROLLER, Stop(why, True), now) if why else []

    def _bind(self, line: Line, enroll: Enroll, sends: list[Send]) -> list[Send]:
        """The stream that asked becomes that of the rank it got; an older one of that rank keeps its own name only."""
        for send in sends:
            match send.body:
                case Enrolled(worker, _, nonce) if worker >= 0 and nonce == enroll.nonce:
                    line.rank = int(worker)
                    self.connections.routes[worker_peer(line.rank)] = line
        return sends

    def _note(self, line: Line, text: str) -> None:
        try:
            if len(text.encode()) > METRICS_BYTES_MAX:
                raise ValueError
            self._metrics[line.title] = json.loads(text)
        except (ValueError, RecursionError):
            self.rejected += 1

    def dispatch(self, event: Callable[[float], list[Send]]) -> None:
        """Asks the core and performs its answer; then looks at the timers and whether the job is over."""
        if self.outcome is not None:
            return
        try:
            self.connections.route(event(self._lasting.now()))
        except Exception:  # a bug of ours must not become a hang of the user's
            self.core.context.stopped = self.core.stopped or Stop(
                f"the controller failed:\n{traceback.format_exc()}", True
            )
            self._hurry()
        if self._timer is not None:
            self._timer.cancel()
        wait = float("inf") if self._is_held else self.core.next_timer() - self._lasting.now()
        self._timer = None if wait == float("inf") else self._lasting.call_later(max(wait, 0.001), self._on_timer)
        self._failover.check_followers()
        if self.core.stopped is not None:
            if self._is_held:
                self._dismiss_workers()
            elif not self._anybody_runs and not self._may_be_interrupted:
                self.finish()
            elif self.core.stopped.failed:
                self._hurry()

    @property
    def _anybody_runs(self) -> bool:
        return any(member.state == "running" for member in self.core.members.values())

    @property
    def _is_held(self) -> bool:
        """Training has ended well, and servers and readers are still to stay."""
        stopped = self.core.stopped
        ended = self.outcome is None and stopped is not None and not stopped.failed
        return ended and self._hold and not self._anybody_runs

    @property
    def _may_be_interrupted(self) -> bool:
        """What has ended the workers may have been a signal to all processes, and the owner's word still to come."""
        lost = any(member.state == "lost" for member in self.core.members.values())
        return lost and self._hold and not self.missing()

    def _dismiss_workers(self) -> None:
        assert self.core.stopped is not None
        for line in self.connections.all():
            if line.role == "worker" and line.state != "over":
                self.connections.close(line, Goodbye(self.core.stopped.reason, self.core.stopped.failed))

    def _on_timer(self, heard: Sequence[tuple[int, float]] | None = None) -> None:
        """heard: when each worker was, as not all that they say is written down."""
        members = self.core.members
        heard = [(rank, member.heard) for rank, member in members.items()] if heard is None else heard
        with self._lasting.event("timer", heard):
            for rank, at in heard:
                members[rank].heard = at
            self.dispatch(self.core.on_timer)

    def _hurry(self) -> None:
        if self._grace is None:
            self._grace = self._lasting.call_later(LEAVE_S, self.finish)

    # ---- crash recovery ---------------------------------------------------------------------------------------------

    def recover(self) -> None:
        """Rebuild the job's state from the write-ahead log, then wait for its peers to reconnect."""
        checkpoints, self.core.checkpoints = self.core.checkpoints, None  # an interrupted checkpoint starts over
        self._lasting.repeat(self._replay_event)
        self._failover.events.clear()
        self._reconnect.await_peers()
        for line in self.connections.all():
            if line.leaves_by:
                self._lasting.call_later(BACK_S, self._failover.drain, line)
        now, self._grace = self._lasting.now(), None
        self.core.members.excuse(now)
        if checkpoints is not None:
            checkpoints.begin_again(now)
            self.core.checkpoints = checkpoints
        if self._servers.following:
            self._failover.monitor_heartbeats()
        self.dispatch(lambda now: [])

    def detach(self) -> None:
        """Stop handling events but keep the write-ahead log, so that the next controller can take over the job."""
        assert self._lasting.log is not None
        self._lasting.log.close()
        self._lasting.log, self.outcome = None, ("its controller has left", False)

    def _replay_event(self, name: str, *args: Any) -> None:
        """Apply one log entry. The event names are part of the `--state` file format."""
        job_events: dict[str, Callable[..., None]] = {
            "hello": self._replay_hello,
            "timer": self._on_timer,
            "stop": self.stop,
            "worker_lost": self.worker_lost,
            "server_lost": self.server_lost,
            "interrupt": self.interrupt,
            "hurry": self.hurry,
        }
        connection_events: dict[str, Callable[..., None]] = {
            "heard": self._hear,
            "closed": self._replay_closed,
            "gave up": self._failover.evict,
            "leaves": self._is_left,
        }
        if name in job_events:
            job_events[name](*args)
        elif (line := self.connections.by_number.get(args[0])) is not None:
            connection_events[name](line, *args[1:])

    def _replay_hello(self, number: int, raw: bytes) -> None:
        hello, line = read_to_controller(raw), self.connections.add(number)
        assert isinstance(hello, Hello)
        line.is_away = True
        self._greet(line, hello)

    def _replay_closed(self, line: Line, reason: str) -> None:
        line.why = reason
        self.closed(line)
