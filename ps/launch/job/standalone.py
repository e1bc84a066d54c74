"""A job whose servers and workers are started by the user, or by agents after `psctl submit` (`psctl controller`)."""

from __future__ import annotations

import math
import shlex
import signal
import socket
import sys
import time

from ps.control.addresses import is_wildcard
from ps.controller.rpc.job_submission import AgentWorkerExit
from ps.controller.rpc.server_failover import SIGNAL_SKEW_S
from ps.controller.rpc.service import ControlServer
from ps.launch.job.exit_status import Failure
from ps.launch.job.lifecycle import Job, JobPlan
from ps.launch.job.submitter_messages import MissingPeerReporter, SubmitterView
from ps.launch.job.terminal import PlainView, write_line
from ps.launch.options import ControllerOptions
from ps.launch.process.supervisor import ProcessExit
from ps.launch.save import describe_missing_peers


class _Detached(Exception):
    """The controller no longer runs the job, without having ended it. The argument is the exit code."""


class StandaloneJob(Job):
    """A job that only observes its servers and workers."""

    options: ControllerOptions

    def __init__(self, options: ControllerOptions, plan: JobPlan, control: ControlServer) -> None:
        self._terminal = SubmitterView(control, PlainView(options.quiet))
        super().__init__(options, plan, control, self._terminal)
        self._command = ""  # command line of the submitted job
        self._has_begun = False  # whether agents have started the submitted job
        self._exited_ranks: set[int] = set()  # of the submitted job
        self._refused_code = 0  # nonzero if an agent rejected the script
        self._detach_at = math.inf  # after SIGTERM with --state, when to leave the job to the next controller

    def execute(self) -> int:
        try:
            return super().execute()
        except _Detached as detached:
            return int(detached.args[0])

    def start(self) -> None:
        config, address, hint = self.config, self.control.address, ""
        logs = "" if self.log_dir is None else f"; logs in {self.log_dir}"
        self.view.note(
            f"Controller listening on {address}: {config.servers} servers, {config.workers} workers expected{logs}"
        )
        if is_wildcard(self.options.host):
            address = f"{socket.gethostname()}:{address.rpartition(':')[2]}"
        self.view.note(f"Start servers and workers with: PS_CONTROLLER={address} PS_JOB={self.control.job.hex()}")
        if config.server_machines:
            per_machine = -(-config.servers * config.replicas // config.server_machines)
            hint = f"On each server machine, run: psctl server --processes {per_machine} --controller {address}"
            self.view.note(hint)
        self._missing = MissingPeerReporter(hint and f"; {hint}")

    def has_workers(self) -> bool:
        outcome = self.monitor.outcome
        return outcome is None or (not outcome[1] and bool(self._running()) and time.monotonic() < self.exit_deadline)

    def _running(self) -> list[str]:
        return [f"worker {worker['rank']}" for worker in self.monitor.workers if worker["state"] == "running"]

    @property
    def may_restart(self) -> bool:
        has_free_restart = bool(self.free_restart) and self.config.checkpoint_dir is not None
        return has_free_restart or (super().may_restart and not self._command)  # agents run a job only once

    def supervise(self, now: float) -> None:
        if self.monitor.status["abandoned"]:
            self.free_restart = "none of the job's servers has returned, but new ones have started"
            self.monitor.end(reason=self.free_restart, exit_code=1, restarts={})
            raise _Detached(1)
        self._poll_submitted(now)
        self._missing.report(self.monitor.status, now, self.view)
        # An evaluator that started earlier could time out while it waits for the servers.
        if self.monitor.outcome is None and not describe_missing_peers(self.monitor.status):
            self.start_evaluator()

    def on_signal(self, cause: str) -> None:
        """Stop the job, or leave it to the next controller if SIGTERM has reached only this one and it has a state."""
        is_preempted = self.config.checkpoint_dir is not None and self.monitor.status["servers_leaving"]
        if self.options.state is None or signal.SIGTERM not in self.supervisor.signals or is_preempted:
            super().on_signal(f"{cause} to the controller")
            return
        now = time.monotonic()
        self._detach_at = min(self._detach_at, now + (0.0 if self.config.checkpoint_dir is None else 2 * SIGNAL_SKEW_S))
        if now >= self._detach_at:
            self.view.note("SIGTERM: Exiting while the job continues. Rerun this command to resume control.")
            self.control.detach()
            raise _Detached(128 + signal.SIGTERM)

    def on_exit(self, exit: ProcessExit) -> None:
        super().on_exit(exit)
        if exit.name == "save" and exit.code == 0:
            self.view.note(f"Parameters saved to {self.options.save}")

    def await_peers(self) -> None:
        """Wait until `exit_deadline` for all peers to disconnect, and then for the exits of a submitted job."""
        self.control.release()
        self.wait(lambda: self.control.wait(0) or time.monotonic() >= self.exit_deadline)
        if self.control.wait(0):
            self.wait(lambda: not self._has_begun or self.workers.failure is not None or self._is_settled)
        else:
            self.view.note(f"No longer waiting for {', '.join(self._running()) or 'peers to disconnect'}.")

    def report(self) -> int:
        """Report the job's outcome to the terminal and to `psctl submit`, and return the exit code."""
        monitor, workers, save = self.monitor, self.workers, self.exits.get("save")
        monitor.poll()
        reason, failed = self.control.outcome or monitor.outcome or ("the controller was closed", True)
        if monitor.interrupted and not failed:  # the same signal may have killed the workers
            workers.loss = None
            workers.failure = Failure("Could not save the parameters", save) if save and save.code else None
        failure = self.final_failure()
        monitor.interrupted = monitor.interrupted and not failed and failure is None
        message = reason if failure is None else failure.reason
        code = int(failed) if failure is None else self._refused_code or failure.code
        output_tail = [] if failure is None else failure.format_output()
        self._terminal.send_progress(monitor.status, monitor.seconds)
        self.control.end_job(message, failed, code, monitor.seconds, output_tail)
        monitor.end(reason=message, exit_code=code, restarts={})
        if failed or failure is None or (workers.failure is None and workers.loss is not None):
            self._terminal.note_locally(f"Job {'failed' if failed else 'ended'}: {reason}")
            return int(failed)
        self._terminal.note_locally(f"Job failed: {message}")
        write_line(sys.stderr, "\n".join(output_tail))
        return 1

    # The submitted job

    @property
    def _is_settled(self) -> bool:
        """Whether every worker of the submitted job has exited and its exit has been classified."""
        return len(self._exited_ranks) == self.config.workers and not self.workers.pending_exits

    def _poll_submitted(self, now: float) -> None:
        """Process job submissions and the worker exits that agents have reported."""
        worker_exits, submitted = self.control.poll_job(), self.monitor.status["submitted"]
        if (submitted is None) == bool(self._command):
            self._command = "" if submitted is None else shlex.join([submitted["script"], *submitted["args"]])
            self._terminal.note_locally(
                f"Job submitted by {submitted['by']}: {self._command}" if submitted else "The job was withdrawn."
            )
            if submitted is not None:
                self.monitor.sinks.submitted(submitted["script"], submitted["args"], submitted["by"])
        self._has_begun = self._has_begun or bool(submitted and submitted["begun"])
        for worker_exit in worker_exits:
            self._on_worker_exit(worker_exit)
        if self._has_begun:
            self.workers.poll(now)

    def _on_worker_exit(self, worker_exit: AgentWorkerExit) -> None:
        """Handle the exit of an agent's worker, or the loss of the agent."""
        self._has_begun = True
        self._exited_ranks.add(worker_exit.rank)
        state = self.monitor.worker_state(worker_exit.rank)
        if worker_exit.refused:
            self.fail(Failure(f"worker {worker_exit.rank}: {worker_exit.refused}"))
            self._refused_code = 2  # usage error
        elif not worker_exit.lost:
            exit = ProcessExit(
                f"worker {worker_exit.rank}",
                worker_exit.code,
                worker_exit.terminated,
                worker_exit.cpu_s,
                list(worker_exit.tail),
            )
            self.workers.on_exit(worker_exit.rank, exit)
        elif state == "done" and self.workers.failure is None:
            reason = f"worker {worker_exit.rank}: its agent on {worker_exit.agent} was lost after its last clock"
            self.workers.failure = Failure(reason)
        elif self.monitor.outcome is None or not self.monitor.outcome[1]:
            self.workers.on_loss(worker_exit.rank, f"its agent on {worker_exit.agent} was lost")

    def is_worker_running(self, rank: int) -> bool:
        """Return whether an agent was running this rank at the last poll."""
        agents = self.monitor.status["agents"]
        return any(agent["rank"] == rank and agent["state"] == "running" for agent in agents)

    def replace_worker(self, rank: int, reason: str) -> bool:
        """Offer a lost worker's rank to another agent. Return False unless `on_worker_loss` is "wait"."""
        if self.config.on_worker_loss != "wait":
            return False
        self._exited_ranks.discard(rank)
        self.control.requeue_rank(rank)
        self.view.note(f"worker {rank}: {reason}; waiting {self.config.restart_s:g} s for another agent to replace it")
        return True
