"""`psctl controller`: run a controller for servers and workers that are started separately."""

from __future__ import annotations

import inspect
import sys
from pathlib import Path
from typing import Any

import typer

from ps.cli.common import DEFAULT_PORT, make_parameter, report_errors, with_parameters
from ps.cli.flags import (
    config_file_option,
    http_option,
    key_option,
    log_to_option,
    merge_config_file,
    text_option,
    validate_http,
)
from ps.cli.help_sections import SectionedCommand
from ps.cli.run import config_options, stop_rule_options
from ps.config import RunConfig
from ps.control.addresses import check_exposure
from ps.controller.resume import resolve_resume
from ps.controller.rpc.wal import WriteAheadLog
from ps.errors import ConfigError
from ps.launch.config_file import ControllerFile
from ps.launch.controller import ControllerOptions, JobAbandoned, run_controller
from ps.launch.options import LOG_DIR, locate_errors, parse_stop_rules, validate_config
from ps.launch.save import check_output_path
from ps.launch.sinks import DEFAULT_SINKS, create_sinks
from ps.transport.key import key_in

CONTROLLER_HELP = """Run a standalone controller for one job.

Start the servers and workers separately with `psctl server` and `psctl worker`, on any hosts. Exits with code 1 if the
job fails. Ctrl-C or SIGTERM stops the job after workers finish their current clock; a second signal stops it
immediately. With --state, only Ctrl-C stops the job: after a crash or SIGTERM, rerun the same command to resume it.

Ranges make the cluster elastic. --workers 2:6 starts with 2 workers and lets workers join and leave, up to 6.
--servers 2:4 spreads the parameters over 2 to 4 machines and rebalances them as machines join and leave.

\b
Example:
  psctl controller --servers 1 --workers 2 --consistency ssp:staleness=3 &
  psctl server --controller 127.0.0.1:7070 &
  psctl worker --controller 127.0.0.1:7070 train.py &
  psctl worker --controller 127.0.0.1:7070 train.py
"""


def options() -> list[inspect.Parameter]:
    """Return the flags of `psctl controller`."""
    return [
        make_parameter("host", str, typer.Option("127.0.0.1", metavar="HOST", help="Address to listen on.")),
        make_parameter(
            "port",
            int,
            typer.Option(
                DEFAULT_PORT, metavar="PORT", min=0, max=65535, help="Port to listen on; 0 picks a free port."
            ),
        ),
        make_parameter(
            "insecure",
            bool,
            typer.Option(False, "--insecure", help="Allow listening beyond loopback without a key. Trusts every peer."),
        ),
        key_option(),
        config_file_option(),
        *config_options(),
        *stop_rule_options(),
        text_option("save", "FILE", "Save the final parameters to this safetensors file."),
        text_option("state", "FILE", "Write-ahead log from which a restarted controller resumes the running job."),
        http_option("Serve the dashboard and Prometheus metrics at this address"),
        text_option("log_dir", "DIR", f"Directory in which to create the job's log directory. [default: {LOG_DIR}]"),
        log_to_option(),
        make_parameter("quiet", bool, typer.Option(False, "--quiet", help="Do not print progress.")),
    ]


@report_errors("controller")
def controller(**flags: Any) -> int:
    """Validate the options, run the controller and return its exit code."""
    options, locations = merge_config_file(flags, ControllerFile)
    output_paths = {name: options.pop(name) for name in ("save", "log_dir") if name in options}
    state = options.pop("state", None)
    stop_specs = [options.pop(name, None) for name in ("stop_after", "stop_when", "patience")]
    log_to = options.pop("log_to", DEFAULT_SINKS)
    with locate_errors(locations):
        sinks = create_sinks(log_to)
        key = key_in(options.pop("key", None))
        http = validate_http(options.pop("http", None), flags["insecure"], key)
        config, rules = validate_config(options, ranges=True), parse_stop_rules(*stop_specs)
        if output_paths.get("save") is not None:
            check_output_path(output_paths["save"])
    check_exposure("--host", flags["host"], flags.pop("insecure"), key)
    while True:
        resolved, log = _open_job(config, state)
        try:
            return run_controller(
                resolved, rules, sinks, ControllerOptions(**flags, **output_paths, key=key, http=http, state=log)
            )
        except JobAbandoned as error:
            print(f"psctl controller: {error} Starting the job again.", file=sys.stderr)
            sinks, rules = create_sinks(log_to), parse_stop_rules(*stop_specs)


def _open_job(config: RunConfig, state: str | None) -> tuple[RunConfig, WriteAheadLog | None]:
    """Select the job to continue, from the state file or else a checkpoint, and print the choice."""
    log = None if state is None else WriteAheadLog(Path(state), config)
    if log is None or log.is_new:
        try:
            config, notices = resolve_resume(config)
        except OSError as error:
            raise ConfigError(f"--checkpoint-dir: Cannot read the checkpoints: {error}") from None
    else:
        config, notices = (
            log.config,
            [f"Resuming the job from {state}. Servers and workers reconnect automatically."],
        )
    for line in notices:
        print(f"psctl controller: {line}", file=sys.stderr)
    return config, log


def add_to(app: typer.Typer) -> None:
    """Register the `controller` command."""
    app.command("controller", cls=SectionedCommand, help=CONTROLLER_HELP)(with_parameters(controller, options()))
