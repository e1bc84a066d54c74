"""`psctl worker`: join an existing cluster as a worker, or wait for a submitted job as an agent."""

from __future__ import annotations

import os
import shutil
import sys
from typing import Any

import typer
from typer.core import TyperCommand

from ps.cli.common import ScriptCommand, make_parameter, report_errors, with_parameters
from ps.cli.flags import (
    config_file_option,
    controller_option,
    http_option,
    key_option,
    merge_config_file,
    require_controller,
    text_option,
    validate_http,
)
from ps.errors import ConfigError
from ps.launch.config_file import WorkerFile
from ps.launch.options import LOG_DIR, check_script, cluster_environment, locate_errors
from ps.transport.key import Key, key_in
from ps.web.probes import HTTP_VARIABLE as HTTP

WORKER_HELP = """Run one worker, or an agent that waits for a job.

SCRIPT must call ps.connect() and is assigned any free rank. Arguments after SCRIPT are passed to the script. Set PS_JOB
to join only a specific job. On SIGTERM the worker leaves gracefully: client.should_stop becomes true, and the other
workers continue.

To run another command, put it after --, as in: psctl worker -- torchrun train.py. One of its processes must call
ps.connect().

Without SCRIPT, runs an agent, which waits for `psctl submit` and starts one worker of that job. An agent runs only
scripts inside its --directory. It exits with code 0 when the job ends, or 1 if the controller is lost.
"""


class WorkerCommand(ScriptCommand):
    """The `worker` command, which takes either a script or an arbitrary command after `--`.

    For a command, `script` is set to None and `args` holds the whole command line.
    """

    def parse_args(self, ctx: Any, args: list[str]) -> list[str]:
        original = list(args)
        rest = TyperCommand.parse_args(self, ctx, args)
        command = [arg for arg in [ctx.params["script"], *(ctx.params["args"] or ())] if arg is not None]
        separator_index = len(original) - len(command) - 1
        if separator_index >= 0 and original[separator_index] == "--":
            if not command:
                raise typer.BadParameter("expected a command after --, got none")
            ctx.params.update(script=None, args=command)
        self.warn_misplaced_flags(ctx)
        return rest


@report_errors("worker")
def worker(**flags: Any) -> int:
    """Replace this process with the script or command, or run an agent if there is neither."""
    script, args = flags.pop("script"), list(flags.pop("args") or ())
    options, locations = merge_config_file(flags, WorkerFile)
    controller = options.get("controller")
    with locate_errors(locations):
        controller = require_controller(controller)
        key = key_in(options.pop("key", None))
        http = validate_http(options.pop("http", None), None, key)
        if script is not None or args:
            return _exec_worker(script, args, controller, options, key, http)
        if http is not None:
            raise ConfigError("--http: Agents do not serve HTTP. Remove this option or pass a SCRIPT.")
        from ps.launch.submitted_job_agent import (  # imported lazily: loads the network stack
            resolve_directory,
            run_agent,
        )

        resolve_directory(options.get("directory", "."))
    return run_agent(controller, options.get("directory", "."), options.get("log_dir", LOG_DIR), key)


def _exec_worker(
    script: str | None, args: list[str], controller: str, options: dict[str, Any], key: Key | None, http: str | None
) -> int:
    label, program = ("SCRIPT", script) if script is not None else ("COMMAND", args[0])
    for name in ("directory", "log_dir"):
        if name in options:
            raise ConfigError(
                f"--{name.replace('_', '-')}: This option is only for agents and cannot be combined with a {label} "
                f"({program!r}). Remove one of them."
            )
    env = cluster_environment(os.environ, controller, b"", workers=1, key=key)
    env |= {"PS_JOB": os.environ.get("PS_JOB", ""), "PS_LEAVES": os.environ.get("PS_LEAVES") or "1"}
    env |= {} if http is None else {HTTP: http}
    if script is not None:
        check_script("SCRIPT", script)
        path, argv = sys.executable, [sys.executable, script, *args]
    else:
        path, argv = _find_executable(args[0]), args
        if "OMP_NUM_THREADS" not in os.environ:
            del env["OMP_NUM_THREADS"]  # the command may start several processes, which must not each use all cores
    sys.stdout.flush()
    sys.stderr.flush()
    try:
        os.execve(path, argv, env)
    except OSError as error:  # for example, a missing shebang or the wrong architecture
        raise ConfigError(f"{label}: Cannot execute {program!r}: {error.strerror}") from None


def _find_executable(command: str) -> str:
    """Return the path of an executable. Raise ConfigError if it is not found."""
    path = shutil.which(command)
    if path is None:
        raise ConfigError(f"COMMAND: Cannot find the executable {command!r}. To run a Python script, omit the --.")
    return path


def add_to(app: typer.Typer) -> None:
    """Register the `worker` command."""
    options = [
        controller_option(),
        key_option(),
        config_file_option(),
        http_option("Serve the worker's Prometheus metrics and the /alive and /ready probes at this address"),
        text_option(
            "directory", "DIR", "Directory from which an agent may run scripts. [default: the working directory]"
        ),
        text_option("log_dir", "DIR", f"Directory in which an agent stores its worker's logs. [default: {LOG_DIR}]"),
        make_parameter(
            "script",
            str | None,
            typer.Argument(None, metavar="[SCRIPT]", help="Python training script.", show_default=False),
        ),
        make_parameter(
            "args",
            list[str],
            typer.Argument(None, metavar="[ARGS]...", help="Arguments for SCRIPT.", show_default=False),
        ),
    ]
    command = with_parameters(worker, options)
    settings = {"allow_interspersed_args": False}
    app.command("worker", cls=WorkerCommand, help=WORKER_HELP, context_settings=settings)(command)
