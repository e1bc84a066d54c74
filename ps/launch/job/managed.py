"""A job whose servers and workers the launcher starts and restarts, locally or on remote hosts (`psctl run`)."""

from __future__ import annotations

import os
import signal
import time
from collections import Counter, defaultdict
from collections.abc import Sequence
from itertools import count
from typing import TYPE_CHECKING
from urllib.parse import urlsplit

from ps.cluster.colocated_server_counts import endpoint, server_hosts_max
from ps.launch.job.exit_status import Failure
from ps.launch.job.lifecycle import Job, JobPlan
from ps.launch.job.placer import Placer
from ps.launch.job.restarts import RestartBudget, is_elastic
from ps.launch.job.run_report import announce_run, report_run
from ps.launch.job.scaling import RankTracker, missing_servers
from ps.launch.job.silent_shards import SilentShards
from ps.launch.job.terminal import RunView
from ps.launch.job.worker_exits import leaves_on_sigterm
from ps.launch.options import RunOptions, server_environment, worker_environment
from ps.launch.process.supervisor import ProcessExit
from ps.launch.stop_rules import progress_from_status

if TYPE_CHECKING:  # loads gRPC
    from ps.controller.rpc.service import ControlServer


class ManagedJob(Job):
    """A job that runs every server and worker as a child process, or as the proxy of a remote one.

    Args:
        server: The command line of a server process.
    """

    options: RunOptions

    def __init__(
        self, options: RunOptions, plan: JobPlan, control: ControlServer, view: RunView, server: Sequence[str]
    ) -> None:
        super().__init__(options, plan, control, view)
        self.grace_s, self.metrics_interval_s = options.grace_s, options.metrics_interval_s
        self.script_resumes = options.is_torchrun
        self.faults = list(options.faults)  # not yet injected
        self.restarts = Counter[int]()  # by rank
        self._server = server
        self._placer = options.place if isinstance(options.place, Placer) else Placer(options.place)
        self._placer.reset()
        self._ranks, self._shards = RankTracker(self.config), SilentShards(self.config.timeout_s)
        fixed_servers = 0 if self.config.server_machines else self.config.servers * self.config.replicas
        self._awaited_servers = set(range(fixed_servers))  # those that have no process; a range has `missing_servers`
        self._budgets = defaultdict[int, RestartBudget](lambda: RestartBudget(options.max_restarts, plan.config))
        self._restart_clocks: dict[int, int] = {}  # by rank: its clock when it was last lost
        self._placed_at = time.monotonic()  # when the job last had all the processes that it needs
        self._has_terminated_overdue = False
        self._server_starts = Counter[str]()  # by name
        self._hung_servers_killed = 0

    @property
    def _has_server_pool(self) -> bool:
        """Whether the controller assigns the shards to the server processes, so that any of them can be replaced."""
        return self.config.replicas > 1 or bool(self.config.server_machines)

    @property
    def _survives_host_loss(self) -> bool:
        """Whether the processes of a lost host are replaced. That does not count against `--max-restarts`."""
        limit = self.options.max_restarts
        if self.script_resumes:  # the job restarts as a whole, or not at all
            return False
        return self._placer.can_move or is_elastic(self.config) if limit is None else limit > 0

    @property
    def may_restart(self) -> bool:
        failure = self.workers.failure
        if failure is None or self.supervisor.signals or self.options.record is not None:  # a recording cannot continue
            return False
        if self.script_resumes:  # like torchrun, also after a script error
            return bool(self.options.max_restarts) and "save" not in self.exits
        is_covered = self.config.checkpoint_dir is not None and (is_elastic(self.config) or bool(self.free_restart))
        return super().may_restart or (is_covered and bool(failure.culprit and failure.lost_peer(self.monitor.workers)))

    # Starting processes

    def start(self) -> None:
        announce_run(self, self.options)
        self.env["PS_FIGURES_S"] = str(self.metrics_interval_s)
        self.monitor.poll()
        self._start_missing(time.monotonic())
        if not self.supervisor.signals:
            self.start_evaluator()

    def _start_missing(self, now: float) -> None:
        """Start the processes that the job needs, and those that its ranges and the free hosts allow."""
        for notice in self._placer.poll():
            self.view.note(notice)
        self._awaited_servers = {number for number in sorted(self._awaited_servers) if not self._start_server(number)}
        running = [host for name, host in self._placer.assigned.items() if name.startswith("server")]
        for host in missing_servers(self.config, server_hosts_max(self.options.config), self._placer.hosts, running):
            self._start_server(next(n for n in count() if f"server {n}" not in self.supervisor.running), host)
        self._ranks.awaited = {rank for rank in sorted(self._ranks.awaited) if not self._start_worker(rank)}
        while self._placer.has_free_slot and (rank := self._ranks.next_optional(self._occupied_ranks())) is not None:
            if not self._start_worker(rank):
                break
        limit_s = self.config.outage_s if is_elastic(self.config) else self.config.restart_s
        if not (self._awaited_servers or self._ranks.awaited):
            self._placed_at = now
        elif now - self._placed_at > limit_s:
            self.fail(Failure(f"No host has been available for {limit_s:g} s. Check the hosts and the network."))

    def _running_ranks(self) -> set[int]:
        return {int(name.split()[1]) for name in self.supervisor.running if name.startswith("worker")}

    def _occupied_ranks(self) -> set[int]:
        return self._running_ranks() | self.workers.pending_exits.keys()

    def _start_server(self, number: int, host: str | None = None) -> bool:
        """Start the server of shard `number`, or of any shard in a pool. Return False if no host can take it."""
        name, shard = f"server {number}", -1 if self._has_server_pool else number
        unprotected = (server for server in self.monitor.status["servers"] if server.get("follower") == "expected")
        sole_copies = [urlsplit(server["address"]).hostname or "" for server in unprotected]
        if (placement := self._placer.acquire(name, host, avoid=sole_copies)) is None:
            return False
        self._server_starts[name] += 1
        env = {**server_environment(self.env, shard, self.options.folder), **placement.env}
        env["PS_PROCESS"] = f"{name}.{self._server_starts[name]}"
        # Local colocated servers use an abstract Unix socket. Other hosts cannot reach those, so remote ones use TCP.
        use_ipc = self.options.is_colocated and not placement.command
        listen = endpoint(self.control.job, number) if use_ipc else f"{placement.address}:0"
        record = ["--record", self.options.record] if self.options.record is not None else []
        self.supervisor.start(name, [*placement.command, *self._server, "--listen", listen, *record], env)
        return True

    def _start_worker(self, rank: int) -> bool:
        """Start a worker. Return False if no host can take it, or after a signal."""
        if self.supervisor.signals or (placement := self._placer.acquire(f"worker {rank}")) is None:
            return False
        size = max(self.config.workers, self.config.workers_max)
        env = {**worker_environment(self.env, rank, size), **placement.env}
        if leaves_on_sigterm(self.config):
            env["PS_LEAVES"] = str(128 + signal.SIGTERM)
        self.supervisor.start(f"worker {rank}", [*placement.command, *self.options.command], env)
        self.workers.on_start(rank)
        return True

    def has_workers(self) -> bool:
        awaits_host = bool(self._ranks.awaited) and self.monitor.outcome is None and not self.is_aborted
        return bool(self._occupied_ranks()) or awaits_host

    def is_worker_running(self, rank: int) -> bool:
        return f"worker {rank}" in self.supervisor.running

    def replace_worker(self, rank: int, reason: str) -> bool:
        if self.script_resumes:
            return False
        clock = next((worker["clock"] for worker in self.monitor.workers if worker["rank"] == rank), 0)
        restart = self._budgets[rank].take(has_progressed=clock > self._restart_clocks.get(rank, 0))
        self._restart_clocks[rank] = clock
        if restart:
            self._requeue_worker(rank, f"{reason}; {restart}")
        else:
            self._ranks.retire(rank)
            self._placer.acquire(f"worker {rank}")  # its slot stays empty, since the cause may lie in the host
            if self.config.workers_max and self._is_required(rank):  # the job would only wait for it in vain
                self.fail(Failure(f"worker {rank}: {reason}; it has no restarts left", self.workers.exits.get(rank)))
        return bool(restart)

    def _is_required(self, rank: int) -> bool:
        self.monitor.poll()
        self._ranks.update(self.monitor.workers)
        return self._ranks.is_required(rank)

    def _requeue_worker(self, rank: int, reason: str) -> None:
        self.restarts[rank] += 1
        self.view.note(f"worker {rank}: {reason}")
        if self._is_required(rank):
            self._ranks.awaited.add(rank)

    # Events

    def on_exit(self, exit: ProcessExit) -> None:
        kind, _, number = exit.name.partition(" ")
        is_host_lost = kind in ("server", "worker") and self._placer.release(exit) and self._survives_host_loss
        if is_host_lost:
            self.free_restart = "a host was lost"
        if self.is_aborted or self.supervisor.signals or exit.requested or kind not in ("server", "worker"):
            super().on_exit(exit)
        elif kind == "server":
            self._on_server_exit(int(number), exit, is_host_lost)
        elif is_host_lost:
            self._on_worker_unreachable(int(number))
        else:
            self.workers.on_exit(int(number), exit)

    def _on_worker_unreachable(self, rank: int) -> None:
        """Replace a worker whose process may still run. If it does, the replacement's arrival ends it."""
        reason = "lost the connection to its host"
        is_needed = self.monitor.poll() is None and self.monitor.worker_state(rank) != "done"
        if self.config.workers_max or not is_needed:  # in a job of fixed size, the others wait for the replacement
            self.control.worker_lost(rank, reason)
        if is_needed:
            self.workers.forgive_silence(rank)
            self._requeue_worker(rank, f"{reason}; restarting it when a host has room")
        else:
            self.view.note(f"worker {rank}: {reason} after its last clock")

    def _on_server_exit(self, number: int, exit: ProcessExit, is_host_lost: bool) -> None:
        outcome = self.monitor.poll()
        has_joined = self._has_server_pool or self.monitor.status["servers"][number]["state"] != "expected"
        may_avoid_host = self.monitor.has_checkpoint or (is_elastic(self.config) and self.monitor.has_progress)
        if exit.code == os.EX_CONFIG and not may_avoid_host:  # a replacement would fail too
            self.fail(Failure(f"{exit.name} cannot use the checkpoint location", exit))
        elif (self._has_server_pool or is_host_lost) and (outcome is None or not outcome[1]):
            self._shards.suspect(self.monitor.status, time.monotonic())
            if outcome is None and not self._has_server_pool and has_joined:
                self.view.note(f"server {number}: lost the connection to its host; it is kept while it responds")
            elif outcome is None:
                self.view.note(f"Server process {number} was lost ({exit.description}). Starting a replacement.")
                self._awaited_servers |= set() if self.config.server_machines else {number}
            if is_host_lost:  # the exit is that of the connection
                return
        elif (exit.code != 0 or outcome is None) and not self._has_server_pool:  # otherwise the controller ended it
            self.control.server_lost(number, exit.description)
            outcome = self.monitor.poll()
            reason = outcome[0] if outcome is not None and outcome[1] else ""  # lists the lost slices
            reason = reason or f"server {number} was lost ({exit.description})"
            self.fail(Failure(reason, exit, self.monitor.status["culprit"]))
        super().on_exit(exit)

    def on_signal(self, cause: str) -> None:
        if self.has_state_to_checkpoint or self.options.save is not None:
            super().on_signal(cause)
        self.monitor.interrupted = True

    def supervise(self, now: float) -> None:
        """Classify worker exits, kill unresponsive processes, start missing ones and inject due faults."""
        if self.is_aborted:
            return
        self._ranks.update(self.monitor.workers)
        self.workers.poll(now)
        hung = self.monitor.status["given_up_names"][self._hung_servers_killed :]
        self._hung_servers_killed += len(hung)
        for name, _, start in (process.partition(".") for process in hung):  # already replaced by failover
            if start == str(self._server_starts[name]):  # otherwise the name now belongs to a healthy successor
                self.supervisor.signal(name, signal.SIGKILL)
        if (outcome := self.monitor.outcome) is not None:
            if not outcome[1]:
                self._end_stragglers(now)
            return
        if self.config.checkpoint_dir is not None and self._placer.hosts:  # otherwise, waiting is the only hope
            for shard in self._shards.take_overdue(self.monitor.status, now):
                self.control.server_lost(shard, f"silent for {self.config.timeout_s:g} s")
        if self.workers.failure is None and not self.monitor.status.get("stopping"):
            self._start_missing(now)
        clock = min(progress_from_status(self.monitor.status, 0.0).clocks, default=0)
        for due in [due for due in self.faults if due.clock <= clock]:
            self.faults.remove(due)
            due.inject(self.supervisor)

    def _end_stragglers(self, now: float) -> None:
        """After the job stops, kill lost workers and terminate those still training after `timeout_s`.

        Workers that have left the cluster normally may keep running as long as they need.
        """
        states = {rank: self.monitor.worker_state(rank) for rank in self._running_ranks()}
        running = {f"worker {rank}" for rank, state in states.items() if state != "done"}
        for rank in [rank for rank, state in states.items() if state == "lost"]:  # hung, unreachable or too late
            if not (self.config.workers_max or self.restarts[rank]):
                self.workers.report_loss(rank)
            self.supervisor.kill([f"worker {rank}"])
        is_overdue = now >= self.exit_deadline and self.monitor.final_checkpoint.is_finished()
        if running and is_overdue and not self._has_terminated_overdue:
            self._has_terminated_overdue = True
            self.supervisor.terminate(running)
            self.view.note(
                f"{', '.join(sorted(running))}: Still running {self.config.timeout_s:g} s after the job ended; "
                "terminating. The training loop should check client.should_stop."
            )

    def await_peers(self) -> None:
        if not self.is_aborted or (self.monitor.interrupted and "save" in self.exits):
            self.control.release()
            timeout_s = self.grace_s if self.options.record is None else self.config.timeout_s  # to flush recordings
            was_aborted = self.is_aborted
            self.wait(lambda: not self.supervisor.running or self.is_aborted != was_aborted, timeout_s)

    def report(self) -> int:
        if self._has_server_pool and self.final_failure() is None:  # a standby server may have been starting
            self.exits = {name: exit for name, exit in self.exits.items() if not name.startswith("server")}
        return report_run(self, self.options, [fault.description for fault in self.faults], self.restarts)
