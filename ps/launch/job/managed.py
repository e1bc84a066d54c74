"""A job whose servers and workers the launcher starts and restarts, locally or on remote hosts (`psctl run`)."""

from __future__ import annotations

import os
import signal
from collections import Counter, defaultdict
from collections.abc import Sequence
from typing import TYPE_CHECKING

from ps.cluster.colocated_server_counts import endpoint
from ps.launch.job.exit_status import Failure
from ps.launch.job.lifecycle import Job, JobPlan
from ps.launch.job.restarts import RestartBudget
from ps.launch.job.run_report import announce_run, report_run
from ps.launch.job.terminal import RunView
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
        self.faults = list(options.faults)  # not yet injected
        self.restarts = Counter[int]()  # by rank
        self._server = server
        self._budgets = defaultdict[int, RestartBudget](lambda: RestartBudget(options.max_restarts, plan.config))
        self._has_terminated_overdue = False
        self._hung_servers_killed = 0

    def start(self) -> None:
        announce_run(self, self.options)
        self.env["PS_FIGURES_S"] = str(self.metrics_interval_s)
        for number in range(self.config.servers * self.config.replicas):
            self._start_server(number)
        for rank in range(self.config.workers):
            if self.supervisor.signals:
                return
            self._start_worker(rank)
        self.start_evaluator()

    def _start_server(self, number: int) -> None:
        """Start server process `number`. It serves the shard of that number, or any shard if replication is on."""
        placement = self.options.place(f"server {number}")
        shard = number if self.config.replicas == 1 else -1
        name = f"server {number}"
        env = {**server_environment(self.env, shard, self.options.folder), "PS_PROCESS": name, **placement.env}
        # Local colocated servers use an abstract Unix socket. Other hosts cannot reach those, so remote ones use TCP.
        use_ipc = self.options.is_colocated and not placement.command
        listen = endpoint(self.control.job, number) if use_ipc else f"{placement.address}:0"
        record = ["--record", self.options.record] if self.options.record is not None else []
        self.supervisor.start(name, [*placement.command, *self._server, "--listen", listen, *record], env)

    def _start_worker(self, rank: int) -> None:
        placement = self.options.place(f"worker {rank}")
        argv = [*placement.command, *self.options.command]
        env = {**worker_environment(self.env, rank, self.config.workers), **placement.env}
        if self.config.checkpoint_dir is not None:  # SIGTERM must leave it time to save its state
            env["PS_LEAVES"] = str(128 + signal.SIGTERM)
        self.supervisor.start(f"worker {rank}", argv, env)

    def has_workers(self) -> bool:
        return bool(self.workers.pending_exits) or any(name.startswith("worker") for name in self.supervisor.running)

    def is_worker_running(self, rank: int) -> bool:
        return f"worker {rank}" in self.supervisor.running

    def replace_worker(self, rank: int, reason: str) -> bool:
        if not (restart := self._budgets[rank].take(False)):
            return False
        self.restarts[rank] += 1
        self.view.note(f"worker {rank}: {reason}; {restart}")
        self._start_worker(rank)
        return True

    @property
    def may_restart(self) -> bool:
        return super().may_restart and self.options.record is None  # a recording cannot continue

    # Events

    def on_exit(self, exit: ProcessExit) -> None:
        kind, _, number = exit.name.partition(" ")
        if self.is_aborted or self.supervisor.signals or kind not in ("server", "worker"):
            super().on_exit(exit)
        elif kind == "worker":
            self.workers.on_exit(int(number), exit)
        else:
            self._on_server_exit(int(number), exit)

    def _on_server_exit(self, number: int, exit: ProcessExit) -> None:
        outcome = self.monitor.poll()
        if exit.code == os.EX_CONFIG and not self.monitor.has_checkpoint:  # a replacement would fail too
            self.fail(Failure(f"{exit.name} cannot use the checkpoint location", exit))
        elif self.config.replicas > 1 and (outcome is None or not outcome[1]):
            if outcome is None:
                self.view.note(f"Server process {number} was lost ({exit.description}). Starting a replacement.")
                self._start_server(number)
            return
        elif exit.code != 0 or outcome is None:  # otherwise it shut down at the controller's request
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
        """Classify worker exits, kill unresponsive processes and inject due faults."""
        if self.is_aborted:
            return
        self.workers.poll(now)
        hung = self.monitor.status["given_up_names"][self._hung_servers_killed :]
        self._hung_servers_killed += len(hung)
        for name in hung:  # already replaced by failover
            self.supervisor.signal(name, signal.SIGKILL)
        if (outcome := self.monitor.outcome) is None:
            clock = min(progress_from_status(self.monitor.status, 0.0).clocks, default=0)
            for due in [due for due in self.faults if due.clock <= clock]:
                self.faults.remove(due)
                due.inject(self.supervisor)
        elif not outcome[1]:
            self._end_stragglers(now)

    def _end_stragglers(self, now: float) -> None:
        """After the job stops, kill lost workers and terminate those still training after `timeout_s`.

        Workers that have left the cluster normally may keep running as long as they need.
        """
        states = {f"worker {worker['rank']}": worker["state"] for worker in self.monitor.workers}
        running = {name for name in self.supervisor.running if states.get(name, "done") != "done"}
        lost = {name for name in running if states[name] == "lost"}  # hung or unreachable
        for name in lost:
            self.workers.report_loss(int(name.partition(" ")[2]))
        self.supervisor.kill(lost)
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
        return report_run(self, self.options, [fault.description for fault in self.faults], self.restarts)
