"""Execution of a sweep cell in the simulator (virtual time).

Every worker runs the script in this process, and `ps.connect()` returns that worker's client. Stop rules, system
metrics and `run.jsonl` work as in `psctl run`, on the simulated clock. Workers run one at a time and share process-wide
state such as global random generators and the working directory.
"""

from __future__ import annotations

import runpy
import sys
import time
from collections.abc import Callable
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from ps.client.client import Client
from ps.cluster.local import CURRENT_CLIENT
from ps.controller.rpc.metric_queue import LoggedMetrics, MetricQueue
from ps.controller.status import status
from ps.experiments.cells import Cell
from ps.experiments.config_file import Fault, Links
from ps.experiments.metrics_parquet import SYSTEM_METRICS_INTERVAL_S
from ps.launch.job.exit_status import Failure, describe_missed_faults
from ps.launch.job.metrics_polling import POLL_S, JobMonitor
from ps.launch.job.sink_fanout import SinkFanout
from ps.launch.job.system_metrics import SystemMetrics
from ps.launch.job.terminal import PlainView
from ps.launch.options import parse_stop_rules
from ps.launch.sinks import Started, create_sinks
from ps.launch.stop_rules import StopRule, progress_from_status
from ps.messages import LogMetrics
from ps.server.storage.values import checksum
from ps.sim.network import Host, Network
from ps.sim.simulator import Simulator
from ps.types import PeerId, server_peer, worker_peer

RESTART_S = 1.0  # delay before a killed worker restarts


def run_virtual(cell: Cell, folder: Path) -> dict[str, Any]:
    """Simulate the cell, write `run.jsonl` to `folder`, and return the contents for `outcome.json`."""
    sys.argv = [cell.script, *cell.args]
    sys.path.insert(0, str(Path(cell.script).parent))
    sinks = SinkFanout(create_sinks("jsonl"), lambda text: print(text, file=sys.stderr))
    config = cell.config.model_dump(mode="json")
    sinks.start(Started(cell.id, folder, cell.script, tuple(cell.args), config, time.time()))
    return VirtualRun(cell, sinks, parse_stop_rules(cell.stop_after, cell.stop_when, cell.patience)).execute()


