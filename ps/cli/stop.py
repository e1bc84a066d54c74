"""`psctl stop`: ask a controller to stop its job."""

from __future__ import annotations

import typer

from ps.cli.common import CONTROLLER_HELP, key_flag, report_errors
from ps.control.admin_client import ask_stop
from ps.transport.key import key_in


@report_errors("stop")
def stop(
    controller: str = typer.Argument(
        ..., envvar="PS_CONTROLLER", metavar="HOST:PORT", help=CONTROLLER_HELP, show_default=False, show_envvar=False
    ),
    key: str = key_flag(),
    reason: str = typer.Option("psctl stop", metavar="TEXT", help="Stop reason to report to all processes."),
) -> int:
    """Stop a running job gracefully.

    Workers finish their current clock, then all processes exit. A job that is already stopping keeps its original
    reason. Exits with code 1 if the controller is unreachable.
    """
    ask_stop(controller, reason, key=key_in(key))
    return 0


def add_to(app: typer.Typer) -> None:
    """Register the `stop` command."""
    app.command("stop")(stop)
