"""Job lifecycle of `psctl run`: an in-process controller with servers and workers as child processes."""

from __future__ import annotations

import os
import shlex
import signal
import sys
import time
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Protocol

from ps.cluster.colocated_server_counts import endpoint
from ps.config import RunConfig
from ps.errors import ConfigError, Error
from ps.launch.dashboard.routes import Dashboard, serve_dashboard
from ps.launch.dashboard.state import DashboardView
from ps.launch.job.exit_status import Failure, describe_missed_faults, evaluator_failed, exited_cleanly
from ps.launch.job.metrics_polling import POLL_S, JobMonitor, MonitoredController
from ps.launch.job.sink_fanout import SinkFanout, make_log_dir, run_name
from ps.launch.job.stop_rule_history import open_history
from ps.launch.job.system_metrics import SystemMetrics
from ps.launch.job.terminal import RunView, open_view, write_line
from ps.launch.job.worker_exits import SETTLE_S, WorkerTracker
from ps.launch.options import (
    RunOptions,
    ScheduledFault,
    cluster_environment,
    ignored_variables,
    server_environment,
    worker_environment,
)
from ps.launch.process.supervisor import ProcessExit, Supervisor
from ps.launch.requeue import resolve_resume_once
from ps.launch.save import FINISH_CLOCK_S, describe_missing_peers, partial_file, save_command
from ps.launch.sinks import Sink, Started
from ps.launch.stop_rules import StopRule, progress_from_status
from ps.transport.key import Key
from ps.types import server_peer

RELATIVE_IMPORT_ERROR = "attempted relative import with no known parent package"  # text of Python's ImportError
# shown in the startup line if set
BANNER_OPTIONS = (
    "compression",
    "push_compression",
    "pull_compression",
    "stragglers",
)
SERVER_COMMAND = (sys.executable, "-P", "-m", "ps.launch.server")  # -P: user files cannot shadow modules


class LauncherController(MonitoredController, Protocol):
    """The subset of `ControlServer` that the launcher uses."""

    @property
    def job(self) -> bytes: ...
    def start(self) -> str: ...
    def interrupt(self, reason: str) -> None: ...
    def release(self) -> None: ...
    def worker_lost(self, rank: int, reason: str, /) -> None: ...
    def server_lost(self, shard: int, reason: str, /) -> None: ...
    def close(self) -> None: ...


