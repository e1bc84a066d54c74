"""`psctl run`: the controller in this process, servers and workers as its children, from the first to the last."""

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

from ps.cluster.colocated import endpoint
from ps.config import RunConfig
from ps.controller.checkpoint_io import goes_on
from ps.controller.core.checkpoint import LAST_S
from ps.errors import ConfigError, Error
from ps.launch.dashboard.routes import Page, on_show
from ps.launch.dashboard.state import Shown
from ps.launch.job.exit_status import Failure, ended, failed, missed
from ps.launch.job.monitor import TICK_S, Last, Watch, Watched
from ps.launch.job.sink_fanout import Journal, make_log_dir, run_name
from ps.launch.job.system_metrics import Figures
from ps.launch.job.terminal import View, open_view, write
from ps.launch.job.workers import SETTLE_S, Workers
from ps.launch.options import (
    Deed,
    RunOptions,
    cluster_environment,
    ignored_variables,
    server_environment,
    worker_environment,
)
from ps.launch.process.supervisor import Exit, Supervisor
from ps.launch.save import FINISH_S, partial_file, save_command, without_values
from ps.launch.sinks import Sink, Started
from ps.launch.stop_rules import Rule, progress
from ps.strict_json import json_text
from ps.transport.key import Key
from ps.types import server_peer

RELATIVE = "attempted relative import with no known parent package"  # Python's words
PEERS = "peers.json"  # in the folder of a traced run: what each worker and server has measured
NAMED = ("compression", "push_compression", "pull_compression", "stragglers")  # said at the start where they are given
SERVER = (sys.executable, "-P", "-m", "ps.launch.server")  # -P: nothing of the user's folder shadows a module


class Control(Watched, Protocol):
    """What the launcher needs of `ps.controller.rpc.service.ControlServer`."""

    @property
    def job(self) -> bytes: ...
    def start(self) -> str: ...
    def interrupt(self, reason: str) -> None: ...
    def hurry(self) -> None: ...
    def release(self) -> None: ...
    def worker_lost(self, rank: int, why: str) -> None: ...
    def server_lost(self, shard: int, why: str) -> None: ...
    def close(self) -> None: ...


