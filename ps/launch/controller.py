"""Job lifecycle of the standalone controller (`psctl controller`).

It starts no servers or workers. Workers are started by the user, or by agents when a job is submitted.
"""

from __future__ import annotations

import os
import shlex
import signal
import socket
import sys
import time
from collections.abc import Mapping
from dataclasses import dataclass, field
from pathlib import Path

from ps.config import RunConfig
from ps.control.addresses import is_wildcard
from ps.controller.rpc.job_submission import AgentWorkerExit
from ps.controller.rpc.server_failover import SIGNAL_SKEW_S
from ps.controller.rpc.service import ControlServer
from ps.controller.rpc.wal import WriteAheadLog
from ps.errors import Error
from ps.launch.dashboard.routes import Dashboard, serve_dashboard
from ps.launch.dashboard.state import DashboardView
from ps.launch.job.exit_status import Failure, JobOutcome
from ps.launch.job.metrics_polling import POLL_S, JobMonitor
from ps.launch.job.sink_fanout import SinkFanout, make_log_dir, run_name
from ps.launch.job.stop_rule_history import open_history
from ps.launch.job.submitter_messages import MissingPeerReporter, SubmitterView
from ps.launch.job.terminal import PlainView, RunView, write_line
from ps.launch.job.worker_exits import WorkerTracker
from ps.launch.options import LOG_DIR, cluster_environment
from ps.launch.process.supervisor import ProcessExit, Supervisor
from ps.launch.save import FINISH_CLOCK_S, describe_missing_peers, partial_file, save_command
from ps.launch.sinks import Sink, Started
from ps.launch.stop_rules import StopRule
from ps.transport.key import Key


class JobAbandoned(Error):
    """The job in the state file died with its controller, and new servers are waiting to resume it."""


@dataclass(frozen=True)
class ControllerOptions:
    """Options of `psctl controller` that are not part of `RunConfig`."""

    host: str = "127.0.0.1"
    port: int = 0
    save: str | None = None
    log_dir: str = LOG_DIR
    quiet: bool = False
    key: Key | None = None
    http: str | None = None  # HOST:PORT of the dashboard and metrics
    state: WriteAheadLog | None = None  # write-ahead log for controller crash recovery


def run_controller(
    config: RunConfig, rules: list[StopRule], sinks: Mapping[str, Sink], options: ControllerOptions
) -> int:
    """Run a controller until its job ends. Must be called in the main thread, because it handles signals.

    Returns:
        The exit code: 0 on success, or 1 if the job failed.

    Raises:
        ConfigError: The port is unavailable, or the state file belongs to another run.
        JobAbandoned: The state file has been deleted. Run the controller again with a new one.
    """
    with serve_dashboard(options.http, options.key) as dashboard:
        return _run(config, rules, sinks, options, dashboard)


