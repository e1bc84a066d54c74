"""The Slurm backend.

Outside an allocation, `psctl run --on slurm` submits itself as a batch job and streams the output. Inside the
allocation, it starts each process with `srun`.
"""

from __future__ import annotations

import os
import re
import shlex
import signal
import subprocess
import sys
import time
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path

from ps.errors import ConfigError
from ps.launch.engines.base import REMOTE_EXEC_COMMAND, BackendRequest, split_engine_args

JOB_ID_VARIABLE = "SLURM_JOB_ID"  # set inside an allocation
POLL_S = 1.0  # interval for reading the job's output, and the shortest one for querying its state
QUERY_INTERVAL_MAX_S = 30.0  # each query loads slurmctld, which by default remembers an ended job for 300 s
CHECKPOINT_LEAD_S = 120  # the final checkpoint starts this long before the time limit
SIZE_FLAGS = ("-N", "--nodes", "-n", "--ntasks")
TERMINAL_STATES = {
    "BOOT_FAIL", "CANCELLED", "COMPLETED", "DEADLINE", "FAILED", "NODE_FAIL", "OUT_OF_MEMORY", "PREEMPTED", "TIMEOUT",
}  # fmt: skip
UNKNOWN_STATE = "UNKNOWN"  # not a state of Slurm: the job has ended, and Slurm has no record of how
CANCEL_S = 60.0  # maximum wait for a canceled job to end


class Slurm:
    """A backend that starts processes on the nodes of the current Slurm allocation. `--engine-args` go to sbatch."""

    def __init__(self, request: BackendRequest) -> None:
        split_engine_args(request.args)
        nodes = os.environ.get("SLURM_JOB_NODELIST", "")
        names = _run_command("scontrol", "show", "hostnames", nodes).split()
        self.hosts = _repeat_by_tasks(names, os.environ.get("SLURM_TASKS_PER_NODE", ""))

    def command(self, host: str) -> list[str]:
        # --overlap lets job steps share CPUs. Without it, the second step would wait for the first to finish.
        step = ["srun", "--quiet", "--overlap", "--cpu-bind=none", "--no-kill", "--kill-on-bad-exit=0", "--unbuffered"]
        return [*step, "--nodes=1", "--ntasks=1", f"--nodelist={host}", *REMOTE_EXEC_COMMAND]

    def close(self) -> None:
        """Do nothing, since this backend holds no resources."""


def _repeat_by_tasks(nodes: list[str], tasks_per_node: str) -> list[str]:
    """List each node once per task of a count such as "4(x2),1", in rounds, so that neighbors are different nodes."""
    groups = re.findall(r"(\d+)(?:\(x(\d+)\))?", tasks_per_node)
    counts = [int(count) for count, repeats in groups for _ in range(int(repeats or 1))]
    if len(counts) != len(nodes):  # inside a job step, the variable describes only that step
        return nodes
    tasks = dict(zip(nodes, counts, strict=True))
    return [node for task in range(max(counts, default=0)) for node in nodes if task < tasks[node]]


def build_batch_script(
    command: Sequence[str], name: str, workers: int, args: str | None, log: str, resumes: bool, subcommand: str = "run"
) -> str:
    """Return the sbatch script that runs a subcommand of `psctl` with the arguments in `command`.

    If `resumes` is true, the job requeues itself shortly before its time limit, and if it fails after losing a node.

    Raises:
        ConfigError: `args` cannot be parsed, or a value does not fit on one #SBATCH line.
    """
    head = "".join(f"#SBATCH {line}\n" for line in _build_directives(name, workers, args, log, resumes))
    run = shlex.join([sys.executable, "-m", "ps.cli.main", subcommand, *command])
    if not resumes:
        return f"#!/bin/bash\n{head}exec {run}\n"
    return (
        f"#!/bin/bash\n{head}"
        "trap 'over=1; kill -TERM $run' USR1  # near the time limit: psctl writes a final checkpoint\n"
        'lost_node() { nodes=$(squeue -h -j $SLURM_JOB_ID -o %N) && [ "$nodes" != "$SLURM_JOB_NODELIST" ]; }\n'
        f"{run} & run=$!\n"
        "wait $run; code=$?\n"
        'if [ -n "$over" ] || { [ $code != 0 ] && lost_node; }; then wait $run; scontrol requeue $SLURM_JOB_ID; fi\n'
        "exit $code\n"
    )


def _build_directives(name: str, workers: int, args: str | None, log: str, resumes: bool) -> list[str]:
    """Return the contents of the #SBATCH lines. The user's come last, so that they take precedence."""
    sbatch_args = split_engine_args(args)
    lines = [f"--job-name={shlex.quote(name)}", f"--output={shlex.quote(log)}", "--open-mode=append"]
    lines.append("--no-kill")  # otherwise Slurm ends the whole job when one node fails
    if not any(arg.partition("=")[0] in SIZE_FLAGS or re.match(r"-[Nn]\d", arg) for arg in sbatch_args):
        lines.append(f"--ntasks={workers}")
    if resumes:
        lines += ["--requeue", f"--signal=B:USR1@{CHECKPOINT_LEAD_S}"]
    for arg in sbatch_args:
        if arg.startswith("-"):
            flag, equals, value = arg.partition("=")
            lines.append(f"{flag}{equals}{shlex.quote(value) if value else ''}")
        else:
            lines[-1] += f" {shlex.quote(arg)}"
    for line in lines:
        if "\n" in line or "\r" in line:  # the shell would run the rest as a command
            raise ConfigError(f"--on slurm: An sbatch option cannot contain a line break. Remove it from {line!r}.")
    return lines


