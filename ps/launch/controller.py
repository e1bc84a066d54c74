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
from ps.control.addresses import is_every_address
from ps.controller.rpc.jobs import WorkerEnd
from ps.controller.rpc.service import ControlServer
from ps.controller.rpc.wal import EventLog
from ps.launch.dashboard.routes import Page, on_show
from ps.launch.dashboard.state import Shown
from ps.launch.job.exit_status import Failure, Outcome
from ps.launch.job.monitor import TICK_S, Last, Watch
from ps.launch.job.sink_fanout import Journal, make_log_dir, run_name
from ps.launch.job.submit_output import Followed, Missing
from ps.launch.job.terminal import Plain, View, write
from ps.launch.job.workers import Workers
from ps.launch.options import LOG_DIR, cluster_environment
from ps.launch.process.supervisor import Exit, Supervisor
from ps.launch.save import FINISH_S, partial_file, save_command, without_values
from ps.launch.sinks import Sink, Started
from ps.launch.stop_rules import Rule
from ps.transport.key import Key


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
    state: EventLog | None = None  # write-ahead log for controller crash recovery


def run_controller(config: RunConfig, rules: list[Rule], sinks: Mapping[str, Sink], options: ControllerOptions) -> int:
    """Run a controller until its job ends. Must be called in the main thread, because it handles signals.

    Returns:
        The exit code: 0 on success, or 1 if the job failed.

    Raises:
        ConfigError: The port is unavailable, or the state file belongs to another run.
    """
    with on_show(options.http, options.key) as dashboard:
        return _run(config, rules, sinks, options, dashboard)


def _run(
    config: RunConfig, rules: list[Rule], sinks: Mapping[str, Sink], options: ControllerOptions, dashboard: Page | None
) -> int:
    recovered = None if options.state is None or options.state.is_new else options.state
    control = ControlServer(
        config,
        host=options.host,
        port=options.port or (0 if recovered is None else recovered.port),
        job=None if recovered is None else recovered.job,
        hold=options.save is not None,
        takes_jobs=True,
        key=options.key,
        log=options.state,
        http="" if dashboard is None else dashboard.address,
    )
    try:
        address = control.start()
        terminal: View = Plain(options.quiet)
        if dashboard is not None:
            for line in dashboard.words():
                terminal.note(line)
            terminal, sinks = Shown(terminal, dashboard.board), {**sinks, "dashboard": dashboard.board}
        view = Followed(control, terminal)
        name = run_name(control.job)
        log_dir = make_log_dir(options.log_dir, name, view.note)
        public_address, port = address, address.rpartition(":")[2]
        if is_every_address(options.host):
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
            fanout = Journal(sinks, view.note)
            fanout.start(Started(name, log_dir, "", (), config.model_dump(mode="json"), time.time()))
            monitor = Watch(control, rules, view, fanout)
            missing = Missing(server_hint and f"; {server_hint}")
            return Daemon(options, config, control, address, view, supervisor, monitor, missing).execute()
    except BaseException:
        if options.state is not None:  # a controller bug must not stop a job that can be resumed
            control.leave()
        raise
    finally:
        control.close()