@dataclass
class RunAttempt:
    """One attempt at a run, from starting its processes to reporting the outcome. Not thread-safe."""

    options: RunOptions
    config: RunConfig
    control: LauncherController
    view: RunView
    supervisor: Supervisor
    monitor: JobMonitor
    server: Sequence[str]
    key: Key | None
    dashboard: Dashboard | None = None
    env: dict[str, str] = field(default_factory=dict)
    restarts: dict[int, int] = field(default_factory=dict)
    # exits of servers, evaluator and save process, by name
    other_exits: dict[str, ProcessExit] = field(default_factory=dict)
    exit_deadline: float = float("inf")  # deadline for workers to exit after the job stops
    terminated_overdue: bool = False
    hung_servers_killed: int = 0  # number of unresponsive servers killed so far
    server_lost: bool = False  # True if a server failure ended the run
    faults: list[ScheduledFault] = field(init=False)  # not yet injected

    def __post_init__(self) -> None:
        self.faults = list(self.options.faults)
        self.workers = WorkerTracker(
            self.config,
            self.control,
            self.monitor,
            self.view,
            self.is_worker_running,
            self.restart,
            self.options.grace_s,
        )

    @property
    def failure(self) -> Failure | None:
        """The first failure of any process in the run, or None."""
        return self.workers.failure

    @failure.setter
    def failure(self, failure: Failure) -> None:
        self.workers.failure = failure

    @property
    def has_pending_workers(self) -> bool:
        return bool(self.workers.pending_exits) or any(name.startswith("worker") for name in self.supervisor.running)

    def is_worker_running(self, rank: int) -> bool:
        return f"worker {rank}" in self.supervisor.running

    def execute(self) -> int:
        """Start all processes, supervise them until the last one exits, and return the exit code."""
        try:
            self.start()
            if self.run_until(lambda: not self.has_pending_workers) and self.await_outcome():
                self.finish_normally()
            else:
                self.end_early()
        except OSError as error:
            self.failure = self.failure or Failure(f"{type(error).__name__}: {error}")
        self.terminate_all()
        return self.report()

    def start(self) -> None:
        """Start the controller, servers, workers and evaluator, in that order."""
        address = self.control.start()
        if self.options.on is None or self.options.key is not None:  # a key generated for --on is not the user's
            key_flags = [] if self.key is None else ["--key", self.key.path]
            self.view.info(f"To see the job's status, run: {shlex.join(['psctl', 'status', address, *key_flags])}")
        else:
            self.view.info(f"The controller is at {address}. To use psctl status, start the job with --key.")
        # a key generated for --on does not protect the dashboard
        if self.dashboard is not None and self.dashboard.key is not None:
            status_command = shlex.join(["psctl", "status", address, "--dashboard", "--key", self.dashboard.key.path])
            self.view.info(f"To get a new dashboard link, run: {status_command}")
        self.env = cluster_environment(os.environ, address, self.control.job, self.config.workers, self.key)
        self.env["PS_FIGURES_S"] = str(self.options.metrics_interval_s)
        for number in range(self.config.servers * self.config.replicas):
            self.start_server(number)
        for rank in range(self.config.workers):
            if self.supervisor.signals:
                return
            self.start_worker(rank)
        if self.options.evaluator is not None:
            env = {**self.env, "PS_ROLE": "reader"}
            self.supervisor.start("evaluator", [sys.executable, self.options.evaluator], env)

    def start_server(self, number: int) -> None:
        """Start server process `number`. It serves the shard of that number, or any shard if replication is on."""
        placement = self.options.place(f"server {number}")
        shard = number if self.config.replicas == 1 else -1
        name = f"server {number}"
        env = {**server_environment(self.env, shard, self.options.folder), "PS_PROCESS": name, **placement.env}
        # Local colocated servers use an abstract Unix socket. Other hosts cannot reach those, so remote ones use TCP.
        use_ipc = self.options.is_colocated and not placement.command
        listen = endpoint(self.control.job, number) if use_ipc else f"{placement.address}:0"
        record = ["--record", self.options.record] if self.options.record is not None else []
        self.supervisor.start(name, [*placement.command, *self.server, "--listen", listen, *record], env)

    def start_worker(self, rank: int) -> None:
        placement = self.options.place(f"worker {rank}")
        argv = [*placement.command, *self.options.command]
        env = {**worker_environment(self.env, rank, self.config.workers), **placement.env}
        if self.config.checkpoint_dir is not None:  # SIGTERM must leave it time to save its state
            env["PS_LEAVES"] = str(128 + signal.SIGTERM)
        self.supervisor.start(f"worker {rank}", argv, env)

    def restart(self, rank: int, reason: str) -> bool:
        """Restart a lost worker. Return False if it has no restarts left."""
        if self.restarts.get(rank, 0) >= self.options.max_restarts:
            return False
        self.restarts[rank] = self.restarts.get(rank, 0) + 1
        self.view.note(f"worker {rank}: {reason}; restart {self.restarts[rank]} of {self.options.max_restarts}")
        self.start_worker(rank)
        return True

    def run_until(self, done: Callable[[], bool], seconds: float = float("inf")) -> bool:
        """Process events until `done()` is true. Return False on failure, signal or timeout."""
        deadline = time.monotonic() + seconds
        self.poll()
        while not done():
            remaining_s = deadline - time.monotonic()
            if self.failure is not None or self.supervisor.signals or remaining_s <= 0:
                return False
            for exit in self.supervisor.wait(min(POLL_S, remaining_s)):
                self.on_exit(exit)
            self.poll()
        return self.failure is None and not self.supervisor.signals

    def wait_after_signal(self, done: Callable[[], bool], seconds: float = float("inf")) -> bool:
        """Wait for `done()` during an interrupted or failed run, ignoring failures.

        Return False on timeout or a second signal.
        """
        deadline = time.monotonic() + seconds
        while not done():
            remaining_s = deadline - time.monotonic()
            if len(self.supervisor.signals) > 1 or remaining_s <= 0:
                return False
            for exit in self.supervisor.wait(min(POLL_S, remaining_s)):
                self.record_exit(exit)
            self.monitor.poll()
        return True

    def await_outcome(self) -> bool:
        """After the last worker has exited, wait for the final checkpoint and the end of the job. See `run_until`."""
        monitor = self.monitor
        return (
            self.run_until(lambda: monitor.outcome is not None or not monitor.final_checkpoint.is_finished(), SETTLE_S)
            and self.run_until(monitor.final_checkpoint.is_finished)
            and self.run_until(lambda: monitor.outcome is not None, SETTLE_S)
        )

    def is_save_finished(self) -> bool:
        """Return whether the save process has exited, successfully or not."""
        return "save" in self.other_exits

    # ---- events ----------------------------------------------------------------------------------------------------

    def on_exit(self, exit: ProcessExit) -> None:
        """Handle the exit of a child process."""
        kind, _, number = exit.name.partition(" ")
        if kind == "worker":
            self.workers.on_exit(int(number), exit)
            return
        if kind == "server" and exit.code == os.EX_CONFIG and not self.monitor.has_checkpoint:  # do not replace it
            self.record_exit(exit)
            self.failure = self.failure or Failure(f"{exit.name} cannot use the checkpoint location", exit)
            return
        if kind == "server" and self.config.replicas > 1 and not exit.requested:
            outcome = self.monitor.poll()
            if outcome is None:
                self.view.note(f"Server process {number} was lost ({exit.description}). Starting a replacement.")
                self.start_server(int(number))
            if outcome is None or (exit.code and not outcome[1]):
                return
        self.record_exit(exit)
        if kind == "server" and not exit.requested and self.failure is None:
            outcome = self.monitor.poll()
            if exit.code != 0 or outcome is None:  # otherwise it shut down at the controller's request
                self.control.server_lost(int(number), exit.description)
                outcome = self.monitor.poll()
                reason = outcome[0] if outcome is not None and outcome[1] else ""  # lists the lost slices
                self.failure = Failure(
                    reason or f"server {number} was lost ({exit.description})", exit, self.monitor.status["culprit"]
                )
                self.server_lost = True
        elif kind == "evaluator" and evaluator_failed(exit):
            self.view.note(f"The evaluator failed ({exit.description}). The run continues without it.")

    def record_exit(self, exit: ProcessExit) -> None:
        """Store the exit of a non-worker process for the final report."""
        if not exit.name.startswith("worker"):
            self.other_exits[exit.name] = exit

    def poll(self) -> None:
        """Poll the controller, classify worker exits, kill unresponsive servers and inject due faults."""
        outcome, now = self.monitor.poll(), time.monotonic()
        self.workers.poll(now)
        if self.failure is not None and self.failure.culprit in [*map(server_peer, range(self.config.servers))]:
            self.server_lost = True  # the controller may notice the loss before the process's exit is seen
        hanging = self.monitor.status["given_up_names"][self.hung_servers_killed :]
        self.hung_servers_killed += len(hanging)
        for name in hanging:  # already replaced by failover
            if name in self.supervisor.running:
                self.supervisor.signal(name, signal.SIGKILL)
        if outcome is not None and not outcome[1]:
            self.on_stopped(now)
        clock = min(progress_from_status(self.monitor.status, 0.0).clocks, default=0)
        for due in [due for due in self.faults if outcome is None and due.clock <= clock]:
            self.faults.remove(due)
            due.inject(self.supervisor)

    def on_stopped(self, now: float) -> None:
        """After the job stops, kill lost workers and terminate those still training after `timeout_s`.

        Workers that have left the cluster normally may keep running as long as they need.
        """
        if self.exit_deadline == float("inf"):
            self.exit_deadline = now + self.config.timeout_s
        states = {f"worker {worker['rank']}": worker["state"] for worker in self.monitor.workers}
        running = {name for name in self.supervisor.running if states.get(name, "done") != "done"}
        lost = {name for name in running if states[name] == "lost"}  # hung or unreachable
        for name in lost:
            self.workers.report_loss(int(name.partition(" ")[2]))
        self.supervisor.kill(lost)
        is_overdue = now >= self.exit_deadline and self.monitor.final_checkpoint.is_finished()
        if running and is_overdue and not self.terminated_overdue:
            self.terminated_overdue = True
            self.supervisor.terminate(running)
            self.view.note(
                f"{', '.join(sorted(running))}: Still running {self.config.timeout_s:g} s after the job ended; "
                "terminating. The training loop should check client.should_stop."
            )

    # ---- shutdown ---------------------------------------------------------------------------------------------------

    def finish_normally(self) -> None:
        """Finish a successful run: save the parameters, wait for the evaluator, then release the servers."""
        if self.options.save is not None:
            with self.saving(self.options.save):
                if not self.run_until(self.is_save_finished) and self.failure is None:
                    self.view.note("Still saving the parameters. Press Ctrl-C to exit without saving.")
                    self.wait_after_signal(self.is_save_finished)
            if self.failure is not None or self.supervisor.signals:
                return
            if self.other_exits["save"].code:
                self.failure = Failure("Could not save the parameters", self.other_exits["save"])
        if not self.run_until(lambda: "evaluator" not in self.supervisor.running, self.config.timeout_s):
            if self.failure is not None or self.supervisor.signals:
                return
            self.view.note(
                f"The evaluator is still running {self.config.timeout_s:g} s after the job ended; terminating."
            )
            self.supervisor.terminate(["evaluator"])
            if not self.run_until(lambda: "evaluator" not in self.supervisor.running):
                return
        self.control.release()
        # The controller now asks the servers to exit; any that remain get SIGTERM later. Recording servers need extra
        # time to flush.
        timeout_s = self.options.grace_s if self.options.record is None else self.config.timeout_s
        self.run_until(lambda: not self.supervisor.running, timeout_s)

    def end_early(self) -> None:
        """After a signal or a failure, stop the job and keep its processes until the final checkpoint is written."""
        is_interrupted = self.failure is None and bool(self.supervisor.signals)
        if self.config.checkpoint_dir is not None and self.monitor.has_progress:
            if is_interrupted:
                self.view.note(f"{self.signal_name}: Writing a final checkpoint. Press Ctrl-C to skip it and exit.")
                self.control.interrupt(f"interrupted by {self.signal_name}")
            elif self.failure is not None:
                self.control.stop(self.failure.reason, failed=True)
            self.monitor.poll()
            self.wait_after_signal(self.monitor.final_checkpoint.is_finished)
        if is_interrupted and self.options.save is not None:
            self.save_after_signal()

    @property
    def signal_name(self) -> str:
        """The name of the first signal received."""
        return signal.Signals(self.supervisor.signals[0]).name

    def save_after_signal(self) -> None:
        """Stop the job after a signal and save the parameters.

        Workers get only a short time to finish their clock, because a scheduler may send SIGKILL within seconds.
        """
        assert self.options.save is not None
        name, path = self.signal_name, self.options.save
        if describe_missing_peers(self.monitor.status):
            return
        self.view.note(f"{name}: Saving parameters to {path}. Press Ctrl-C to exit without saving.")
        self.control.interrupt(f"interrupted by {name}")
        self.wait_after_signal(
            lambda: not any(name.startswith("worker") for name in self.supervisor.running), FINISH_CLOCK_S
        )
        with self.saving(path):
            self.wait_after_signal(self.is_save_finished)
        self.control.release()
        # let servers flush recordings
        self.wait_after_signal(lambda: not self.supervisor.running, self.options.grace_s)

    @contextmanager
    def saving(self, path: str) -> Iterator[None]:
        """Run the save process for the duration of the context, then kill it if needed and remove any partial file."""
        pid = self.supervisor.start("save", save_command(path), self.env)
        try:
            yield
        finally:
            self.supervisor.kill(["save"])
            while "save" in self.supervisor.running:
                for exit in self.supervisor.wait(POLL_S):
                    self.record_exit(exit)
            partial_file(Path(path), pid).unlink(missing_ok=True)

    def terminate_all(self) -> None:
        """Send SIGTERM to all children, then SIGKILL after the grace period or a second Ctrl-C."""
        signals = len(self.supervisor.signals)
        if signals or self.failure is not None:  # stopping an already stopped job has no effect
            self.control.stop(self.failure.reason if self.failure else "interrupted", failed=True)
        if signals and self.supervisor.running and not self.is_save_finished():
            self.view.note("Interrupted. Stopping all processes; press Ctrl-C to kill them.")
        self.control.release()
        self.supervisor.terminate()
        if signals > 1:
            self.supervisor.kill()
        while self.supervisor.running:
            for exit in self.supervisor.wait(self.options.grace_s):
                self.record_exit(exit)
            if len(self.supervisor.signals) > signals:
                self.supervisor.kill()

    def report(self) -> int:
        """Print the run's outcome, followed by any traceback, and return the exit code."""
        failure = self.workers.final_failure()
        evaluator = self.other_exits.get("evaluator")
        if failure is None and evaluator is not None and evaluator_failed(evaluator):
            failure = Failure("the evaluator failed", evaluator)
        failed_server = next(
            (exit for name, exit in self.other_exits.items() if name.startswith("server") and not exited_cleanly(exit)),
            None,
        )
        if failure is None and failed_server is not None:
            failure = Failure(f"{failed_server.name} did not shut down cleanly", failed_server)
        elif failure is not None and failure.exit is None:  # the controller may notice a lost server first
            exits = {
                server_peer(shard): self.other_exits.get(f"server {shard}") for shard in range(self.config.servers)
            }
            lost = next((exit for peer, exit in exits.items() if peer == failure.culprit), None)
            failure = failure if lost is None or exited_cleanly(lost) else replace(failure, exit=lost)
        self.monitor.interrupted = bool(self.supervisor.signals)
        outcome = self.monitor.poll()
        reason = outcome[0] if outcome is not None else "all workers exited"
        if self.faults:
            pending, message = (
                [fault.description for fault in self.faults],
                reason if failure is None else failure.reason,
            )
            message = describe_missed_faults(len(self.options.faults), pending, self.monitor.clocks, message)
            failure = Failure(message, None if failure is None else failure.exit)
        code = 0 if failure is None else failure.code
        if self.monitor.interrupted:
            failure, code, reason = None, 128 + self.supervisor.signals[0], f"interrupted{self.describe_save()}"
        seconds = self.monitor.seconds
        restarts = {str(rank): count for rank, count in self.restarts.items()}
        # The resource usage of remote processes is unknown.
        processes = resource_usage(self.supervisor.exits) if self.options.on is None else {}
        unsaved = "" if self.is_save_finished() else self.describe_save()
        message = reason if failure is None else failure.reason
        lost_peer = None if failure is None or self.faults else failure.lost_peer(self.monitor.workers)
        self.monitor.end(reason=message, exit_code=code, lost=lost_peer, restarts=restarts, processes=processes)
        self.view.close()
        if evaluator is not None and not self.options.quiet:
            self.view.note(f"The evaluator used {evaluator.cpu_s:.1f} s of CPU time during the {seconds:.1f} s run.")
        if failure is None and not (self.options.quiet and code == 0):
            self.view.note(f"ended after {seconds:.1f} s: {reason.partition(chr(10))[0]}")
        elif failure is not None:
            self.view.note(f"failed after {seconds:.1f} s: {failure.reason.partition(chr(10))[0]}{unsaved}")
            output_tail = failure.format_output()
            if any(RELATIVE_IMPORT_ERROR in line for line in output_tail):
                self.view.note(
                    f"The script uses relative imports. Run it as a module: psctl run ... -m {self.options.module_name}"
                )
            write_line(sys.stderr, "\n".join(output_tail))
        return code

    def describe_save(self) -> str:
        """Return a message suffix that states whether `--save` succeeded, or "" if it was not requested."""
        if self.options.save is None:
            return ""
        exit = self.other_exits.get("save")
        if exit is not None and exit.code == 0:
            return f"; parameters saved to {self.options.save}"
        detail = f": {exit.tail[-1]}" if exit is not None and exit.tail else ""
        if exit is None and (missing := describe_missing_peers(self.monitor.status)):
            detail = f": the run ended before {missing} joined"
        return f"; nothing was saved to {self.options.save}{detail}"


