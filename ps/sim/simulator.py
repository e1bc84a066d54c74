"""The discrete-event simulator, which runs the real cores and runtimes in virtual time, reproducibly from a seed."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from pathlib import Path
from random import Random
from typing import Any

from ps import wire
from ps.client.run_worker import run_client
from ps.config import RunConfig
from ps.controller.build import build_controller
from ps.controller.in_process import ControllerRuntime
from ps.messages import Stop
from ps.server.build import build_follower, build_server
from ps.server.core.log_records import Commit, Record
from ps.server.replication.follower import Follower
from ps.server.runtime import Server
from ps.sim.event_queue import Timeline
from ps.sim.imposed_staleness import StalenessInjector
from ps.sim.link_faults import LinkFaultInjector, LinkFaults
from ps.sim.network import Network, Processor, Wires
from ps.sim.replicas import DETECT_S, KILL_RETRY_S, SimulatedReplication
from ps.sim.script_threads import Script
from ps.transport.base import Message
from ps.types import CONTROLLER, PeerId, server_peer, worker_peer

JOB = b"simulated job 00"
KILLED = "its process was killed"


class Simulator(Timeline):
    """Servers, a controller and worker scripts connected by seeded links.

    Args:
        config: The run configuration.
        faults: Link faults, applied after a message's transmission time. By default, links add a small delay only if
            there is no `network`.
        seed: The seed of all random decisions.
        network: The cost model for transmission and computation. By default both are free.
        staleness: Staleness to impose on a single asynchronous worker; see `ps.sim.imposed_staleness`.
        apply_s: If nonzero, each apply takes a uniform random time up to this many seconds, instead of the time that
            `network` specifies.
        followers: Whether to attach an in-process follower to every shard from the first event.
        failover: Whether to replicate every shard over a simulated link, and promote the follower when its primary is
            killed.
        watch: Called as `watch(shard, record)` for every log record, in order.
        record: Directory for the servers' recordings, which `close` completes.
    """

    def __init__(
        self,
        config: RunConfig,
        faults: LinkFaults | None = None,
        *,
        seed: int = 0,
        network: Network | None = None,
        staleness: str | None = None,
        apply_s: float = 0.0,
        followers: bool = False,
        failover: bool = False,
        watch: Callable[[int, Record], None] | None = None,
        record: Path | None = None,
    ) -> None:
        super().__init__()
        self.config, self.seed, self.apply_s = config, seed, apply_s
        self.random = Random(seed)
        if faults is None:
            faults = LinkFaults() if network is None else LinkFaults(delay_s=0.0, jitter_s=0.0)
        self.links = LinkFaultInjector(faults, self.random)
        self.wires = None if network is None else Wires(network, self)
        self._staleness = None if staleness is None else StalenessInjector(staleness, config, seed)
        self._watch = watch
        self.in_flight = 0  # undelivered messages and unfinished applies
        self._controller_timer = float("inf")
        self.processors = [Processor(self) for _ in range(config.servers)]
        self.servers: dict[int, Server] = {}
        self.replication = (
            SimulatedReplication(self, self.links, self.servers, JOB, partial(build_follower, config))
            if failover
            else None
        )
        self._followers, self._record = followers, record
        self._delayed: dict[PeerId, list[tuple[PeerId, PeerId, Message]]] = {}  # by isolated worker
        self.scripts: dict[PeerId, Script] = {}
        self._start_cluster()

    # ---- building ---------------------------------------------------------------------------------------------------

    def _start_cluster(self) -> None:
        """Create the controller and the servers."""
        self.controller = ControllerRuntime(build_controller(self.config), JOB, self._sender(CONTROLLER))
        for shard in range(self.config.servers):
            self.open_server(shard)
            if self.replication is not None:
                self._add_follower(self.replication, shard)

    @property
    def primaries(self) -> dict[int, int]:
        """The replica id of the current primary of each shard that has failed over."""
        return self.controller.core.replicas.primaries

    def open_server(self, shard: int, promoted: Follower | None = None) -> Server:
        """Create the primary server of a shard, either empty or from a promoted follower."""
        replica_id = self.primaries.get(shard, 0)
        server = self.servers[shard] = build_server(
            self.config,
            shard,
            JOB,
            lambda to, message: self.send(server_peer(shard), to, message, replica_id),
            follower=self._followers and self.replication is None,
            defer=self._apply_scheduler(shard),
            watch=None if self._watch is None and self._staleness is None else partial(self._on_record, shard),
            clock=lambda: self.now,
            record=self._record,
            blocking_writes=True,
            promoted=promoted,
        )
        server.follower_can_hang = False
        return server

    def run_worker(self, rank: int, train: Callable[[Any], Any]) -> Script:
        """Start or restart the worker with this rank at the current virtual time."""
        return self.spawn(worker_peer(rank), lambda script: run_client(script, JOB, rank, train))

    def spawn(self, address: PeerId, body: Callable[[Script], Any]) -> Script:
        """Start `body` as a simulated process with the given network address."""
        network = None if self.wires is None else self.wires.network
        script = Script(self, address, body, self._sender(address), network, self.primaries)
        self.scripts[address] = script
        self.at(self.now, script.start)
        return script

    def kill_worker(self, rank: int, notice: bool = True) -> None:
        """Kill a worker. If `notice` is false, the controller finds out only when the worker's lease expires."""
        script = self.scripts[worker_peer(rank)]
        if script.is_over or script.is_killed:
            return
        script.is_killed = True
        script.drain()
        self.at(self.now, lambda: None if script.is_over else script.resume())
        if notice:  # the notice arrives after the worker's earlier messages
            [arrival] = self.links.arrivals(script.address, CONTROLLER, self.now)
            self.in_flight += 1
            self.at(arrival, lambda: self._report_worker_lost(rank))

    def isolate_worker(self, rank: int, seconds: float, drop_after_s: float) -> None:
        """Cut a worker off. Its data messages are lost, and its control messages are delayed until the outage ends."""
        peer, core = worker_peer(rank), self.controller.core
        self._delayed[peer] = []

        def drop() -> None:
            self.perform_controller_actions(core.worker_absent(rank, "it is unreachable", self.now))

        def repair() -> None:
            for sender, to, message in self._delayed.pop(peer):
                self._deliver(sender, to, message, 0)
            self.perform_controller_actions(core.peer_returned(self.now))

        self.scripts[peer].partitioned_at = self.now + seconds
        if drop_after_s < seconds:
            self.at(self.now + drop_after_s, drop)
        self.at(self.now + seconds, repair)

    def kill_server(self, shard: int) -> None:
        """Kill a server and discard its state. With failover enabled, first wait until its follower is synced."""
        if self.replication is not None and shard in self.servers and shard not in self.controller.core.replicas.synced:
            self.at(self.now + KILL_RETRY_S, lambda: self.kill_server(shard))
        elif (server := self.servers.pop(shard, None)) is not None:
            server.close(killed=True)
            if self.replication is not None:
                self.in_flight += 1
                self.at(self.now + DETECT_S, partial(self._fail_over, self.replication, shard))
                return
            sends = self.controller.core.server_lost(shard, KILLED, self.now)
            self.at(self.now, lambda: self.perform_controller_actions(sends))

    def _add_follower(self, replication: SimulatedReplication, shard: int) -> None:
        replica_id, sends = self.controller.core.add_follower(shard, self.now)
        self.perform_controller_actions(sends)
        replication.add_follower(shard, replica_id)

    def _fail_over(self, replication: SimulatedReplication, shard: int) -> None:
        """Promote the shard's follower to primary and start a new follower, unless the job has failed."""
        self.in_flight -= 1
        controller = self.controller.core
        if controller.stopped is not None and controller.stopped.failed:
            return
        follower = replication.promote(shard)
        setup_messages, sends = controller.promote_follower(shard, self.now)
        server = self.open_server(shard, follower)
        for body in setup_messages:
            server.receive(CONTROLLER, Message(wire.encode(JOB, body)), self.now)
        self.perform_controller_actions(sends)
        self._add_follower(replication, shard)

    def stop(self, reason: str, failed: bool) -> None:
        """Tell the controller to stop the job immediately."""
        self.controller.perform(self.controller.core.handle(CONTROLLER, Stop(reason, failed), self.now))

    def contents(self) -> list[bytes]:
        """Return the serialized values and optimizer state of all servers."""
        return [part for _, server in sorted(self.servers.items()) for part in server.values.contents()]

    def close(self) -> None:
        """Close all servers, completing their recordings."""
        for server in self.servers.values():
            server.close()

    # ---- running ----------------------------------------------------------------------------------------------------

    @property
    def is_finished(self) -> bool:
        """Whether the run is over: no events remain, or all scripts have ended and all messages are delivered."""
        if self.is_empty:
            return True
        pending = self.in_flight + (0 if self.replication is None else self.replication.pending_events)
        return pending == 0 and all(script.is_over for script in self.scripts.values())

    def run(self, until: Callable[[], bool] | None = None, events_max: int = 50_000_000) -> None:
        """Process events until `until()` is true or, by default, until the run is over."""
        for _ in range(events_max):
            if self.is_finished if until is None else self.is_empty or until():
                return
            self.step()
        raise AssertionError(f"Seed {self.seed} did not finish within {events_max} events ({self.now:.3f} virtual s).")

    # ---- the network ------------------------------------------------------------------------------------------------

    def send(self, sender: PeerId, to: PeerId, message: Message, replica_id: int = 0) -> None:
        """Send a message over the simulated network. `replica_id` identifies the server replica at either end."""
        if self.replication is not None and to.startswith("follower:"):
            self.replication.send_to_follower(int(to[9:]), message)
            return
        if sender in self.scripts and to.startswith("server:"):
            replica_id = self.scripts[sender].primaries.get(int(to[7:]), 0)
        if self._staleness is not None and sender.startswith("server:") and to.startswith("worker:"):
            message = self._staleness.make_stale(JOB, message)
        if self.wires is None:
            self._link(sender, to, message, replica_id)
            return
        self.in_flight += 1
        self.wires.carry(
            sender, to, message.nbytes, lambda: self._link(sender, to, message, replica_id, 1), message.priority
        )

    def _link(self, sender: PeerId, to: PeerId, message: Message, replica_id: int, carried: int = 0) -> None:
        self.in_flight -= carried
        message.sent()
        arrivals = self.links.arrivals(sender, to, self.now)
        if not arrivals:
            message.release()
        for copy, time in enumerate(arrivals):
            delivered = Message(message.header, [buffer.copy() for buffer in message.buffers]) if copy else message
            self.in_flight += 1
            self.at(time, lambda delivered=delivered: self._deliver(sender, to, delivered, replica_id))  # type: ignore[misc]

    def _deliver(self, sender: PeerId, to: PeerId, message: Message, replica_id: int) -> None:
        self.in_flight -= 1
        if self._delayed and (delayed := self._delayed.get(sender, self._delayed.get(to))) is not None:
            if CONTROLLER in (sender, to):
                self.in_flight += 1
                delayed.append((sender, to, message))
            else:
                message.release()
        elif self.replication is not None and not self._is_current_connection(sender, to, replica_id):
            message.release()
        elif to == CONTROLLER:
            self.controller.receive(sender, message, self.now)
            self._set_controller_timer()
        elif to.startswith("server:"):
            self._deliver_to_server(sender, int(to[7:]), message)
        else:
            self._deliver_to_script(sender, self.scripts.get(to), message)

    def _is_current_connection(self, sender: PeerId, to: PeerId, replica_id: int) -> bool:
        """Return whether a message's connection is to the current primary. Traffic with a replaced primary is lost."""
        if to.startswith("server:") and sender != CONTROLLER:
            return replica_id == self.primaries.get(int(to[7:]), 0)
        if sender.startswith("server:") and to in self.scripts:
            return replica_id == self.scripts[to].primaries.get(int(sender[7:]), 0)
        return True

    def _deliver_to_server(self, sender: PeerId, shard: int, message: Message) -> None:
        server = self.servers.get(shard)

        def receive() -> None:
            self.in_flight -= 1
            if server is not None and self.servers.get(shard) is server:
                server.receive(sender, message, self.now)
            else:
                message.release()

        self.in_flight += 1
        self.processors[shard].do(0.0 if self.wires is None else self.wires.network.server_message_s, receive)

    def _deliver_to_script(self, sender: PeerId, script: Script | None, message: Message) -> None:
        if script is None or script.is_closed or script.is_killed:
            message.release()
            return
        script.inbox.append((sender, message))
        if script.waits_for_message:
            script.resume()

    def _sender(self, address: PeerId) -> Callable[[PeerId, Message], None]:
        return lambda to, message: self.send(address, to, message)

    def _on_record(self, shard: int, record: Record) -> None:
        if self._staleness is not None:
            self._staleness.on_record(self.servers[shard], record)
        if self._watch is not None:
            notify = partial(self._watch, shard, record)
            if self.replication is None:
                notify()
            else:
                self.replication.notify_when_durable(shard, notify)

    def _apply_scheduler(self, shard: int) -> Callable[[list[Commit]], None] | None:
        if self.apply_s:
            return partial(self._apply_after_random_delay, shard)
        if self.wires is not None and self.wires.network.apply_s_per_byte:
            return partial(self._apply_on_processor, shard)
        return None

    def _apply_after_random_delay(self, shard: int, commits: list[Commit]) -> None:
        self.in_flight += 1
        self.at(self.now + self.random.random() * self.apply_s, self._apply_callback(shard, commits))

    def _apply_on_processor(self, shard: int, commits: list[Commit]) -> None:
        assert self.wires is not None
        self.in_flight += 1
        seconds = self.wires.network.apply_s(self.servers[shard].shard, commits)
        self.processors[shard].do_first(seconds, self._apply_callback(shard, commits))

    def _apply_callback(self, shard: int, commits: list[Commit]) -> Callable[[], None]:
        """Return a callback that applies the commits, unless their server has been killed in the meantime."""
        server = self.servers[shard]

        def finish() -> None:
            self.in_flight -= 1
            if self.servers.get(shard) is server:
                server.finish(commits, self.now)

        return finish

    def _report_worker_lost(self, rank: int) -> None:
        self.in_flight -= 1
        self.perform_controller_actions(self.controller.core.worker_lost(rank, KILLED, self.now))

    def perform_controller_actions(self, sends: Any) -> None:
        """Perform the controller's actions and reschedule its timer."""
        self.controller.perform(sends)
        self._set_controller_timer()

    def _set_controller_timer(self) -> None:
        time = self.controller.core.next_timer()
        if time < self._controller_timer:
            self._controller_timer = time
            self.at(time, self._controller_due)

    def _controller_due(self) -> None:
        self._controller_timer = float("inf")
        self.controller.on_timer(self.now + 1e-9)
        self._set_controller_timer()
