"""The lifecycle that every job follows, whoever starts its servers and workers."""

from __future__ import annotations

import math
import os
import signal
import sys
import time
from abc import ABC, abstractmethod
from collections.abc import Callable, Mapping
from contextlib import closing
from pathlib import Path
from typing import TYPE_CHECKING, NamedTuple

from ps.config import RunConfig
from ps.launch.dashboard.routes import Dashboard
from ps.launch.dashboard.state import DashboardView
from ps.launch.job.exit_status import Failure, evaluator_failed
from ps.launch.job.metrics_polling import POLL_S, JobMonitor
from ps.launch.job.sink_fanout import SinkFanout, make_log_dir, run_name
from ps.launch.job.stop_rule_history import open_history
from ps.launch.job.system_metrics import METRICS_INTERVAL_S, SystemMetrics
from ps.launch.job.terminal import RunView
from ps.launch.job.worker_exits import SETTLE_S, WorkerTracker
from ps.launch.options import ControllerOptions, RunOptions, cluster_environment
from ps.launch.process.supervisor import GRACE_S, ProcessExit, Supervisor
from ps.launch.save import FINISH_CLOCK_S, describe_missing_peers, partial_file, save_command
from ps.launch.sinks import Sink, Started
from ps.launch.stop_rules import StopRule
from ps.transport.key import Key
from ps.types import server_peer

if TYPE_CHECKING:  # loads gRPC
    from ps.controller.rpc.service import ControlServer


class JobPlan(NamedTuple):
    """The validated inputs of one attempt at a job. Rules and sinks hold state, so each attempt needs new ones."""

    config: RunConfig
    rules: list[StopRule]
    sinks: Mapping[str, Sink]
    key: Key | None
    dashboard: Dashboard | None


