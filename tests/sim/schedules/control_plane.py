"""A simulator whose controller is the real router with a write-ahead log, reached over streams that can break.

Only gRPC is replaced: `Stream` does the work of `ControlServer`'s stream handler, and `Peer` that of `ControlLink`.
"""

from __future__ import annotations

import math
import sys
from contextlib import ExitStack
from dataclasses import replace
from functools import partial
from itertools import count
from random import Random
from types import SimpleNamespace
from unittest.mock import patch

from ps import wire
from ps.control.frames import (
    AckFrame,
    ClosingFrame,
    HeartbeatFrame,
    MessageFrame,
    decode_controller_frame,
    encode_peer_frame,
)
from ps.control.handshake import ControlWelcome, Goodbye, Hello
from ps.control.resend_buffer import ResendBuffer
from ps.controller.rpc import connection, recovery, router, wal
from ps.messages import Promote, Stop
from ps.sim.simulator import JOB, Simulator
from ps.transport.base import Message
from ps.types import CONTROLLER, server_peer, worker_peer

DELAY_S, REDIAL_S, PING_S = 2e-3, 0.1, 0.25
KEEPALIVE_S = 3.0  # silence after which the controller's end of a stream closes
FINALIZE_S = 0.2  # the longest time to write a manifest


class ControllerProcess:
    """One controller process: a router, and the clock, event loop and manifest thread that end with it."""

    def __init__(self, sim):
        self.sim, self.is_alive, self.streams = sim, True, []
        self._boot_s = 1e3 * sim.control_random.randrange(1, 100)  # each machine has its own monotonic clock

    def boot(self):
        self.log = wal.WriteAheadLog(self.sim.state, self.sim.config)
        self.router = router.Router(self.sim.config, JOB, 60.0, lambda: None, log=self.log)
        if self.log.is_new:
            self.log.write_header(self.sim.config, JOB, "127.0.0.1:7070")
        else:
            self.router.recover()

    def monotonic(self):
        return self._boot_s + self.sim.now

    def call_later(self, seconds, callback, *args):
        pending = [partial(callback, *args)]
        self.sim.at(self.sim.now + seconds, lambda: pending and self.call(pending[0]))
        return SimpleNamespace(cancel=pending.clear)

    def start(self, finalize):
        self.call_later(self.sim.control_random.uniform(0, FINALIZE_S), finalize)

    def call(self, function, *args):
        """Run a function on the event loop, and then write the frames that it has queued."""
        if self.is_alive:
            function(*args)
            for stream in list(self.streams):
                stream.flush()

    def kill(self):
        self.is_alive = False
        self.log.close()


class Stream:
    """An ordered stream between a peer and a controller process. Frames in flight are lost when it breaks."""

    def __init__(self, peer):
        self.peer, self.sim, self.is_broken = peer, peer.sim, False
        self.last_written = 0  # the sequence number of the controller's last message
        self.attach(peer.sim.process)

    def attach(self, process):
        self.process, self.connection = process, process.router.open()
        process.streams.append(self)

    def send(self, frame):
        self.write(encode_peer_frame(frame))

    def write(self, raw):
        self._carry(lambda: self.process.call(self.process.router.receive, self.connection, raw))

    def flush(self):
        outbox = self.connection.outbox
        while outbox._frames:
            frame = decode_controller_frame(outbox._frames.popleft())
            self.last_written = max(self.last_written, frame.number if isinstance(frame, MessageFrame) else 0)
            self._carry(partial(self.peer.receive, frame))
        outbox._nbytes = 0
        if outbox._has_ended or self.connection.abort.is_set():
            self.end()

    def _carry(self, arrive):
        self.sim.at(self.sim.now + self.peer.delay_s, lambda: self.is_broken or arrive())

    def end(self):
        """Close the controller's end. The peer notices after the frames in flight."""
        if self in self.process.streams:
            self.process.streams.remove(self)
            self._carry(self.disconnect)
            self.process.call(self.process.router.on_stream_end, self.connection)

    def disconnect(self, noticed_s=0.0):
        """Close the peer's end. The controller notices after `noticed_s`."""
        self.is_broken = True
        self.sim.at(self.sim.now + noticed_s, self.end)
        if self.peer.stream is self:
            self.peer.stream, self.peer.is_connected = None, False
            self.sim.at(self.sim.now + REDIAL_S * self.sim.control_random.random(), self.peer.dial)