@dataclass
class Run:
    """One run. Everything happens in the thread that made it."""

    options: RunOptions
    config: RunConfig
    control: Control
    view: View
    supervisor: Supervisor
    watch: Watch
    server: Sequence[str]
    key: Key | None
    page: Page | None = None
    env: dict[str, str] = field(default_factory=dict)
    restarts: dict[int, int] = field(default_factory=dict)
    others: dict[str, Exit] = field(default_factory=dict)  # servers, evaluator, save
    overdue_at: float = float("inf")  # the job is over: workers must have ended by then
    told_late: bool = False
    given_up: int = 0  # servers that hung, as far as they have been ended
    server_lost: bool = False  # which has ended the run
    faults: list[Deed] = field(init=False)  # still to come

    def __post_init__(self) -> None:
        self.faults = list(self.options.faults)
        self.workers = Workers(
            self.config, self.control, self.watch, self.view, self.runs, self.restart, self.options.grace_s
        )

    @property
    def failure(self) -> Failure | None:
        """The first thing that went wrong, with whomever."""
        return self.workers.failure

    @failure.setter
    def failure(self, failure: Failure) -> None:
        self.workers.failure = failure

    @property
    def workers_left(self) -> bool:
        return bool(self.workers.unclear) or any(name.startswith("worker") for name in self.supervisor.running)

    def runs(self, rank: int) -> bool:
        return f"worker {rank}" in self.supervisor.running

    def execute(self) -> int:
        """From the start of the processes to the end of the last; the exit code."""
        try:
            self.start()
            settle_s = SETTLE_S + (0 if self.config.checkpoint_dir is None else LAST_S)  # for the last checkpoint
            if self.pump(lambda: not self.workers_left) and self.pump(self.is_settled, settle_s):
                self.end_well()
            elif self.failure is None and self.supervisor.signals:
                if self.config.checkpoint_dir is not None and self.watch.has_progress:
                    self.make_last_checkpoint()
                if self.options.save is not None:
                    self.end_interrupted()
        except OSError as error:
            self.failure = self.failure or Failure(f"{type(error).__name__}: {error}")
        self.end_all()
        return self.report()

    def start(self) -> None:
        """Servers first: a worker's first message finds them."""
        address = self.control.start()
        if self.page is not None and self.page.key is not None:  # that of --on is hidden, and only for the processes
            again = shlex.join(["psctl", "status", address, "--dashboard", "--key", self.page.key.path])
            self.view.news(f"another link of the page: {again}")
        self.env = cluster_environment(os.environ, address, self.control.job, self.config.workers, self.key)
        self.env["PS_FIGURES_S"] = str(self.options.figures_s)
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
        """The shard of this number is its own, or any where several have each."""
        place = self.options.place(f"server {number}")
        shard = number if self.config.replicas == 1 else -1
        name = f"server {number}"
        env = {**server_environment(self.env, shard, self.options.folder), "PS_PROCESS": name, **place.env}
        # Beside the workers that are all here, no port at all; a host of its own has its names for itself.
        named = self.options.is_colocated and not place.command
        at = endpoint(self.control.job, number) if named else f"{place.address}:0"
        record = ["--record", self.options.record] if self.options.record is not None else []
        self.supervisor.start(name, [*place.command, *self.server, "--listen", at, *record], env)

    def start_worker(self, rank: int) -> None:
        place = self.options.place(f"worker {rank}")
        argv = [*place.command, *self.options.command]
        env = {**worker_environment(self.env, rank, self.config.workers), **place.env}
        self.supervisor.start(f"worker {rank}", argv, env)

    def restart(self, rank: int, why: str) -> bool:
        """Starts a lost worker again, if it may be."""
        if self.restarts.get(rank, 0) >= self.options.max_restarts:
            return False
        self.restarts[rank] = self.restarts.get(rank, 0) + 1
        self.view.note(f"worker {rank}: {why}; restart {self.restarts[rank]} of {self.options.max_restarts}")
        self.start_worker(rank)
        return True

    def pump(self, done: Callable[[], bool], seconds: float = float("inf")) -> bool:
        """Lets things happen until `done()`; False when the run is to end first, or the time is up."""
        deadline = time.monotonic() + seconds
        self.look()
        while not done():
            left = deadline - time.monotonic()
            if self.failure is not None or self.supervisor.signals or left <= 0:
                return False
            for exit in self.supervisor.wait(min(TICK_S, left)):
                self.take(exit)
            self.look()
        return self.failure is None and not self.supervisor.signals

    def outlast(self, done: Callable[[], bool], seconds: float = float("inf")) -> bool:
        """Whether `done()` came in time. In an interrupted run nothing is a failure; only a second signal ends it."""
        deadline = time.monotonic() + seconds
        while not done():
            left = deadline - time.monotonic()
            if len(self.supervisor.signals) > 1 or left <= 0:
                return False
            for exit in self.supervisor.wait(min(TICK_S, left)):
                self.keep(exit)
            self.watch.look()
        return True

    def is_settled(self) -> bool:
        """The controller knows, too, that all workers are through."""
        return self.watch.outcome is not None

    def is_saved(self) -> bool:
        """Or it has failed."""
        return "save" in self.others

    # ---- what happens -----------------------------------------------------------------------------------------------

    def take(self, exit: Exit) -> None:
        """A child has ended."""
        kind, _, number = exit.name.partition(" ")
        if kind == "worker":
            self.workers.take(int(number), exit)
            return
        if kind == "server" and self.config.replicas > 1 and not exit.asked:
            outcome = self.watch.look()
            if outcome is None:
                self.view.note(f"server process {number} was lost ({exit.words}); another one follows in its place")
                self.start_server(int(number))
            if outcome is None or (exit.code and not outcome[1]):
                return
        self.keep(exit)
        if kind == "server" and not exit.asked and self.failure is None:
            outcome = self.watch.look()
            if exit.code != 0 or outcome is None:  # else the controller has told it that all is over
                self.control.server_lost(int(number), exit.words)
                outcome = self.watch.look()
                reason = outcome[0] if outcome is not None and outcome[1] else ""  # it names slices
                self.failure = Failure(reason or f"server {number} was lost ({exit.words})", exit)
                self.server_lost = True
        elif kind == "evaluator" and failed(exit):
            self.view.note(f"the evaluator has failed ({exit.words}); the run goes on without it")

    def keep(self, exit: Exit) -> None:
        """The last words of all but workers."""
        if not exit.name.startswith("worker"):
            self.others[exit.name] = exit

    def look(self) -> None:
        """Follows the controller, and judges the workers that have ended."""
        outcome, now = self.watch.look(), time.monotonic()
        self.workers.look(now)
        hanging = self.watch.status["given_up_names"][self.given_up :]
        self.given_up += len(hanging)
        for name in hanging:  # another has its place
            if name in self.supervisor.running:
                self.supervisor.signal(name, signal.SIGKILL)
        if outcome is not None and not outcome[1]:
            self.on_stopped(now)
        clock = min(progress(self.watch.status, 0.0).clocks, default=0)
        for due in [due for due in self.faults if outcome is None and due.clock <= clock]:
            self.faults.remove(due)
            due.do(self.supervisor)

    def on_stopped(self, now: float) -> None:
        """The job is over: who is through may take its time, the others have the run's timeout to find out."""
        if self.overdue_at == float("inf"):
            self.overdue_at = now + self.config.timeout_s
        states = {f"worker {worker['rank']}": worker["state"] for worker in self.watch.workers}
        running = {name for name in self.supervisor.running if states.get(name, "done") != "done"}
        lost = {name for name in running if states[name] == "lost"}  # it hangs, or nobody hears it
        for name in lost:
            self.workers.note_loss(int(name.partition(" ")[2]))
        self.supervisor.kill(lost)
        if running and now >= self.overdue_at and not self.told_late:
            self.told_late = True
            self.supervisor.terminate(running)
            self.view.note(
                f"{', '.join(sorted(running))}: not ended {self.config.timeout_s:g} s after the job, so it is made to; "
                "expected its loop to look at client.should_stop"
            )

    # ---- the end ----------------------------------------------------------------------------------------------------

    def end_well(self) -> None:
        """Saves the values and lets the evaluator have its last look; then the servers may end."""
        if self.options.save is not None:
            with self.saving(self.options.save):
                if not self.pump(self.is_saved) and self.failure is None:
                    self.view.note("the values are still being saved (once more: ends at once, without them)")
                    self.outlast(self.is_saved)
            if self.failure is not None or self.supervisor.signals:
                return
            if self.others["save"].code:
                self.failure = Failure("the values could not be saved", self.others["save"])
        if not self.pump(lambda: "evaluator" not in self.supervisor.running, self.config.timeout_s):
            if self.failure is not None or self.supervisor.signals:
                return
            self.view.note(f"the evaluator has not ended {self.config.timeout_s:g} s after the job, so it is made to")
            self.supervisor.terminate(["evaluator"])
            if not self.pump(lambda: "evaluator" not in self.supervisor.running):
                return
        self.control.release()
        # The controller tells the servers that all is over; who does not hear it is told by a signal. Those that record
        # have more to write.
        patience_s = self.options.grace_s if self.options.record is None else self.config.timeout_s
        self.pump(lambda: not self.supervisor.running, patience_s)

    def make_last_checkpoint(self) -> None:
        """At the next clock that can be had, before anybody is told to end."""
        last, self.watch.kept = Last(self.watch), True  # its own words say so
        self.view.note(f"{self.signal_name}: writing a last checkpoint (once more: ends at once, without it)")
        self.control.hurry()
        self.outlast(last.is_over)
        self.view.note(last.words())

    @property
    def signal_name(self) -> str:
        """Of what has interrupted it."""
        return signal.Signals(self.supervisor.signals[0]).name

    def end_interrupted(self) -> None:
        """The first Ctrl-C, or a scheduler's SIGTERM: the values are saved soon, whoever still works, as SIGKILL may
        follow in seconds."""
        assert self.options.save is not None
        name, path = self.signal_name, self.options.save
        if without_values(self.watch.status):
            return
        self.view.note(f"{name}: saving the values in {path} (once more: ends at once, without them)")
        self.control.interrupt(f"interrupted by {name}")
        self.outlast(lambda: not any(name.startswith("worker") for name in self.supervisor.running), FINISH_S)
        with self.saving(path):
            self.outlast(self.is_saved)
        self.control.release()
        self.outlast(lambda: not self.supervisor.running, self.options.grace_s)  # servers have a recording to finish

    @contextmanager
    def saving(self, path: str) -> Iterator[None]:
        """While the values are written. A process that is killed before they are leaves nothing."""
        pid = self.supervisor.start("save", save_command(path), self.env)
        try:
            yield
        finally:
            self.supervisor.kill(["save"])
            while "save" in self.supervisor.running:
                for exit in self.supervisor.wait(TICK_S):
                    self.keep(exit)
            partial_file(Path(path), pid).unlink(missing_ok=True)

    def end_all(self) -> None:
        """SIGTERM to everybody, SIGKILL after the grace time or at a second Ctrl-C."""
        signals = len(self.supervisor.signals)
        if signals or self.failure is not None:  # the second stop of a job does nothing
            self.control.stop(self.failure.why if self.failure else "interrupted", failed=True)
        if signals and self.supervisor.running and not self.is_saved():
            self.view.note("interrupted; ending everything (once more: at once)")
        self.control.release()
        self.supervisor.terminate()
        if signals > 1:
            self.supervisor.kill()
        while self.supervisor.running:
            for exit in self.supervisor.wait(self.options.grace_s):
                self.keep(exit)
            if len(self.supervisor.signals) > signals:
                self.supervisor.kill()

    def report(self) -> int:
        """Says how it ended, a traceback last; the exit code."""
        failure = self.workers.verdict()
        evaluator = self.others.get("evaluator")
        if failure is None and evaluator is not None and failed(evaluator):
            failure = Failure("the evaluator has failed", evaluator)
        bad = next((exit for name, exit in self.others.items() if name.startswith("server") and not ended(exit)), None)
        if failure is None and bad is not None:
            failure = Failure(f"{bad.name} did not end in order", bad)
        elif failure is not None and failure.exit is None:  # the controller has heard of a lost server before us
            exits = {server_peer(shard): self.others.get(f"server {shard}") for shard in range(self.config.servers)}
            lost = next((exit for peer, exit in exits.items() if peer == failure.culprit), None)
            failure = failure if lost is None or ended(lost) else Failure(failure.why, lost)
        self.watch.interrupted = bool(self.supervisor.signals)
        outcome = self.watch.look()
        reason = outcome[0] if outcome is not None else "the workers have ended"
        if self.faults:
            left, why = [fault.words for fault in self.faults], reason if failure is None else failure.why
            why = missed(len(self.options.faults), left, self.watch.clocks, why)
            failure = Failure(why, None if failure is None else failure.exit)
        code = 0 if failure is None else failure.code
        if self.watch.interrupted:
            failure, code, reason = None, 128 + self.supervisor.signals[0], f"interrupted{self.what_is_saved()}"
        seconds = self.watch.seconds
        restarts = {str(rank): count for rank, count in self.restarts.items()}
        processes = used(self.supervisor.ended) if self.options.on is None else {}  # else they are on other machines
        unsaved = "" if self.is_saved() else self.what_is_saved()
        why = reason if failure is None else failure.why
        self.watch.end(reason=why, exit_code=code, restarts=restarts, processes=processes)
        self.view.close()
        if evaluator is not None and not self.options.quiet:
            self.view.note(f"the evaluator used {evaluator.cpu_s:.1f} s of CPU beside the run's {seconds:.1f} s")
        if failure is None and not (self.options.quiet and code == 0):
            self.view.note(f"ended after {seconds:.1f} s: {reason.partition(chr(10))[0]}")
        elif failure is not None:
            self.view.note(f"failed after {seconds:.1f} s: {failure.why.partition(chr(10))[0]}{unsaved}")
            words = failure.last_words()
            if any(RELATIVE in line for line in words):
                self.view.note(f"the script is part of a package: psctl run ... -m {self.options.as_module}")
            write(sys.stderr, "\n".join(words))
        return code

    def what_is_saved(self) -> str:
        """Behind the reason of an end that is not in order, with --save."""
        if self.options.save is None:
            return ""
        exit = self.others.get("save")
        if exit is not None and exit.code == 0:
            return f"; the values are saved in {self.options.save}"
        why = f": {exit.tail[-1]}" if exit is not None and exit.tail else ""
        if exit is None and (who := without_values(self.watch.status)):
            why = f", as {who} has not come yet"
        return f"; nothing is saved in {self.options.save}{why}"


