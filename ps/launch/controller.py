"""A controller without processes of its own: it listens, says who is missing, and ends with its job.

Its workers are started by hand, or by agents to which it hands the job that is submitted.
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
    """The flags of `psctl controller` that are not the run's."""

    host: str = "127.0.0.1"
    port: int = 0
    save: str | None = None
    log_dir: str = LOG_DIR
    quiet: bool = False
    key: Key | None = None
    http: str | None = None  # HOST:PORT of the page and the metrics
    state: EventLog | None = None  # of a run that outlives its controller


def run_controller(config: RunConfig, rules: list[Rule], sinks: Mapping[str, Sink], options: ControllerOptions) -> int:
    """Until the job is over: 0, or 1 when it failed. Call it in the main thread: it catches signals.

    Raises: ConfigError when the port cannot be had, or the file of `state` is of another run.
    """
    with on_show(options.http, options.key) as page:
        return _run(config, rules, sinks, options, page)


def _run(
    config: RunConfig, rules: list[Rule], sinks: Mapping[str, Sink], options: ControllerOptions, page: Page | None
) -> int:
    before = None if options.state is None or options.state.is_new else options.state
    control = ControlServer(
        config,
        host=options.host,
        port=options.port or (0 if before is None else before.port),
        job=None if before is None else before.job,
        hold=options.save is not None,
        takes_jobs=True,
        key=options.key,
        log=options.state,
        http="" if page is None else page.address,
    )
    try:
        address = control.start()
        plain: View = Plain(options.quiet)
        if page is not None:
            for line in page.words():
                plain.note(line)
            plain, sinks = Shown(plain, page.board), {**sinks, "the page": page.board}
        view = Followed(control, plain)
        name = run_name(control.job)
        log_dir = make_log_dir(options.log_dir, name, view.note)
        dialled, port = address, address.rpartition(":")[2]
        if is_every_address(options.host):
            dialled, address = f"{socket.gethostname()}:{port}", f"{'[::1]' if '[' in address else '127.0.0.1'}:{port}"
        with Supervisor(view.line, view.note, log_dir) as supervisor:
            logs = "" if log_dir is None else f"; logs in {log_dir}"
            expected = f"{config.servers} servers, {config.workers} workers expected"
            view.note(f"controller listens at {control.address}: {expected}{logs}")
            view.note(f"for the others: PS_CONTROLLER={dialled} PS_JOB={control.job.hex()}")
            how = ""
            if config.server_machines:
                each = -(-config.servers // config.server_machines)
                how = f"on each machine that serves: psctl server --processes {each} --controller {dialled}"
                view.note(how)
            journal = Journal(sinks, view.note)
            journal.start(Started(name, log_dir, "", (), config.model_dump(mode="json"), time.time()))
            watch = Watch(control, rules, view, journal)
            missing = Missing(how and f"; {how}")
            return Daemon(options, config, control, address, view, supervisor, watch, missing).execute()
    except BaseException:
        if options.state is not None:  # a mistake of ours must not end what can go on
            control.leave()
        raise
    finally:
        control.close()


@dataclass
class Daemon:
    """One job. Everything happens in the thread that made it."""

    options: ControllerOptions
    config: RunConfig
    control: ControlServer
    address: str  # for processes of this machine
    view: Followed
    supervisor: Supervisor
    watch: Watch
    missing: Missing = field(default_factory=Missing)
    job: str = ""  # that was submitted, in words
    begun: bool = False
    ended: set[int] = field(default_factory=set)  # ranks of the submitted job whose end is known
    over_at: float = float("inf")  # workers must have left by then
    given_up: bool = False  # and some have not
    saved: Exit | None = None
    save_pid: int = 0  # not 0: it has begun
    save_at: float = float("inf")  # workers may finish their clock until then
    interrupted: bool = False
    last: Last | None = None  # checkpoint, after a signal
    refused_code: int = 0  # not 0: an agent could not start the script

    def __post_init__(self) -> None:
        self.workers = Workers(self.config, self.control, self.watch, self.view, self.runs, self.again)

    def execute(self) -> int:
        """The exit code."""
        while not self.is_over():
            for exit in self.supervisor.wait(TICK_S):
                self.on_saved(exit)
            if self.options.state is not None and signal.SIGTERM in self.supervisor.signals:
                self.view.note("SIGTERM: the job goes on, and so does this controller when the same command starts it")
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
        """Everybody has been told, and has ended."""
        if self.given_up:
            return True
        settled = not self.begun or self.workers.failure is not None or self.is_settled
        return settled and self.control.wait(0) and not self.supervisor.running

    @property
    def is_settled(self) -> bool:
        """Every worker of the submitted job has ended, and it is known what that means."""
        return len(self.ended) == self.config.workers and not self.workers.unclear

    # ---- the submitted job ------------------------------------------------------------------------------------------

    def look_at_job(self, now: float) -> None:
        """What agents and those who submit have brought."""
        ends, submitted = self.control.look_at_job(), self.watch.status["submitted"]
        if (submitted is None) == bool(self.job):
            self.job = "" if submitted is None else shlex.join([submitted["script"], *submitted["args"]])
            self.view.here(f"submitted by {submitted['by']}: {self.job}" if submitted else "the job is withdrawn")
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
        """A worker of an agent's has ended."""
        self.begun = True
        self.ended.add(end.rank)
        state = next(worker["state"] for worker in self.watch.workers if worker["rank"] == end.rank)
        if end.refused:
            self.workers.failure = self.workers.failure or Failure(f"worker {end.rank}: {end.refused}")
            self.refused_code = 2  # as of any wrong argument
        elif not end.lost:
            exit = Exit(f"worker {end.rank}", end.code, end.asked, end.cpu_s, list(end.tail))
            self.workers.take(end.rank, exit)
        elif state == "done" and self.workers.failure is None:
            why = f"worker {end.rank}: its agent on {end.agent} was lost after its last clock"
            self.workers.failure = Failure(why)
        elif self.watch.outcome is None or not self.watch.outcome[1]:
            self.workers.lose(end.rank, f"its agent on {end.agent} was lost")

    def runs(self, rank: int) -> bool:
        """An agent has it, as of the last look."""
        agents = self.watch.status["agents"]
        return any(agent["rank"] == rank and agent["state"] == "running" for agent in agents)

    def again(self, rank: int, why: str) -> bool:
        """Under `wait` another agent may take its place."""
        if self.config.on_worker_loss != "wait":
            return False
        self.ended.discard(rank)
        self.control.reopen(rank)
        self.view.note(f"worker {rank}: {why}; waiting {self.config.restart_s:g} s for another agent to take its place")
        return True

    # ---- the end ----------------------------------------------------------------------------------------------------

    def interrupt(self) -> None:
        """The first Ctrl-C, or a scheduler's SIGTERM: the job ends in order. Its values are saved soon, whoever still
        works, as SIGKILL may follow in seconds."""
        self.interrupted = True
        name = signal.Signals(self.supervisor.signals[0]).name
        if self.config.checkpoint_dir is not None and self.watch.has_progress:
            self.view.note(f"{name}: writing a last checkpoint (once more: ends at once, without it)")
            self.last, self.watch.kept = Last(self.watch), True  # its own words say so
            self.control.hurry()
            return
        self.end_job(name)

    def end_job(self, name: str) -> None:
        """All that is to be kept of it is."""
        self.last = None
        if self.options.save is not None:
            self.save_at = time.monotonic() + FINISH_S
            self.view.note(f"{name}: saving the values in {self.options.save} (once more: ends at once, without them)")
        self.control.interrupt(f"interrupted, as its controller got {name}")

    def on_stopped(self, outcome: Outcome, now: float) -> None:
        """Workers have the run's timeout to find out; then the values are saved, and the servers may end."""
        if self.over_at == float("inf"):
            self.over_at = now + self.config.timeout_s
            self.save_at = min(self.save_at, self.over_at)
        left = [f"worker {one['rank']}" for one in self.watch.workers if one["state"] == "running"]
        overdue = now >= self.over_at and not self.control.wait(0)
        impatient = overdue or len(self.supervisor.signals) > 1
        if self.options.save is not None and not outcome[1] and self.saved is None:
            if len(self.supervisor.signals) > 1:
                self.give_up_saving()
            elif not self.save_pid and (now >= self.save_at or not left):
                self.save(self.options.save)
        if self.options.save is None or outcome[1] or self.saved is not None:
            self.control.release()
            if impatient:
                self.given_up = True
                self.view.note(f"not waiting any longer for {', '.join(left) or 'the last goodbye'}")

    def save(self, path: str) -> None:
        """As `psctl run` does, while the servers are held."""
        if who := without_values(self.watch.status):
            self.saved = Exit("save", 1, False, 0.0, [f"there are no values: the job has ended before {who} came"])
            return
        env = cluster_environment(os.environ, self.address, self.control.job, workers=1, key=self.options.key)
        self.save_pid = self.supervisor.start("save", save_command(path), env)

    def on_saved(self, exit: Exit) -> None:
        """Its process has ended. One that was killed leaves nothing."""
        assert self.options.save is not None
        partial_file(Path(self.options.save), self.save_pid).unlink(missing_ok=True)
        self.saved = exit
        if exit.code == 0:
            self.view.note(f"the values are saved in {self.options.save}")

    def give_up_saving(self) -> None:
        self.supervisor.kill(["save"])
        if not self.save_pid:
            self.saved = Exit("save", 130, True, 0.0, ["interrupted once more before they were"])

    def report(self) -> int:
        """Says how it ended, here and to who follows; the exit code."""
        self.watch.look()
        reason, failed = self.control.outcome or self.watch.outcome or ("the controller was closed", True)
        if self.interrupted and not failed:  # what has ended workers may have been the same signal
            self.workers.failure = self.workers.loss = None
        if not failed and self.saved is not None and self.saved.code:
            self.workers.failure = self.workers.failure or Failure("the values could not be saved", self.saved)
        failure = self.workers.verdict()
        self.watch.interrupted = self.interrupted and not failed and failure is None
        why = reason if failure is None else failure.why
        code = int(failed) if failure is None else self.refused_code or failure.code
        seconds = self.watch.seconds
        self.view.progress(self.watch.status, seconds)
        last_words = [] if failure is None else failure.last_words()
        self.control.end_job(why, failed, code, seconds, last_words)
        self.watch.end(reason=why, exit_code=code, restarts={})
        if failed or self.workers.failure is None:
            self.view.here(f"the job has {'failed' if failed else 'ended'}: {reason}")
        else:
            self.view.here(f"the job has failed: {why}")
            write(sys.stderr, "\n".join(last_words))
        return int(failed or self.workers.failure is not None)