def submit(script: str, log: str) -> int:
    """Submit a batch job, stream its output and return its exit code. Ctrl-C cancels the job.

    Args:
        script: Contents of the batch script.
        log: Path of the job's output file, with %j for the job id.

    Raises:
        ConfigError: sbatch is missing or rejected the job.
    """
    Path(log).parent.mkdir(parents=True, exist_ok=True)
    try:
        result = subprocess.run(["sbatch", "--parsable"], input=script, capture_output=True, text=True)
    except FileNotFoundError:
        raise ConfigError("--on slurm: Command sbatch not found. Launch from a Slurm login node.") from None
    if result.returncode:
        raise ConfigError(f"--on slurm: {(result.stderr.strip().splitlines() or ['sbatch failed'])[-1]}")
    job = result.stdout.strip().partition(";")[0]
    output = Path(log.replace("%j", job))
    _log(f"Submitted job {job}; logs in {output}")
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    try:
        return _stream_output(job, output)
    except KeyboardInterrupt:
        _log(f"Canceling job {job}.")
        _run_command("scancel", job)
        deadline, watcher = time.monotonic() + CANCEL_S, _JobWatcher(job)
        while not watcher.has_ended and time.monotonic() < deadline:
            watcher.poll()
        return 130


class _JobWatcher:
    """A job's last known status. Queries become rarer with time, delaying news by at most a tenth of the wait."""

    def __init__(self, job: str) -> None:
        self._job = job
        self._started_at = self._query_at = time.monotonic()
        self.state = self.reason = self.exit_status = ""

    @property
    def has_ended(self) -> bool:
        return self.state in TERMINAL_STATES or self.state == UNKNOWN_STATE

    def poll(self) -> None:
        """Sleep for `POLL_S`, then query Slurm if that is due."""
        time.sleep(POLL_S)
        if (now := time.monotonic()) >= self._query_at:
            self.state, self.reason, self.exit_status = _query_job(self._job)
            self._query_at = now + min((now - self._started_at) / 10, QUERY_INTERVAL_MAX_S)


def _stream_output(job: str, output: Path) -> int:
    logged_reason, offset, watcher = "", 0, _JobWatcher(job)
    while not watcher.has_ended:
        watcher.poll()
        with suppress(FileNotFoundError), output.open("rb") as file:
            file.seek(offset)
            text = file.read()
            offset += len(text)
            sys.stdout.buffer.write(text)
            sys.stdout.buffer.flush()
        if watcher.state == "PENDING" and watcher.reason not in ("None", logged_reason):
            _log(f"Job {job} is pending: {watcher.reason}")
            logged_reason = watcher.reason
    if watcher.state == UNKNOWN_STATE:
        _log(f"Job {job} has ended, but Slurm no longer knows its exit code. Check {output}.")
    elif watcher.state not in ("COMPLETED", "FAILED"):
        _log(f"Job {job}: {watcher.state.lower()}")
    code, _, number = watcher.exit_status.partition(":")
    return int(code) or (128 + int(number) if int(number) else int(watcher.state != "COMPLETED"))


def _query_job(job: str) -> tuple[str, str, str]:
    """Return a job's Slurm state, pending reason and "code:signal" exit status.

    The state is empty if Slurm does not respond.
    """
    result = subprocess.run(["scontrol", "show", "job", job], capture_output=True, text=True)
    if "Invalid job id" in result.stderr:
        return _query_accounting(job)
    return (
        _parse_field(result.stdout, "JobState"),
        _parse_field(result.stdout, "Reason"),
        _parse_field(result.stdout, "ExitCode") or "0:0",
    )


def _query_accounting(job: str) -> tuple[str, str, str]:
    """Look up a job that slurmctld has purged. Not every cluster has accounting."""
    with suppress(ConfigError):
        row = _run_command("sacct", "--allocations", "--noheader", "--parsable2", "--format=State,ExitCode", "-j", job)
        if (match := re.match(r"(\w+).*\|(\d+:\d+)", row)) and match[1] in TERMINAL_STATES:  # "CANCELLED by 7|0:0"
            return match[1], "", match[2]
    return UNKNOWN_STATE, "", "0:0"


def _parse_field(text: str, name: str) -> str:
    match = re.search(rf"\b{name}=(\S*)", text)
    return "" if match is None else match[1]


def _run_command(*command: str) -> str:
    """Run a Slurm command and return its stdout. Raise ConfigError if it is not installed."""
    try:
        return subprocess.run(command, capture_output=True, text=True).stdout
    except FileNotFoundError:
        raise ConfigError(f"--on slurm: Command {command[0]} not found. Add Slurm's tools to PATH.") from None


def _log(text: str) -> None:
    print(f"ps: {text}", file=sys.stderr, flush=True)