def used(exits: Iterable[Exit]) -> dict[str, dict[str, float]]:
    """By process: seconds of processor time, of all its lives together, and the most memory that one of them had."""
    found: dict[str, dict[str, float]] = {}
    for exit in exits:
        before = found.get(exit.name, {"cpu_s": 0.0, "peak_mb": 0.0})
        cpu_s, peak_mb = before["cpu_s"] + exit.cpu_s, max(before["peak_mb"], exit.peak_mb)
        found[exit.name] = {"cpu_s": round(cpu_s, 3), "peak_mb": round(peak_mb, 1)}
    return found


def run_cluster(
    options: RunOptions,
    *,
    make_control: Callable[[RunConfig], Control] | None = None,
    server: Sequence[str] = SERVER,
) -> int:
    """Runs a whole cluster on this machine, or on the hosts of an engine.

    Returns the exit code: 0, that of the first failure (128 + signal), or 2 for a wrong option. After a lost server all
    start again from the last checkpoint, as often as `max_restarts` allows.

    Call it in the main thread: it catches SIGINT, SIGTERM and SIGHUP until it returns. Two tests' doors: another
    control server, another command for servers.
    """
    try:
        with ExitStack() as stack:
            page = None
            if options.http is not None or options.page:
                page = stack.enter_context(on_show(options.http or "127.0.0.1:0", options.read_key()))
            if options.on is not None:
                from ps.launch.engines.placement import placed  # late: few need it

                options = stack.enter_context(placed(options))
            return _run_all(options, make_control, server, page)
    except ConfigError as error:
        print(f"psctl run: {error}", file=sys.stderr)
        return 2