def _run(
    config: RunConfig,
    rules: list[StopRule],
    sinks: Mapping[str, Sink],
    options: ControllerOptions,
    dashboard: Dashboard | None,
) -> int:
    recovered = None if options.state is None or options.state.is_new else options.state
    control = ControlServer(
        config,
        host=options.host,
        port=options.port or (0 if recovered is None else recovered.port),
        job=None if recovered is None else recovered.job,
        hold=options.save is not None,
        accepts_jobs=True,
        key=options.key,
        log=options.state,
        http="" if dashboard is None else dashboard.address,
    )
    try:
        address = control.start()
        terminal: RunView = PlainView(options.quiet)
        if dashboard is not None:
            for line in dashboard.banner_lines():
                terminal.note(line)
            terminal, sinks = DashboardView(terminal, dashboard.state), {**sinks, "dashboard": dashboard.state}
        view = SubmitterView(control, terminal)
        name = run_name(control.job)
        log_dir = make_log_dir(options.log_dir, name, view.note)
        public_address, port = address, address.rpartition(":")[2]
        if is_wildcard(options.host):
            public_address, address = (
                f"{socket.gethostname()}:{port}",
                f"{'[::1]' if '[' in address else '127.0.0.1'}:{port}",
            )
        with Supervisor(view.line, view.note, log_dir) as supervisor:
            logs = "" if log_dir is None else f"; logs in {log_dir}"
            expected = f"{config.servers} servers, {config.workers} workers expected"
            view.note(f"Controller listening on {control.address}: {expected}{logs}")
            view.note(f"Start servers and workers with: PS_CONTROLLER={public_address} PS_JOB={control.job.hex()}")
            server_hint = ""
            if config.server_machines:
                per_machine = -(-config.servers // config.server_machines)
                server_hint = (
                    f"On each server machine, run: psctl server --processes {per_machine} --controller {public_address}"
                )
                view.note(server_hint)
            fanout = SinkFanout(sinks, view.note)
            fanout.start(Started(name, log_dir, "", (), config.model_dump(mode="json"), time.time()))
            monitor = JobMonitor(control, rules, view, fanout, history=open_history(config, rules, view.note))
            missing = MissingPeerReporter(server_hint and f"; {server_hint}")
            code = StandaloneController(options, config, control, address, view, supervisor, monitor, missing).execute()
        if config.trace and log_dir is not None:
            monitor.write_trace(log_dir)
        return code
    except BaseException:
        if options.state is not None:  # a controller bug must not stop a job that can be resumed
            control.detach()
        raise
    finally:
        control.close()


@dataclass
class StandaloneController:
    """The main loop of a standalone controller for one job. Not thread-safe."""

    options: ControllerOptions
    config: RunConfig
    control: ControlServer
    address: str  # controller address for local processes
    view: SubmitterView
    supervisor: Supervisor
    monitor: JobMonitor
    missing: MissingPeerReporter = field(default_factory=MissingPeerReporter)
    job_command: str = ""  # command line of the submitted job
    job_started: bool = False
    exited_ranks: set[int] = field(default_factory=set)  # ranks of the submitted job that have exited
    exit_deadline: float = float("inf")  # deadline for workers to leave after the job stops
    stopped_waiting: bool = False  # True once the controller stops waiting for them
    save_exit: ProcessExit | None = None
    save_pid: int = 0  # 0 until the save process starts
    save_at: float = float("inf")  # time at which saving starts even if workers are still running
    interrupted: bool = False
    detach_at: float = float("inf")  # after SIGTERM with --state, when to leave the job to the next controller
    refused_code: int = 0  # nonzero if an agent rejected the script

    def __post_init__(self) -> None:
        self.workers = WorkerTracker(
            self.config, self.control, self.monitor, self.view, self.is_worker_running, self.replace_worker
        )

    def execute(self) -> int:
        """Monitor the job until it ends and return the controller's exit code."""
        while not self.is_finished():
            for exit in self.supervisor.wait(POLL_S):
                self.on_saved(exit)
            outcome, now = self.monitor.poll(), time.monotonic()
            if self.monitor.status["abandoned"]:
                reason = "None of the job's servers has returned, but new ones have started."
                self.monitor.end(reason=reason, exit_code=1, restarts={})
                raise JobAbandoned(reason)
            if self.is_signaled_alone():
                skew_s = 0.0 if self.config.checkpoint_dir is None else 2 * SIGNAL_SKEW_S
                self.detach_at = min(self.detach_at, now + skew_s)
                if now >= self.detach_at:
                    self.view.note("SIGTERM: Exiting while the job continues. Rerun this command to resume control.")
                    self.control.detach()
                    return 128 + signal.SIGTERM
            elif self.supervisor.signals and not self.interrupted:
                self.interrupt()
                continue
            self.poll_job(now)
            self.missing.report(self.monitor.status, now, self.view)
            if not self.monitor.final_checkpoint.is_finished():
                self.stopped_waiting = len(self.supervisor.signals) > 1
            elif outcome is not None:
                self.on_stopped(outcome, now)
        return self.report()

    def is_signaled_alone(self) -> bool:
        """Return whether SIGTERM has reached a controller with `--state`, as far as is known without its servers."""
        if self.options.state is None or self.interrupted or signal.SIGTERM not in self.supervisor.signals:
            return False
        return self.config.checkpoint_dir is None or not self.monitor.status["servers_leaving"]

    def is_finished(self) -> bool:
        """Return whether all peers have disconnected, or the controller has stopped waiting for them."""
        if self.stopped_waiting:
            return True
        settled = not self.job_started or self.workers.failure is not None or self.is_settled
        return settled and self.control.wait(0) and not self.supervisor.running

    @property
    def is_settled(self) -> bool:
        """Whether every worker of the submitted job has exited and its exit has been classified."""
        return len(self.exited_ranks) == self.config.workers and not self.workers.pending_exits

    # ---- the submitted job ------------------------------------------------------------------------------------------

    def poll_job(self, now: float) -> None:
        """Process job submissions and the worker exits that agents have reported."""
        worker_exits, submitted = self.control.poll_job(), self.monitor.status["submitted"]
        if (submitted is None) == bool(self.job_command):
            self.job_command = "" if submitted is None else shlex.join([submitted["script"], *submitted["args"]])
            self.view.note_locally(
                f"Job submitted by {submitted['by']}: {self.job_command}" if submitted else "The job was withdrawn."
            )
            if submitted is not None:
                self.monitor.sinks.submitted(submitted["script"], submitted["args"], submitted["by"])
        self.job_started = self.job_started or bool(submitted and submitted["begun"])
        for worker_exit in worker_exits:
            self.on_worker_exit(worker_exit)
        if self.job_started:
            self.workers.poll(now)
        if self.workers.failure is not None and self.monitor.outcome is None:
            self.control.stop(self.workers.failure.reason, failed=True)

    def on_worker_exit(self, worker_exit: AgentWorkerExit) -> None:
        """Handle the exit of an agent's worker, or the loss of the agent."""
        self.job_started = True
        self.exited_ranks.add(worker_exit.rank)
        state = next(worker["state"] for worker in self.monitor.workers if worker["rank"] == worker_exit.rank)
        if worker_exit.refused:
            self.workers.failure = self.workers.failure or Failure(f"worker {worker_exit.rank}: {worker_exit.refused}")
            self.refused_code = 2  # usage error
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
        self.exited_ranks.discard(rank)
        self.control.requeue_rank(rank)
        self.view.note(f"worker {rank}: {reason}; waiting {self.config.restart_s:g} s for another agent to replace it")
        return True

    # ---- shutdown ---------------------------------------------------------------------------------------------------

    def interrupt(self) -> None:
        """Start a graceful shutdown after the first signal, with a final checkpoint if checkpointing is enabled."""
        self.interrupted = True
        name = signal.Signals(self.supervisor.signals[0]).name
        if self.config.checkpoint_dir is not None and self.monitor.has_progress:
            self.view.note(f"{name}: Writing a final checkpoint. Press Ctrl-C to skip it and exit.")
        if self.options.save is not None:
            self.view.note(f"{name}: Saving parameters to {self.options.save}. Press Ctrl-C to exit without saving.")
        self.control.interrupt(f"interrupted by {name} to the controller")

    def on_stopped(self, outcome: JobOutcome, now: float) -> None:
        """Advance the shutdown: wait up to `timeout_s` for workers, save the parameters, then release the servers."""
        if self.exit_deadline == float("inf"):
            self.exit_deadline = now + self.config.timeout_s
            self.save_at = self.exit_deadline
        if self.interrupted:  # SIGKILL may follow
            self.save_at = min(self.save_at, now + FINISH_CLOCK_S)
        running = [f"worker {worker['rank']}" for worker in self.monitor.workers if worker["state"] == "running"]
        overdue = now >= self.exit_deadline and not self.control.wait(0)
        stop_waiting = overdue or len(self.supervisor.signals) > 1
        if self.options.save is not None and not outcome[1] and self.save_exit is None:
            if len(self.supervisor.signals) > 1:
                self.cancel_save()
            elif not self.save_pid and (now >= self.save_at or not running):
                self.save(self.options.save)
        if self.options.save is None or outcome[1] or self.save_exit is not None:
            self.control.release()
            if stop_waiting:
                self.stopped_waiting = True
                self.view.note(f"No longer waiting for {', '.join(running) or 'peers to disconnect'}.")

    def save(self, path: str) -> None:
        """Start the process that saves the parameters. The servers must not have been released yet."""
        if missing := describe_missing_peers(self.monitor.status):
            self.save_exit = ProcessExit(
                "save", 1, False, 0.0, [f"No parameters to save: the job ended before {missing} joined."]
            )
            return
        env = cluster_environment(os.environ, self.address, self.control.job, workers=1, key=self.options.key)
        self.save_pid = self.supervisor.start("save", save_command(path), env)

    def on_saved(self, exit: ProcessExit) -> None:
        """Handle the exit of the save process and remove any partial file."""
        assert self.options.save is not None
        partial_file(Path(self.options.save), self.save_pid).unlink(missing_ok=True)
        self.save_exit = exit
        if exit.code == 0:
            self.view.note(f"Parameters saved to {self.options.save}")

    def cancel_save(self) -> None:
        self.supervisor.kill(["save"])
        if not self.save_pid:
            self.save_exit = ProcessExit("save", 130, True, 0.0, ["A second signal arrived before saving started."])

    def report(self) -> int:
        """Report the job's outcome to the terminal and to `psctl submit`, and return the exit code."""
        self.monitor.poll()
        reason, failed = self.control.outcome or self.monitor.outcome or ("the controller was closed", True)
        if self.interrupted and not failed:  # the same signal may have killed the workers
            self.workers.failure = self.workers.loss = None
        if not failed and self.save_exit is not None and self.save_exit.code:
            self.workers.failure = self.workers.failure or Failure("Could not save the parameters", self.save_exit)
        failure = self.workers.final_failure()
        self.monitor.interrupted = self.interrupted and not failed and failure is None
        message = reason if failure is None else failure.reason
        code = int(failed) if failure is None else self.refused_code or failure.code
        seconds = self.monitor.seconds
        self.view.send_progress(self.monitor.status, seconds)
        output_tail = [] if failure is None else failure.format_output()
        self.control.end_job(message, failed, code, seconds, output_tail)
        self.monitor.end(reason=message, exit_code=code, restarts={})
        if failed or self.workers.failure is None:
            self.view.note_locally(f"Job {'failed' if failed else 'ended'}: {reason}")
        else:
            self.view.note_locally(f"Job failed: {message}")
            write_line(sys.stderr, "\n".join(output_tail))
        return int(failed or self.workers.failure is not None)
