"""The worker agent: waits for a job from `psctl submit` and runs one of its workers from a local script."""

from __future__ import annotations

import os
import signal
import socket
import sys
from dataclasses import dataclass
from pathlib import Path

from ps.cluster.join_cluster import JOIN_S, job_id
from ps.control import control_pb2 as pb
from ps.control.job_submission_client import AgentLink
from ps.errors import ConfigError
from ps.launch.job.metrics_polling import POLL_S
from ps.launch.job.sink_fanout import make_log_dir
from ps.launch.job.terminal import PlainView
from ps.launch.options import check_script, cluster_environment, worker_environment
from ps.launch.process.supervisor import ProcessExit, Supervisor
from ps.transport.key import Key

IDLE_POLL_S = 1.0  # interval at which an idle agent checks its controller connection


def run_agent(controller: str, directory: str, log_dir: str, key: Key | None) -> int:
    """Wait for a job and run one of its workers. Must be called in the main thread, because it handles signals.

    Returns:
        0 when the job ends, even if it failed (`psctl submit` reports that), or 1 if the controller is lost.

    Raises:
        ConfigError, DeadlineError, StoppedError: The agent could not register with the controller.
    """
    home, logs, view = resolve_directory(directory), os.path.abspath(log_dir), PlainView()
    os.chdir(home)  # scripts resolve relative paths against the agent's directory
    link = AgentLink(controller, job_id(), str(home), JOIN_S, key)
    try:
        view.note(f"Agent on {socket.gethostname()} is waiting for a job from {controller} (scripts in {home}).")
        while not link.close_reason:
            frame = link.receive(IDLE_POLL_S)
            if frame is not None and frame.HasField("start"):
                return _AgentWorker(link, view, home, logs, frame.start, key).run()
            if frame is not None and frame.HasField("goodbye"):
                view.note(f"Job ended: {frame.goodbye.reason.partition(chr(10))[0]}")
                return 0
        view.note(link.close_reason)
        return 1
    finally:
        link.close()


def resolve_directory(path: str) -> Path:
    """Return the script directory with symlinks resolved. Raise ConfigError if it is missing or unreadable."""
    if not os.path.isdir(path):
        raise ConfigError(f"--directory: {path!r} is not a directory.")
    if not os.access(path, os.R_OK | os.X_OK):
        raise ConfigError(f"--directory: {path!r} is not readable. Check its permissions.")
    return Path(path).resolve()


def resolve_script(home: Path, script: str) -> Path:
    """Resolve a submitted script's path. Raise ConfigError unless it is a file inside the agent's directory."""
    prefix = f"the agent on {socket.gethostname()}: SCRIPT"
    expected = f"expected a Python file in its directory {home}"
    remedy = "put it there, or start the agent with another --directory"
    if ".." in Path(script).parts:
        raise ConfigError(f"{prefix}: {expected}, got {script!r} with a `..`; use a path relative to that directory")
    try:
        path = (home / script).resolve()
        if path.is_symlink():  # before Python 3.13, `resolve` raises RuntimeError for a loop
            raise OSError("symlink loop")
    except (OSError, RuntimeError, ValueError) as error:  # ValueError: the path contains a null byte
        raise ConfigError(f"{prefix}: {expected}, got {script!r} ({error}); {remedy}") from None
    if not path.is_relative_to(home):
        raise ConfigError(f"{prefix}: {expected}, got {script!r}, which resolves to {path}; {remedy}")
    try:
        check_script(prefix, str(path))
    except ConfigError as error:
        raise ConfigError(f"{error}; {remedy}") from None
    return path


@dataclass
class _AgentWorker:
    """The worker process that an agent runs and supervises."""

    link: AgentLink
    view: PlainView
    home: Path
    logs: str
    job: pb.Start
    key: Key | None

    def run(self) -> int:
        """Run the worker and return the agent's exit code."""
        rank, job = self.job.rank, self.link.job.hex()
        try:
            script = resolve_script(self.home, self.job.script)
        except ConfigError as error:
            self.view.note(str(error))
            self.link.report_exit(pb.Exited(code=2, refused=str(error)))
            return self.wait_for_goodbye()
        log_dir = make_log_dir(self.logs, f"{job[:6]}-worker-{rank}", self.view.note)
        logs = "" if log_dir is None else f"; logs in {log_dir}"
        self.view.note(f"job {job[:6]}: worker {rank} of {self.job.size} runs {script.relative_to(self.home)}{logs}")
        env = cluster_environment(os.environ, self.link.address, self.link.job, self.job.local_size, self.key)
        local = (self.job.local_rank, self.job.local_size)
        env = worker_environment(env, rank, self.job.size, local)
        with Supervisor(self.view.line, self.view.note, log_dir) as supervisor:
            supervisor.start(f"worker {rank}", [sys.executable, str(script), *self.job.args], env)
            return self.supervise(supervisor)

    def supervise(self, supervisor: Supervisor) -> int:
        """Supervise the worker until it has exited and the controller has ended the job or been lost."""
        job_ended = warned = False
        while supervisor.running or not (job_ended or self.link.close_reason):
            for exit in supervisor.wait(POLL_S):
                self.report_exit(exit)
            if supervisor.signals:
                return self.handle_signal(supervisor)
            frame = self.link.receive(0)
            if frame is not None and frame.HasField("goodbye"):
                job_ended = True
                supervisor.terminate()
                self.view.note(f"Job ended: {frame.goodbye.reason.partition(chr(10))[0]}")
            if self.link.close_reason and not job_ended and not warned:
                warned = True
                self.view.note(f"{self.link.close_reason}; the worker continues without it")
        return 0 if job_ended else 1

    def report_exit(self, exit: ProcessExit) -> None:
        """Report the worker's exit code and output tail to the controller."""
        self.view.note(f"{exit.name}: {exit.description}")
        self.link.report_exit(pb.Exited(code=exit.code, tail=exit.tail, asked=exit.requested, cpu_s=exit.cpu_s))

    def handle_signal(self, supervisor: Supervisor) -> int:
        """Terminate the worker after the agent received a signal, report its exit and return 128 + signal."""
        supervisor.terminate()
        while supervisor.running:
            for exit in supervisor.wait(POLL_S):
                # The job did not request this exit, so the controller must treat it as a lost worker.
                self.link.report_exit(pb.Exited(code=exit.code, tail=exit.tail, cpu_s=exit.cpu_s))
            if len(supervisor.signals) > 1:
                supervisor.kill()
        number = supervisor.signals[0]
        self.view.note(f"Stopped by {signal.Signals(number).name}")
        return 128 + number

    def wait_for_goodbye(self) -> int:
        while not self.link.close_reason:
            frame = self.link.receive(IDLE_POLL_S)
            if frame is not None and frame.HasField("goodbye"):
                return 0
        return 1