class Peer:
    """A process's control connection, which buffers its messages until they are acknowledged."""

    def __init__(self, sim, role, **hello):
        self.sim, self.pid = sim, next(sim.pids)
        if role == "server":
            hello["data_address"] = f"ipc://{self.pid}"
        hello |= {"host": f"host {self.pid}", "pid": self.pid, "machine": "", "pid_namespace": ""}
        self.hello = Hello(role, memory_available=0, **hello)
        self.delay_s = DELAY_S * Random(f"{sim.seed} {self.pid}").uniform(0.5, 5)
        self.stream = self.welcome = None
        self.is_connected = self.has_exited = False
        self.cut_until = -math.inf
        self.received = []  # (time, message)
        self._unacknowledged, self._last_sent, self._last_received = ResendBuffer(), 0, 0
        sim.peers[self.pid] = self
        sim.at(sim.now, self.dial)
        sim.at(sim.now + PING_S, self._ping)

    def repeat_hello(self, got):
        return replace(self.hello, job=JOB, line=self.welcome.line, got=got)

    def dial(self):
        if self.has_exited or self.stream is not None:
            return
        if self.sim.now < self.cut_until or not self.sim.process.is_alive:
            self.sim.at(self.sim.now + REDIAL_S, self.dial)
            return
        self.stream = Stream(self)
        self.stream.send(self.hello if self.welcome is None else self.repeat_hello(self._last_received))

    def post(self, message):
        self._last_sent += 1
        raw = encode_peer_frame(MessageFrame(message.header, self._last_sent))
        self._unacknowledged.add(self._last_sent, raw)
        if self.is_connected:
            self.stream.write(raw)

    def _ping(self):
        if self.is_connected:
            self.stream.send(AckFrame(self._last_received))
            self.on_ping()
        if not self.has_exited:
            self.sim.at(self.sim.now + PING_S, self._ping)

    def receive(self, frame):
        if self.has_exited:
            return
        match frame:
            case ControlWelcome():
                self._on_welcome(frame)
            case MessageFrame(encoded, number):
                self._last_received = max(self._last_received, number)
                self.received += [(self.sim.now, body) for body in wire.decode(encoded, JOB)]
                self.on_message(encoded)
            case AckFrame(number):
                self._unacknowledged.acknowledge(number)
            case Goodbye():
                self.on_goodbye(frame)
                self.exit()
            case _:
                raise AssertionError(f"a {self.hello.role} was refused: {frame}")

    def _on_welcome(self, welcome):
        self._unacknowledged.acknowledge(welcome.got)
        self.is_connected, is_first, self.welcome = True, self.welcome is None, self.welcome or welcome
        for raw in self._unacknowledged.unacknowledged():
            self.stream.write(raw)
        if is_first:
            self.on_admitted()

    def cut(self, seconds, is_reset):
        """Break the connection for a while, with a reset or silently."""
        self.cut_until = max(self.cut_until, self.sim.now + seconds)
        if self.stream is not None:
            self.stream.disconnect(0.0 if is_reset else KEEPALIVE_S)

    def exit(self):
        self.has_exited = True
        self.cut(0.0, is_reset=True)


class WorkerPeer(Peer):
    def __init__(self, sim, rank, train):
        super().__init__(sim, "worker", rank=rank)
        self.rank, self._train, self.script = rank, train, None

    def on_admitted(self):
        self.script = self.sim.run_worker(self.rank, self._train)
        self.sim.senders[worker_peer(self.rank), 0] = self

    def on_message(self, encoded):
        self.sim._deliver_to_script(CONTROLLER, self.script, Message(encoded))

    def on_goodbye(self, goodbye):
        self.on_message(wire.encode(JOB, Stop(goodbye.reason, goodbye.failed)))

    def on_ping(self):
        if self.script.is_over and not self._unacknowledged:
            self.stream.send(ClosingFrame())
            self.sim.at(self.sim.now + self.delay_s, self.exit)

    def cut(self, seconds, is_reset):
        super().cut(seconds, is_reset)
        if self.script is not None and not self.has_exited:
            self.script.partitioned_at = self.cut_until + REDIAL_S

    def isolate(self, seconds):
        """Cut the worker off from the controller and the servers."""
        self.cut(seconds, is_reset=False)
        self.sim.links.cut(worker_peer(self.rank))
        self.sim.at(self.sim.now + seconds, lambda: self.sim.links.mend(worker_peer(self.rank)))

    def kill(self):
        self.sim.kill_worker(self.rank, notice=False)
        self.exit()