@dataclass
class Daemon:
    """The main loop of a standalone controller for one job. Not thread-safe."""

    options: ControllerOptions
    config: RunConfig
    control: ControlServer
    address: str  # controller address for local processes
    view: Followed
    supervisor: Supervisor
    watch: Watch
    missing: Missing = field(default_factory=Missing)
    job: str = ""  # command line of the submitted job
    begun: bool = False
    ended: set[int] = field(default_factory=set)  # ranks of the submitted job that have exited
    over_at: float = float("inf")  # deadline for workers to leave after the job stops
    given_up: bool = False  # True once the controller stops waiting for them
    saved: Exit | None = None
    save_pid: int = 0  # 0 until the save process starts
    save_at: float = float("inf")  # time at which saving starts even if workers are still running
    interrupted: bool = False
    last: Last | None = None  # final checkpoint in progress after a signal
    refused_code: int = 0  # nonzero if an agent rejected the script

    def __post_init__(self) -> None:
        self.workers = Workers(self.config, self.control, self.watch, self.view, self.runs, self.again)

    def execute(self) -> int:
        """Monitor the job until it ends and return the controller's exit code."""
        while not self.is_over():
            for exit in self.supervisor.wait(TICK_S):
                self.on_saved(exit)
            if self.options.state is not None and signal.SIGTERM in self.supervisor.signals:
                self.view.note("SIGTERM: Exiting while the job continues. Rerun this command to resume control.")
                self.control.leave()
                return 128 + signal.SIGTERM
            outcome, now = self.watch.look(), time.monotonic()
            if self.supervisor.signals and not self.interrupted:
                self.interrupt()
            if self.last is not None and (self.last.is_over() or len(self.supervisor.signals) > 1):
                self.view.note(self.last.words())
                self.end_job(signal.Signals(self.supervisor.signals[0]).name)
            self.look_at_job(now)
            self.missing.tell(self.watch.status, now, self.view)
            if outcome is not None:
                self.on_stopped(outcome, now)
        return self.report()

    def is_over(self) -> bool:
        """Return whether all peers have disconnected, or the controller has stopped waiting for them."""
        if self.given_up:
            return True
        settled = not self.begun or self.workers.failure is not None or self.is_settled
        return settled and self.control.wait(0) and not self.supervisor.running

    @property
    def is_settled(self) -> bool:
        """Whether every worker of the submitted job has exited and its exit has been classified."""
        return len(self.ended) == self.config.workers and not self.workers.unclear

    # ---- the submitted job ------------------------------------------------------------------------------------------

    def look_at_job(self, now: float) -> None:
        """Process job submissions and the worker exits that agents have reported."""
        ends, submitted = self.control.look_at_job(), self.watch.status["submitted"]
        if (submitted is None) == bool(self.job):
            self.job = "" if submitted is None else shlex.join([submitted["script"], *submitted["args"]])
            self.view.here(f"Job submitted by {submitted['by']}: {self.job}" if submitted else "The job was withdrawn.")
            if submitted is not None:
                self.watch.journal.submitted(submitted["script"], submitted["args"], submitted["by"])
        self.begun = self.begun or bool(submitted and submitted["begun"])
        for end in ends:
            self.take(end)
        if self.begun:
            self.workers.look(now)
        if self.workers.failure is not None and self.watch.outcome is None:
            self.control.stop(self.workers.failure.why, failed=True)

    def take(self, end: WorkerEnd) -> None:
        """Handle the exit of an agent's worker, or the loss of the agent."""
        self.begun = True
        self.ended.add(end.rank)
        state = next(worker["state"] for worker in self.watch.workers if worker["rank"] == end.rank)
        if end.refused:
            self.workers.failure = self.workers.failure or Failure(f"worker {end.rank}: {end.refused}")
            self.refused_code = 2  # usage error
        elif not end.lost:
            exit = Exit(f"worker {end.rank}", end.code, end.asked, end.cpu_s, list(end.tail))
            self.workers.take(end.rank, exit)
        elif state == "done" and self.workers.failure is None:
            reason = f"worker {end.rank}: its agent on {end.agent} was lost after its last clock"
            self.workers.failure = Failure(reason)
        elif self.watch.outcome is None or not self.watch.outcome[1]:
            self.workers.lose(end.rank, f"its agent on {end.agent} was lost")

    def runs(self, rank: int) -> bool:
        """Return whether an agent was running this rank at the last poll."""
        agents = self.watch.status["agents"]
        return any(agent["rank"] == rank and agent["state"] == "running" for agent in agents)

    def again(self, rank: int, reason: str) -> bool:
        """Offer a lost worker's rank to another agent. Return False unless `on_worker_loss` is "wait"."""
        if self.config.on_worker_loss != "wait":
            return False
        self.ended.discard(rank)
        self.control.reopen(rank)
        self.view.note(f"worker {rank}: {reason}; waiting {self.config.restart_s:g} s for another agent to replace it")
        return True

    # ---- shutdown ---------------------------------------------------------------------------------------------------

    def interrupt(self) -> None:
        """Start a graceful shutdown after the first signal, with a final checkpoint if checkpointing is enabled."""
        self.interrupted = True
        name = signal.Signals(self.supervisor.signals[0]).name
        if self.config.checkpoint_dir is not None and self.watch.has_progress:
            self.view.note(f"{name}: Writing a final checkpoint. Press Ctrl-C to skip it and exit.")
            self.last, self.watch.kept = Last(self.watch), True  # suppress the first-checkpoint notice
            self.control.hurry()
            return
        self.end_job(name)

    def end_job(self, name: str) -> None:
        """Stop the job because of signal `name`, and schedule `--save` promptly, since SIGKILL may follow."""
        self.last = None
        if self.options.save is not None:
            self.save_at = time.monotonic() + FINISH_S
            self.view.note(f"{name}: Saving parameters to {self.options.save}. Press Ctrl-C to exit without saving.")
        self.control.interrupt(f"interrupted by {name} to the controller")

    def on_stopped(self, outcome: Outcome, now: float) -> None:
        """Advance the shutdown: wait up to `timeout_s` for workers, save the parameters, then release the servers."""
        if self.over_at == float("inf"):
            self.over_at = now + self.config.timeout_s
            self.save_at = min(self.save_at, self.over_at)
        running = [f"worker {worker['rank']}" for worker in self.watch.workers if worker["state"] == "running"]
        overdue = now >= self.over_at and not self.control.wait(0)
        stop_waiting = overdue or len(self.supervisor.signals) > 1
        if self.options.save is not None and not outcome[1] and self.saved is None:
            if len(self.supervisor.signals) > 1:
                self.give_up_saving()
            elif not self.save_pid and (now >= self.save_at or not running):
                self.save(self.options.save)
        if self.options.save is None or outcome[1] or self.saved is not None:
            self.control.release()
            if stop_waiting:
                self.given_up = True
                self.view.note(f"No longer waiting for {', '.join(running) or 'peers to disconnect'}.")

    def save(self, path: str) -> None:
        """Start the process that saves the parameters. The servers must not have been released yet."""
        if missing := without_values(self.watch.status):
            self.saved = Exit("save", 1, False, 0.0, [f"No parameters to save: the job ended before {missing} joined."])
            return
        env = cluster_environment(os.environ, self.address, self.control.job, workers=1, key=self.options.key)
        self.save_pid = self.supervisor.start("save", save_command(path), env)

    def on_saved(self, exit: Exit) -> None:
        """Handle the exit of the save process and remove any partial file."""
        assert self.options.save is not None
        partial_file(Path(self.options.save), self.save_pid).unlink(missing_ok=True)
        self.saved = exit
        if exit.code == 0:
            self.view.note(f"Parameters saved to {self.options.save}")

    def give_up_saving(self) -> None:
        self.supervisor.kill(["save"])
        if not self.save_pid:
            self.saved = Exit("save", 130, True, 0.0, ["A second signal arrived before saving started."])

    def report(self) -> int:
        """Report the job's outcome to the terminal and to `psctl submit`, and return the exit code."""
        self.watch.look()
        reason, failed = self.control.outcome or self.watch.outcome or ("the controller was closed", True)
        if self.interrupted and not failed:  # the same signal may have killed the workers
            self.workers.failure = self.workers.loss = None
        if not failed and self.saved is not None and self.saved.code:
            self.workers.failure = self.workers.failure or Failure("Could not save the parameters", self.saved)
        failure = self.workers.verdict()
        self.watch.interrupted = self.interrupted and not failed and failure is None
        message = reason if failure is None else failure.why
        code = int(failed) if failure is None else self.refused_code or failure.code
        seconds = self.watch.seconds
        self.view.progress(self.watch.status, seconds)
        output_tail = [] if failure is None else failure.last_words()
        self.control.end_job(message, failed, code, seconds, output_tail)
        self.watch.end(reason=message, exit_code=code, restarts={})
        if failed or self.workers.failure is None:
            self.view.here(f"Job {'failed' if failed else 'ended'}: {reason}")
        else:
            self.view.here(f"Job failed: {message}")
            write(sys.stderr, "\n".join(output_tail))
        return int(failed or self.workers.failure is not None)