def resource_usage(exits: Iterable[ProcessExit]) -> dict[str, dict[str, float]]:
    """Return total CPU seconds and peak memory per process name, across restarts."""
    usage: dict[str, dict[str, float]] = {}
    for exit in exits:
        previous = usage.get(exit.name, {"cpu_s": 0.0, "peak_mb": 0.0})
        cpu_s, peak_mb = previous["cpu_s"] + exit.cpu_s, max(previous["peak_mb"], exit.peak_mb)
        usage[exit.name] = {"cpu_s": round(cpu_s, 3), "peak_mb": round(peak_mb, 1)}
    return usage


def run_cluster(
    options: RunOptions,
    *,
    make_control: Callable[[RunConfig], LauncherController] | None = None,
    server: Sequence[str] = SERVER_COMMAND,
) -> int:
    """Run a complete cluster on this machine, or on the hosts of a launcher backend.

    After a server failure, a run with checkpointing restarts from the last checkpoint, or from the beginning if it has
    none yet, up to `max_restarts` times. Must be called in the main thread, because it handles SIGINT, SIGTERM and
    SIGHUP until it returns.

    Args:
        options: The script to run and its settings.
        make_control: Factory for a substitute controller, for tests.
        server: Command line of a server process, for tests.

    Returns:
        0 on success, 2 for an invalid option, or the first failed process's exit code (128 + signal if killed).
    """
    try:
        with ExitStack() as stack:
            dashboard = None
            if options.http is not None or options.page:
                dashboard = stack.enter_context(serve_dashboard(options.http or "127.0.0.1:0", options.read_key()))
            if options.on is not None:
                from ps.launch.engines.placement import place_on_hosts  # imported lazily: local runs do not need it

                options = stack.enter_context(place_on_hosts(options))
            return _run_with_restarts(options, make_control, server, dashboard)
    except ConfigError as error:
        print(f"psctl run: {error}", file=sys.stderr)
        return 2


