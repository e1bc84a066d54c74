"""`psctl submit`: submit a job to a controller's agents and stream its progress."""

from __future__ import annotations

import shlex
import sys
from contextlib import suppress

import typer

from ps.cli.common import key_flag, report_errors
from ps.cli.flags import ADDRESS_METAVAR, CONTROLLER_HELP, require_controller
from ps.cli.help_sections import SectionedCommand
from ps.control import control_pb2 as pb
from ps.control.job_submission_client import submit as submit_job
from ps.transport.key import key_in

SUBMIT_HELP = """Submit a job to a cluster's agents and follow its progress.

An agent is a `psctl worker` started without a script. No code is uploaded, so SCRIPT must exist in every agent's
directory. Arguments after SCRIPT are passed to the script. If a worker fails, its traceback is printed last and its
exit code is returned. Ctrl-C detaches and leaves the job running; use `psctl stop` to stop it.

\b
Example:
  psctl controller --servers 1 --workers 2 &
  psctl server --controller 127.0.0.1:7070 &
  psctl worker --controller 127.0.0.1:7070 --directory scripts &     (on each machine)
  psctl worker --controller 127.0.0.1:7070 --directory scripts &
  psctl submit --controller 127.0.0.1:7070 train.py --epochs 3
"""


@report_errors("submit")
def submit(
    controller: str = typer.Option(
        None, envvar="PS_CONTROLLER", metavar=ADDRESS_METAVAR, help=CONTROLLER_HELP, show_envvar=False
    ),
    key: str = key_flag(),
    detach: bool = typer.Option(False, "--detach", help="Return as soon as the controller accepts the job."),
    script: str = typer.Argument(
        ..., metavar="SCRIPT", help="Python script, relative to each agent's directory.", show_default=False
    ),
    args: list[str] = typer.Argument(None, metavar="ARGS", help="Arguments for SCRIPT.", show_default=False),
) -> int:
    """Submit the job, print the controller's progress reports and return the job's exit code."""
    address = require_controller(controller)
    cluster_key = key_in(key)
    try:
        for reply in submit_job(address, script, list(args or ()), cluster_key):
            if reply.HasField("accepted"):
                _print_accepted(reply.accepted, shlex.join([script, *(args or ())]))
                if detach:
                    return 0
            elif reply.HasField("ended"):
                return _print_outcome(reply.ended)
            elif reply.HasField("note"):
                print(f"ps: {reply.note}", file=sys.stderr, flush=True)
            else:
                print(reply.progress, flush=True)
    except KeyboardInterrupt:
        with suppress(KeyboardInterrupt):
            print(f"ps: The job is still running. Stop it with: psctl stop {address}", file=sys.stderr, flush=True)
        return 130
    raise AssertionError("The reply stream must finish with a JobEnd.")


def _print_accepted(accepted: pb.Accepted, job: str) -> None:
    waits = f"; waiting: {accepted.waits_for}" if accepted.waits_for else ""
    print(f"ps: job {accepted.job.hex()[:6]}: {job}{waits}", file=sys.stderr, flush=True)


def _print_outcome(end: pb.JobEnd) -> int:
    """Print the job's outcome, followed by any traceback, and return its exit code."""
    outcome = "failed" if end.exit_code else "ended"
    print(f"ps: {outcome} after {end.seconds:.1f} s: {end.reason.partition(chr(10))[0]}", file=sys.stderr, flush=True)
    if end.last_words:
        print(*end.last_words, sep="\n", file=sys.stderr, flush=True)
    return int(end.exit_code)


def add_to(app: typer.Typer) -> None:
    """Register the `submit` command."""
    # Stop parsing flags at SCRIPT; the remaining arguments belong to the script.
    settings = {"allow_interspersed_args": False}
    app.command("submit", cls=SectionedCommand, help=SUBMIT_HELP, context_settings=settings)(submit)
