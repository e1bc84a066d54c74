"""`psctl controller`: the controller of a cluster whose servers and workers are started by others."""

from __future__ import annotations

import inspect
import sys
from pathlib import Path
from typing import Any

import typer

from ps.cli.common import PORT, one_line, parameter, with_parameters
from ps.cli.flags import checked_http, file_option, http_option, key_option, log_to_option, text_option, with_file
from ps.cli.help_sections import SectionedCommand
from ps.cli.run import config_options, rule_options
from ps.control.addresses import check_reach
from ps.controller.checkpoint_io import goes_on
from ps.controller.rpc.wal import EventLog
from ps.errors import ConfigError
from ps.launch.config_file import ControllerFile
from ps.launch.controller import ControllerOptions, run_controller
from ps.launch.options import LOG_DIR, checked_config, naming_lines, rules_of
from ps.launch.save import check_target
from ps.launch.sinks import LOG_TO, sinks_of
from ps.transport.key import key_in

CONTROLLER_HELP = """Run the controller of a cluster until its job is over.

Servers and workers are started by you, `psctl server` and `psctl worker`, on this machine or others. Exit code 0, or 1
when the job failed. Ctrl-C or SIGTERM ends the job: workers finish their clock; a second one ends it at once. With
--state only Ctrl-C does: after a crash or SIGTERM the same command goes on with the run.

--workers 2:6 begins with 2; others may join, up to 6, and leave. --servers 2:4 spreads the values over 2 to 4 machines:
they move to each that comes, and away from those that go.

\b
Example:
  psctl controller --servers 1 --workers 2 --consistency ssp:staleness=3 &
  psctl server --controller 127.0.0.1:7070 &
  psctl worker --controller 127.0.0.1:7070 train.py &
  psctl worker --controller 127.0.0.1:7070 train.py
"""


def options() -> list[inspect.Parameter]:
    """The flags: where it listens, then those of a run."""
    return [
        parameter("host", str, typer.Option("127.0.0.1", metavar="HOST", help="Where it listens.")),
        parameter("port", int, typer.Option(PORT, metavar="PORT", min=0, max=65535, help="0: any free one.")),
        parameter(
            "insecure", bool, typer.Option(False, "--insecure", help="Trust everybody in the network that reaches it.")
        ),
        key_option(),
        file_option(),
        *config_options(),
        *rule_options(),
        text_option("save", "FILE", "Write the values there at the end of the job (safetensors)."),
        text_option("state", "FILE", "Outlive this process: the same command goes on with the run, from this file."),
        http_option("A page that shows the job, and metrics for Prometheus, at this address"),
        text_option("log_dir", "DIR", f"For a folder of logs. [default: {LOG_DIR}]"),
        log_to_option(),
        parameter("quiet", bool, typer.Option(False, "--quiet", help="No progress.")),
    ]


@one_line("controller")
def controller(**given: Any) -> int:
    """Checks the flags and runs it."""
    options, places = with_file(given, ControllerFile)
    own = {name: options.pop(name) for name in ("save", "log_dir") if name in options}
    state = options.pop("state", None)
    stops = [options.pop(name, None) for name in ("stop_after", "stop_when", "patience")]
    log_to = options.pop("log_to", LOG_TO)
    with naming_lines(places):
        sinks = sinks_of(log_to)
        key = key_in(options.pop("key", None))
        http = checked_http(options.pop("http", None), given["insecure"], key)
        checked, rules = checked_config(options, ranges=True), rules_of(*stops)
        if own.get("save") is not None:
            check_target(own["save"])
    check_reach("--host", given["host"], given.pop("insecure"), key)
    log = None if state is None else EventLog(Path(state), checked)
    if log is None or log.is_new:
        try:
            checked, said = goes_on(checked)
        except OSError as error:
            raise ConfigError(f"--checkpoint-dir: expected a place that can be read, got {error}") from None
    else:
        checked, said = (
            log.config,
            [f"goes on with the run of {state}; servers and workers come back by themselves"],
        )
    for line in said:
        print(f"psctl controller: {line}", file=sys.stderr)
    return run_controller(checked, rules, sinks, ControllerOptions(**given, **own, key=key, http=http, state=log))


def add_to(app: typer.Typer) -> None:
    """Adds the command."""
    app.command("controller", cls=SectionedCommand, help=CONTROLLER_HELP)(with_parameters(controller, options()))