def _run_with_restarts(
    options: RunOptions,
    make_control: Callable[[RunConfig], LauncherController] | None,
    server: Sequence[str],
    dashboard: Dashboard | None,
) -> int:
    """Run the job, restarting it from a checkpoint after server failures, and return the last exit code."""
    code, resume = _run_once(options, make_control, server, dashboard)
    for restart in range(1, options.max_restarts + 1):
        if not resume:
            break
        origin = "the beginning" if resume == "never" else "the last checkpoint"
        message = f"Restarting all processes from {origin} (restart {restart} of {options.max_restarts})."
        write_line(sys.stderr, f"ps: {message}")
        if dashboard is not None:
            dashboard.state.add_event(message)
        resume_options = replace(options, config={**options.config, "resume": resume}, page=False)
        code, resume = _run_once(resume_options, make_control, server, dashboard)
    return code


def _run_once(
    options: RunOptions,
    make_control: Callable[[RunConfig], LauncherController] | None,
    server: Sequence[str],
    dashboard: Dashboard | None,
) -> tuple[int, str]:
    """Run one attempt and return its exit code and the `resume` value for a restart ("" if none is possible)."""
    try:
        key = options.read_key()
        config, rules = options.check()
        config, notices = resolve_resume_once(config, records=options.record is not None)
        sinks = options.make_sinks()
        options.make_record_dir()
    except (ConfigError, OSError) as error:
        print(f"psctl run: {error}".replace("\n", " "), file=sys.stderr)
        return 2, ""
    view = open_view(options.quiet)
    if dashboard is not None:
        for line in dashboard.banner_lines():
            view.note(line)
        if options.page:
            dashboard.open()
        view, sinks = DashboardView(view, dashboard.state), {**sinks, "dashboard": dashboard.state}
    for line in notices:
        view.note(line)
    control: LauncherController | None = None
    try:
        address = options.place("controller").address
        http = "" if dashboard is None else dashboard.address
        control = _make_control_server(config, key, address, http) if make_control is None else make_control(config)
        return _run(options, config, rules, sinks, control, view, server, key, dashboard)
    except (Error, OSError) as error:
        view.close()
        print(f"psctl run: {error}", file=sys.stderr)
        return 1, ""
    finally:
        view.close()
        if control is not None:
            control.close()