class Job(ABC):
    """One attempt at a job: start, train, write the final checkpoint, save, shut down and report. Not thread-safe.

    Subclasses say where the servers and workers come from. Use it in the main thread, because it handles signals.
    """

    grace_s = GRACE_S  # delay between SIGTERM and SIGKILL
    metrics_interval_s = METRICS_INTERVAL_S
    is_recovered = False  # whether an earlier controller started the attempt
    script_resumes = False  # whether the script, not `ps`, restores the model after a restart
    free_restart = ""  # why a restart after this attempt does not count against the limit, if it does not

    def __init__(
        self, options: RunOptions | ControllerOptions, plan: JobPlan, control: ControlServer, view: RunView
    ) -> None:
        self.options, self.plan, self.config, self.control, self.view = options, plan, plan.config, control, view
        self._had_progress = False  # at the signal, which ends a `client.minimize` call before its clock
        self.exits: dict[str, ProcessExit] = {}  # of child processes, by name
        self.exit_deadline = math.inf  # for workers to exit after the job has stopped

    def run(self, address: str, script: str = "", args: tuple[str, ...] = ()) -> int:
        """Run the job, whose controller listens at `address`, and return the exit code."""
        config, sinks, dashboard, name = self.config, self.plan.sinks, self.plan.dashboard, run_name(self.control.job)
        if dashboard is not None:
            for line in dashboard.banner_lines():
                self.view.note(line)
            self.view, sinks = DashboardView(self.view, dashboard.state), {**sinks, "dashboard": dashboard.state}
        view = self.view
        workers = max(config.workers, config.workers_max)
        self.env = cluster_environment(os.environ, address, self.control.job, workers, self.plan.key)
        self.log_dir = make_log_dir(self.options.log_dir, name, view.note)
        fanout, metrics = SinkFanout(sinks, view.note), SystemMetrics(self.metrics_interval_s)
        fanout.start(Started(name, self.log_dir, script, args, config.model_dump(mode="json"), time.time()))
        history = open_history(config, self.plan.rules, view.note)
        self.monitor = JobMonitor(self.control, self.plan.rules, view, fanout, metrics, history=history)
        self.workers = WorkerTracker(
            config, self.control, self.monitor, view, self.is_worker_running, self.replace_worker, self.grace_s
        )
        with closing(Supervisor(view.line, view.note, self.log_dir, self.grace_s)) as self.supervisor:
            code = self.execute()
        if config.trace and self.log_dir is not None:
            self.monitor.write_trace(self.log_dir)
        return code

    def execute(self) -> int:
        """Take the job through its phases. Servers exit last, because the checkpoint, save and evaluator need them."""
        try:
            self.start()
            self.wait(lambda: self.is_aborted or not self.has_workers())
            self.await_outcome()
            self.save_parameters()
            self.await_evaluator()
            self.await_peers()
        except OSError as error:
            self.fail(Failure(f"{type(error).__name__}: {error}"))
        self.terminate_children()
        return self.report()

    # What depends on who starts the servers and workers

    @abstractmethod
    def start(self) -> None:
        """Announce the job and start its processes."""

    @abstractmethod
    def supervise(self, now: float) -> None:
        """Act on the servers and workers after each poll of the controller."""

    @abstractmethod
    def has_workers(self) -> bool:
        """Return whether the job must still wait for a worker."""

    @abstractmethod
    def is_worker_running(self, rank: int) -> bool:
        """Return whether a worker's process is known to be alive."""

    @abstractmethod
    def replace_worker(self, rank: int, reason: str) -> bool:
        """Arrange for a lost worker's replacement and announce it. Return False if there will be none."""

    @abstractmethod
    def await_peers(self) -> None:
        """Release the servers and give all processes time to exit by themselves."""

    @abstractmethod
    def report(self) -> int:
        """Report the outcome and return the exit code."""

    # State

    @property
    def is_aborted(self) -> bool:
        """Whether the job has failed or was interrupted."""
        return self.workers.failure is not None or self.monitor.interrupted

    @property
    def has_failed(self) -> bool:
        """Whether the job has failed. After a signal only the controller decides, as it may have killed the workers."""
        outcome = self.monitor.outcome
        return (outcome is not None and outcome[1]) or (self.is_aborted and not self.monitor.interrupted)

    @property
    def has_state_to_checkpoint(self) -> bool:
        """Whether stopping the job now writes a final checkpoint."""
        return self.config.checkpoint_dir is not None and (self.monitor.has_progress or self._had_progress)

    @property
    def may_restart(self) -> bool:
        """Whether the attempt failed in a way that a restart from the last checkpoint repairs."""
        failure = self.workers.failure
        culprit = self.monitor.status["culprit"] if failure is None else failure.culprit
        is_server = culprit in [*map(server_peer, range(self.config.servers))]
        return is_server and self.config.checkpoint_dir is not None and not self.supervisor.signals

    def fail(self, failure: Failure) -> None:
        """Record a failure, unless an earlier one explains it."""
        self.workers.failure = self.workers.failure or failure

    def final_failure(self) -> Failure | None:
        """Return the failure to report for the job, or None on success."""
        failure, evaluator = self.workers.final_failure(), self.exits.get("evaluator")
        if failure is None and evaluator is not None and evaluator_failed(evaluator):
            return Failure("the evaluator failed", evaluator)
        return failure

    # Events

    def wait(self, done: Callable[[], bool], seconds: float = math.inf) -> bool:
        """Process events until `done()` is true. Return False on timeout or after a second signal."""
        deadline = time.monotonic() + seconds
        self.poll()
        while not done():
            remaining_s = deadline - time.monotonic()
            if remaining_s <= 0 or (self.monitor.interrupted and len(self.supervisor.signals) > 1):
                return False
            for exit in self.supervisor.wait(min(POLL_S, remaining_s)):
                self.on_exit(exit)
            self.poll()
        return True

    def poll(self) -> None:
        """Poll the controller, handle a first signal and supervise the processes."""
        self.monitor.poll()
        if self.supervisor.signals and not self.monitor.interrupted:
            self.on_signal(signal.Signals(self.supervisor.signals[0]).name)
            self.monitor.poll()
        now = time.monotonic()
        if self.monitor.outcome is not None:
            self.exit_deadline = min(self.exit_deadline, now + self.config.timeout_s)
        self.supervise(now)

    def on_exit(self, exit: ProcessExit) -> None:
        """Handle the exit of a child process."""
        self.exits[exit.name] = exit
        if exit.name == "evaluator" and evaluator_failed(exit) and not self.is_aborted:
            self.view.note(f"The evaluator failed ({exit.description}). The run continues without it.")

    def on_signal(self, cause: str) -> None:
        """Stop the job gracefully after the first signal. `cause` starts with the signal's name."""
        self.monitor.interrupted, name = True, cause.split()[0]
        self._had_progress = self.monitor.has_progress
        if self.has_state_to_checkpoint and self.monitor.status["final_checkpoint"] in (None, "pending"):
            self.view.note(f"{name}: Writing a final checkpoint. Press Ctrl-C to skip it and exit.")
        if self.options.save is not None and "save" not in self.exits:
            self.view.note(f"{name}: Saving parameters to {self.options.save}. Press Ctrl-C to exit without saving.")
        self.control.interrupt(f"interrupted by {cause}")

    def start_evaluator(self) -> None:
        """Start the evaluator, unless the job has none or it was started before."""
        if self.options.evaluator is not None and "evaluator" not in (*self.supervisor.running, *self.exits):
            env = {**self.env, "PS_ROLE": "reader"}
            self.supervisor.start("evaluator", [sys.executable, self.options.evaluator], env)

    # Shutdown

    def await_outcome(self) -> None:
        """Wait for the final checkpoint and the controller's verdict. After a failure, stop the job first."""
        monitor, is_written = self.monitor, self.monitor.final_checkpoint.is_finished
        self.wait(lambda: self.is_aborted or monitor.outcome is not None or not is_written(), SETTLE_S)
        self.wait(lambda: self.is_aborted or is_written())
        self.wait(lambda: self.is_aborted or monitor.outcome is not None, SETTLE_S)
        if self.workers.failure is not None and not monitor.interrupted:
            self.control.stop(self.workers.failure.reason, failed=True)
        if self.has_state_to_checkpoint:
            self.wait(is_written)

    def save_parameters(self) -> None:
        """Write the `--save` file, unless the job has failed. A second signal cancels it and leaves no partial file."""
        if (path := self.options.save) is None or self.has_failed:
            return
        if self.monitor.interrupted:  # a scheduler may send SIGKILL within seconds
            self.wait(lambda: not self.has_workers(), FINISH_CLOCK_S)
        if missing := describe_missing_peers(self.monitor.status):
            self.exits["save"] = ProcessExit("save", 1, False, 0.0, [f"the job ended before {missing} joined"])
        else:
            pid = self.supervisor.start("save", save_command(path), self.env)
            self.wait(lambda: "save" in self.exits or self.has_failed)
            self.supervisor.kill(["save"])
            while "save" in self.supervisor.running:
                for exit in self.supervisor.wait(POLL_S):
                    self.on_exit(exit)
            partial_file(Path(path), pid).unlink(missing_ok=True)
        if self.exits["save"].code and not self.has_failed:
            self.fail(Failure("Could not save the parameters", self.exits["save"]))

    def await_evaluator(self) -> None:
        """Give the evaluator `timeout_s` for its last evaluation of a successful job."""

        def is_over() -> bool:
            return self.is_aborted or self.has_failed or "evaluator" not in self.supervisor.running

        if not self.wait(is_over, self.config.timeout_s):
            self.view.note(
                f"The evaluator is still running {self.config.timeout_s:g} s after the job ended; terminating."
            )
            self.supervisor.terminate(["evaluator"])
            self.wait(is_over)

    def terminate_children(self) -> None:
        """Send SIGTERM to all children, then SIGKILL after the grace period or another signal."""
        signals = len(self.supervisor.signals)
        if signals or self.workers.failure is not None:  # stopping an already stopped job has no effect
            self.control.stop(self.workers.failure.reason if self.workers.failure else "interrupted", failed=True)
        if signals and self.supervisor.running and "save" not in self.exits:
            self.view.note("Interrupted. Stopping all processes; press Ctrl-C to kill them.")
        self.control.release()
        self.supervisor.terminate()
        while self.supervisor.running:
            if len(self.supervisor.signals) > min(signals, 1):
                self.supervisor.kill()
            for exit in self.supervisor.wait(self.grace_s):
                self.on_exit(exit)
