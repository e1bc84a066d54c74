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
POLL_S = 1.0  # interval for polling the job's state and output
CHECKPOINT_LEAD_S = 120  # the final checkpoint starts this long before the time limit
SIZE_FLAGS = ("-N", "--nodes", "-n", "--ntasks")
TERMINAL_STATES = {
    "BOOT_FAIL", "CANCELLED", "COMPLETED", "DEADLINE", "FAILED", "NODE_FAIL", "OUT_OF_MEMORY", "PREEMPTED", "TIMEOUT",
}  # fmt: skip
CANCEL_S = 60.0  # maximum wait for a canceled job to end


class Slurm:
    """A backend that starts processes on the nodes of the current Slurm allocation. `--engine-args` go to sbatch."""

    def __init__(self, request: BackendRequest) -> None:
        split_engine_args(request.args)
        nodes = os.environ.get("SLURM_JOB_NODELIST", "")
        self.hosts = _run_command("scontrol", "show", "hostnames", nodes).split()

    def command(self, host: str) -> list[str]:
        # --overlap lets job steps share CPUs. Without it, the second step would wait for the first to finish.
        step = ["srun", "--quiet", "--overlap", "--cpu-bind=none", "--no-kill", "--kill-on-bad-exit=0", "--unbuffered"]
        return [*step, "--nodes=1", "--ntasks=1", f"--nodelist={host}", *REMOTE_EXEC_COMMAND]

    def close(self) -> None:
        """Do nothing, since this backend holds no resources."""


def build_batch_script(
    command: Sequence[str], name: str, workers: int, args: str | None, log: str, resumes: bool
) -> str:
    """Return the sbatch script that runs `psctl run` with the arguments in `command`.

    If `resumes` is true, the job is requeueable: shortly before its time limit it checkpoints and requeues itself.
    """
    sbatch_args = split_engine_args(args)
    lines = [f"--job-name={shlex.quote(name)}", f"--output={shlex.quote(log)}", "--open-mode=append"]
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
    run = shlex.join([sys.executable, "-m", "ps.cli.main", "run", *command])
    head = "".join(f"#SBATCH {line}\n" for line in lines)
    if not resumes:
        return f"#!/bin/bash\n{head}exec {run}\n"
    return (
        f"#!/bin/bash\n{head}"
        f"trap 'over=1; kill -TERM $run' USR1  # near the time limit: psctl writes a final checkpoint\n"
        f"{run} & run=$!\n"
        f"wait $run; code=$?\n"
        f'[ -z "$over" ] || {{ wait $run; scontrol requeue $SLURM_JOB_ID; }}\n'
        f"exit $code\n"
    )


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
        deadline = time.monotonic() + CANCEL_S
        while _query_job(job)[0] not in TERMINAL_STATES and time.monotonic() < deadline:
            time.sleep(POLL_S)
        return 130


def _stream_output(job: str, output: Path) -> int:
    logged_reason, offset = "", 0
    while True:
        state, reason, exit = _query_job(job)
        with suppress(FileNotFoundError), output.open("rb") as file:
            file.seek(offset)
            text = file.read()
            offset += len(text)
            sys.stdout.buffer.write(text)
            sys.stdout.buffer.flush()
        if state in TERMINAL_STATES:
            code, _, number = exit.partition(":")
            if state not in ("COMPLETED", "FAILED"):
                _log(f"Job {job}: {state.lower()}")
            return int(code) or (128 + int(number) if int(number) else int(state != "COMPLETED"))
        if state == "PENDING" and reason not in ("None", logged_reason):
            _log(f"Job {job} is pending: {reason}")
            logged_reason = reason
        time.sleep(POLL_S)


def _query_job(job: str) -> tuple[str, str, str]:
    """Return a job's Slurm state, pending reason and "code:signal" exit status.

    The state is empty if Slurm does not respond. A job that Slurm no longer knows counts as completed.
    """
    result = subprocess.run(["scontrol", "show", "job", job], capture_output=True, text=True)
    if "Invalid job id" in result.stderr:
        return "COMPLETED", "", "0:0"
    return (
        _parse_field(result.stdout, "JobState"),
        _parse_field(result.stdout, "Reason"),
        _parse_field(result.stdout, "ExitCode") or "0:0",
    )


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