def _make_control_server(config: RunConfig, key: Key | None, address: str, http: str) -> LauncherController:
    from ps.controller.rpc.service import ControlServer  # imported lazily: loads gRPC

    return ControlServer(config, host=address, hold=True, key=key, http=http)


def _run(
    options: RunOptions,
    config: RunConfig,
    rules: list[StopRule],
    sinks: Mapping[str, Sink],
    control: LauncherController,
    view: RunView,
    server: Sequence[str],
    key: Key | None,
    dashboard: Dashboard | None,
) -> tuple[int, str]:
    name = run_name(control.job)
    log_dir = make_log_dir(options.log_dir, name, view.note)
    if not options.quiet:
        servers, workers = (
            f"{n} {role}{'s' * (n > 1)}" for n, role in ((config.servers, "server"), (config.workers, "worker"))
        )
        logs = "" if log_dir is None else f"; logs in {log_dir}"
        logs += "" if options.record is None else f"; recording in {options.record}"
        workers += f", {config.parts} pipeline stages" if config.parts > 1 else ""
        settings = [f"{name} {value}" for name in BANNER_OPTIONS if (value := getattr(config, name)) is not None]
        summary = ", ".join((servers, workers, config.consistency, config.optimizer_in_words, *settings))
        view.note(f"{summary}{logs}")
    for variable in ignored_variables(os.environ):
        view.note(f"{variable} is ignored. Pass --{variable[3:].lower().replace('_', '-')} to psctl run instead.")
    fanout = SinkFanout(sinks, view.note)
    fanout.start(Started(name, log_dir, options.script, options.args, config.model_dump(mode="json"), time.time()))
    with Supervisor(view.line, view.note, log_dir, options.grace_s) as supervisor:
        history = open_history(config, rules, view.note)
        monitor = JobMonitor(control, rules, view, fanout, SystemMetrics(options.metrics_interval_s), history=history)
        run = RunAttempt(options, config, control, view, supervisor, monitor, server, key, dashboard)
        code = run.execute()
        can_restart = config.checkpoint_dir is not None and options.record is None  # a recording cannot continue
        resume = "auto" if monitor.has_checkpoint else config.resume
    if config.trace and log_dir is not None:
        monitor.write_trace(log_dir)
    return code, resume if can_restart and run.server_lost and not supervisor.signals else ""