def _run_all(
    options: RunOptions, make_control: Callable[[RunConfig], Control] | None, server: Sequence[str], page: Page | None
) -> int:
    """With its restarts."""
    code, resume = _run_once(options, make_control, server, page)
    for restart in range(1, options.max_restarts + 1):
        if not resume:
            break
        said = f"restart {restart} of {options.max_restarts}, of all, from the last checkpoint"
        write(sys.stderr, f"ps: {said}")
        if page is not None:
            page.board.event(said)
        again = replace(options, config={**options.config, "resume": resume}, page=False)
        code, resume = _run_once(again, make_control, server, page)
    return code


def _run_once(
    options: RunOptions, make_control: Callable[[RunConfig], Control] | None, server: Sequence[str], page: Page | None
) -> tuple[int, str]:
    """The exit code, and the option `resume` with which a run can go on that a lost server has ended; else empty."""
    try:
        key = options.read_key()
        config, rules = options.check()
        config, said = goes_on(config, records=options.record is not None)
        sinks = options.make_sinks()
        options.make_record()
    except (ConfigError, OSError) as error:
        print(f"psctl run: {error}".replace("\n", " "), file=sys.stderr)
        return 2, ""
    view = open_view(options.quiet)
    if page is not None:
        for line in page.words():
            view.note(line)
        if options.page:
            page.open()
        view, sinks = Shown(view, page.board), {**sinks, "the page": page.board}
    for line in said:
        view.note(line)
    control: Control | None = None
    try:
        address = options.place("controller").address
        http = "" if page is None else page.address
        control = _control_server(config, key, address, http) if make_control is None else make_control(config)
        return _run(options, config, rules, sinks, control, view, server, key, page)
    except (Error, OSError) as error:
        view.close()
        print(f"psctl run: {error}", file=sys.stderr)
        return 1, ""
    finally:
        view.close()
        if control is not None:
            control.close()


