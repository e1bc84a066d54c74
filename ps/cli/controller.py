"""`psctl controller`: run a controller for servers and workers that are started separately."""

from __future__ import annotations

import inspect
import sys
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
from ps.cli.run import config_options, evaluator_option, restarts_option, stop_rule_options
from ps.control.addresses import check_exposure
from ps.launch.config_file import ControllerFile
from ps.launch.controller import Attempt, run_controller
from ps.launch.job.restarts import select_start
from ps.launch.options import LOG_DIR, ControllerOptions, locate_errors, parse_stop_rules, validate_job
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
        evaluator_option(),
        restarts_option(
            "How often to restart the job from its checkpoint after a server crash, with servers and workers that you "
            "start again."
        ),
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
    own = {name: options.pop(name) for name in ("save", "log_dir", "evaluator", "max_restarts") if name in options}
    state, log_to = options.pop("state", None), options.pop("log_to", DEFAULT_SINKS)
    stop_specs = [options.pop(name, None) for name in ("stop_after", "stop_when", "patience")]
    with locate_errors(locations):
        key = key_in(options.pop("key", None))
        http = validate_http(options.pop("http", None), flags["insecure"], key)
        requested = validate_job(options, own.get("save"), own.get("evaluator"), own.get("max_restarts"))
    check_exposure("--host", flags["host"], flags.pop("insecure"), key)

    def open_attempt(resume: str | None) -> Attempt:
        with locate_errors(locations):
            rules, sinks = parse_stop_rules(*stop_specs), create_sinks(log_to)
        config, log, notices = select_start(requested, state, resume, may_recover=True)
        for line in notices:
            print(f"psctl controller: {line}", file=sys.stderr)
        return config, rules, sinks, ControllerOptions(**flags, **own, key=key, http=http, state=log)

    return run_controller(*open_attempt(None), open_attempt)


def add_to(app: typer.Typer) -> None:
    """Register the `controller` command."""
    app.command("controller", cls=SectionedCommand, help=CONTROLLER_HELP)(with_parameters(controller, options()))