class ServerPeer(Peer):
    def __init__(self, sim):
        super().__init__(sim, "server")
        self.server = None  # while it is a follower

    @property
    def is_primary(self):
        return self.server is not None and self.sim.servers.get(self.welcome.shard) is self.server

    def on_admitted(self):
        if self.welcome.seat:
            self.sim.replication.add_follower(self.welcome.shard, self.welcome.seat)
        else:
            self._serve(None)

    def _serve(self, follower):
        shard, replica_id = self.welcome.shard, self.welcome.seat
        self.sim.primaries[shard], self.sim.senders[server_peer(shard), replica_id] = replica_id, self
        self.server = self.sim.open_server(shard, follower)

    def on_message(self, encoded):
        first, *rest = wire.decode(encoded, JOB)
        if isinstance(first, Promote):
            self._serve(self.sim.replication.promote(first.shard))
            encoded = wire.encode(JOB, *rest)
        if self.is_primary:
            self.server.receive(CONTROLLER, Message(encoded), self.sim.now)

    def on_goodbye(self, goodbye):
        if goodbye.again:
            self.kill()

    def on_ping(self):
        self.stream.send(HeartbeatFrame())

    def kill(self):
        """End the process, and start a spare one."""
        if self.is_primary:
            self.sim.servers.pop(self.welcome.shard).close(killed=True)
        self.exit()
        self.sim.at(self.sim.now + 1.0, lambda: ServerPeer(self.sim))


class ControlPlaneSimulator(Simulator):
    """A job under `psctl controller --state`. Use it as a context manager.

    Args:
        state: The path of the write-ahead log.
        compact_bytes: The size of the entries at which the log is compacted, whatever the size of the snapshot.
            None keeps the product's rule.
        sees_processes: The controller shares a kernel with its peers, so it knows which ones have exited.
    """

    def __init__(self, config, state, compact_bytes=None, sees_processes=True):
        self.state, self._compact_bytes, self._sees_processes = state, compact_bytes, sees_processes
        self.control_random, self.pids = Random(config.seed), count(1)
        self.peers, self.senders, self._primaries = {}, {}, {}
        super().__init__(config, seed=config.seed, failover=config.replicas > 1)

    def _start_cluster(self):
        for _ in range(self.config.servers * self.config.replicas):
            ServerPeer(self)

    def __enter__(self):
        clock = SimpleNamespace(monotonic=lambda: self.process.monotonic(), time=lambda: self.now)
        is_due = property(lambda log: log._file.tell() - log._compacted_bytes > self._compact_bytes)
        modules = [module for name, module in sys.modules.items() if name.startswith("ps.controller.rpc.")]
        self._patches = ExitStack()
        for target, name, value in [
            *((module, "time", clock) for module in modules if hasattr(module, "time")),
            (recovery, "asyncio", SimpleNamespace(get_running_loop=lambda: self.process)),
            (router, "BackgroundFinalizer", lambda: self.process),
            (connection, "process_state", self._process_state),
            *([] if self._compact_bytes is None else [(wal.WriteAheadLog, "needs_compaction", is_due)]),
        ]:
            self._patches.enter_context(patch.object(target, name, value))
        self.start_controller()
        return self

    def __exit__(self, *_):
        with self._patches:
            self.process.kill()
            for script in self.scripts.values():
                script.kill()
            self.close()

    def _process_state(self, _, pid):
        return "unknown" if not self._sees_processes else "exited" if self.peers[pid].has_exited else "running"

    @property
    def primaries(self):
        return self._primaries

    @property
    def router(self):
        return self.process.router

    @property
    def is_finished(self):
        return self.router.outcome is not None and all(script.is_over for script in self.scripts.values())

    def send(self, sender, to, message, replica_id=0):
        if to == CONTROLLER:
            self.senders[sender, replica_id].post(message)
        else:
            super().send(sender, to, message, replica_id)

    def start_controller(self):
        self.process = ControllerProcess(self)
        self.process.boot()

    def crash_controller(self, seconds):
        """Kill the controller, and start another one after a while. Each stream may lose its frames in flight."""
        if self.process.is_alive and self.router.outcome is None:
            self.process.kill()
            for stream in list(self.process.streams):
                self.control_random.choice((stream.end, stream.disconnect))()
            self.at(self.now + seconds, self.start_controller)

    def swap_controller(self):
        """Restart the controller in no time and move the streams over, so that the peers cannot notice it."""
        streams = self.process.streams
        self.process.kill()
        self.start_controller()
        for stream in streams:
            stream.attach(self.process)
            self.router.receive(stream.connection, encode_peer_frame(stream.peer.repeat_hello(stream.last_written)))
            assert isinstance(decode_controller_frame(stream.connection.outbox._frames.popleft()), ControlWelcome)
        self.process.call(lambda: None)