@dataclass
class VirtualRun:
    """One simulated run. It also stands in for the controller that the job monitor polls."""

    cell: Cell
    sinks: SinkFanout
    rules: list[StopRule]
    clients: dict[int, Client] = field(default_factory=dict)  # latest incarnation by rank
    restarts: dict[int, int] = field(default_factory=dict)
    restarting: set[int] = field(default_factory=set)

    def __post_init__(self) -> None:
        self.simulator = Simulator(self.cell.config, seed=self.cell.seed, network=build_network(self.cell))
        self.simulator.controller.on_log = self._on_log
        self.logs = MetricQueue()
        self.faults = list(self.cell.faults)
        system_metrics = SystemMetrics(SYSTEM_METRICS_INTERVAL_S)
        self.monitor = JobMonitor(
            self, self.rules, PlainView(True), self.sinks, system_metrics, now=lambda: self.simulator.now
        )

    def execute(self) -> dict[str, Any]:
        """Run the simulation to completion and return the outcome."""
        for rank in range(self.cell.config.workers):
            self.start(rank)
        self.simulator.at(POLL_S, self.poll)
        self.simulator.run(lambda: self.simulator.is_finished and not self.restarting)
        outcome = self.monitor.poll()
        reason, failed = outcome if outcome is not None else ("all workers exited", False)
        if self.faults:
            pending = [fault.words for fault in self.faults]
            reason, failed = describe_missed_faults(len(self.cell.faults), pending, self.monitor.clocks, reason), True
        culprit = self.simulator.controller.core.context.culprit
        lost = None if self.faults else Failure(reason, culprit=culprit).lost_peer(self.monitor.workers)
        self.monitor.end(reason=reason, exit_code=int(failed), lost=lost, restarts=self.restarts, processes={})
        if failed:
            print(reason, file=sys.stderr)
        names = [worker_peer(rank) for rank in sorted(self.clients)] + [*map(server_peer, self.simulator.servers)]
        return {
            "exit_code": int(failed),
            "reason": reason,
            "lost": lost,
            "seconds": self.simulator.now,
            "began": self.simulator.controller.core.first_clock_at,
            "clocks": self.monitor.clocks,
            "restarts": self.restarts,
            "checksum": f"{checksum(self.simulator.contents()):08x}",
            "peers": {name: self.peer_metrics(name) for name in names},
            "processes": {},
        }

    def start(self, rank: int) -> None:
        """Start or restart a worker at the current virtual time."""
        self.restarting.discard(rank)
        self.simulator.run_worker(rank, self.train)

    def train(self, client: Client) -> None:
        """Run the training script as the worker that owns `client`."""
        self.clients[client.rank] = client
        token = CURRENT_CLIENT.set(client)
        try:
            runpy.run_path(self.cell.script, run_name="__main__")
        except SystemExit as exit:
            if exit.code not in (None, 0):
                raise
        finally:
            CURRENT_CLIENT.reset(token)

    # ---- Controller interface for the job monitor ----

    def status(self) -> dict[str, Any]:
        """Return the subset of `ControlServer.status` that the job monitor needs."""
        core = self.simulator.controller.core
        failed = core.stopped is not None and core.stopped.failed
        return {
            **status(core, self.simulator.servers),
            "failed": failed,
            "began_at": core.first_clock_at,
            "minimises": core.lbfgs.is_running,
            "metrics": LazyPeerMetrics(self.peer_metrics),
        }

    def take_logs(self) -> list[LoggedMetrics]:
        """Return the metrics logged since the previous call."""
        return self.logs.drain()

    def stop(self, reason: str, failed: bool = False) -> None:
        """Stop the job."""
        self.simulator.stop(reason, failed)

    def peer_metrics(self, peer: str) -> dict[str, Any]:
        """Return a worker's or server's metrics snapshot. Raise KeyError if the peer does not exist."""
        kind, number = _split_peer_id(peer)
        if kind == "server":
            return self.simulator.servers[number].snapshot_metrics().to_dict()
        return self.clients[number].metrics.snapshot().to_dict()

    def _on_log(self, log: LogMetrics, now: float) -> None:
        self.logs.put(
            LoggedMetrics(now - log.ago, int(log.worker), int(log.clock), dict(zip(log.names, log.values, strict=True)))
        )

    # ---- Timers ----

    def poll(self) -> None:
        """Collect logs, evaluate stop rules, inject due faults, and schedule the next poll."""
        outcome = self.monitor.poll()
        clocks = progress_from_status(self.monitor.status, 0.0).clocks
        for fault in [fault for fault in self.faults if outcome is None and clocks and min(clocks) >= fault.clock]:
            self.faults.remove(fault)
            self.inject_fault(fault)
        self.simulator.at(self.simulator.now + POLL_S, self.poll)

    def inject_fault(self, fault: Fault) -> None:
        """Inject a fault: partition or kill a peer. A killed worker restarts if `max_restarts` allows."""
        simulator, kind, number = self.simulator, *_split_peer_id(fault.kill or fault.cut or "")
        if fault.cut is not None:
            peer = PeerId(fault.cut)
            simulator.links.cut(peer)
            simulator.at(simulator.now + (fault.seconds or 0.0), lambda: simulator.links.mend(peer))
        elif kind == "server":
            simulator.kill_server(number)
        elif not (script := simulator.scripts[worker_peer(number)]).is_over and not script.is_killed:
            simulator.kill_worker(number)
            if self.restarts.get(number, 0) < self.cell.max_restarts:
                self.restarts[number] = self.restarts.get(number, 0) + 1
                self.restarting.add(number)
                simulator.at(simulator.now + RESTART_S, lambda: self.start(number))


def build_network(cell: Cell) -> Network | None:
    """Return the cell's simulated network, or None for the default in which each message takes 1 to 2 ms."""
    if cell.links == Links():
        return None
    hosts = {}
    for name in sorted(set(cell.hosts.values())):
        link = cell.links.of(name)
        hosts[name] = Host(link.bytes_per_s, link.delay_s)
    return Network(hosts=hosts, place=cell.hosts)


@dataclass(frozen=True)
class LazyPeerMetrics:
    """A lookup of metrics snapshots by peer id that builds each snapshot on demand."""

    lookup: Callable[[str], dict[str, Any]]

    def get(self, peer: str, default: Any = None) -> Any:
        """Return the peer's snapshot, or `default` if the peer does not exist."""
        try:
            return self.lookup(peer)
        except KeyError:
            return default


def _split_peer_id(peer: str) -> tuple[str, int]:
    kind, _, number = peer.partition(":")
    return kind, int(number)