def _control_server(config: RunConfig, key: Key | None, address: str, http: str) -> Control:
    from ps.controller.rpc.service import ControlServer  # late: it brings grpc

    return ControlServer(config, host=address, hold=True, key=key, http=http)


def _run(
    options: RunOptions,
    config: RunConfig,
    rules: list[Rule],
    sinks: Mapping[str, Sink],
    control: Control,
    view: View,
    server: Sequence[str],
    key: Key | None,
    page: Page | None,
) -> tuple[int, str]:
    name = run_name(control.job)
    log_dir = make_log_dir(options.log_dir, name, view.note)
    if not options.quiet:
        servers, workers = (
            f"{n} {what}{'s' * (n > 1)}" for n, what in ((config.servers, "server"), (config.workers, "worker"))
        )
        logs = "" if log_dir is None else f"; logs in {log_dir}"
        logs += "" if options.record is None else f"; recording in {options.record}"
        workers += f", {config.parts} parts of the model" if config.parts > 1 else ""
        named = [f"{name} {given}" for name in NAMED if (given := getattr(config, name)) is not None]
        what = ", ".join((servers, workers, config.consistency, config.optimizer_in_words, *named))
        view.note(f"{what}{logs}")
    for name in ignored_variables(os.environ):
        view.note(f"{name} is not used; give --{name[3:].lower().replace('_', '-')} to psctl run")
    journal = Journal(sinks, view.note)
    journal.start(Started(name, log_dir, options.script, options.args, config.model_dump(mode="json"), time.time()))
    with Supervisor(view.line, view.note, log_dir, options.grace_s) as supervisor:
        watch = Watch(control, rules, view, journal, Figures(options.figures_s))
        run = Run(options, config, control, view, supervisor, watch, server, key, page)
        code = run.execute()
        resume = "auto" if watch.kept else config.resume if config.resume.isdecimal() else ""
    if config.trace and log_dir is not None:
        (log_dir / PEERS).write_text(json_text({"peers": control.status()["metrics"]}))
    return code, resume if run.server_lost and not supervisor.signals else ""
