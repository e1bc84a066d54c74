"""Entry point of `psctl`: loads the requested subcommand and reports usage errors in one line."""

from __future__ import annotations

import importlib
import sys
from typing import Any

import typer
from typer.core import TyperGroup

import ps
from ps.control.closed_stdio import open_standard_streams
from ps.launch.gc_freeze import freeze_allocations

# Subcommand name -> module that registers it. To add a subcommand, write its module and list it here.
COMMANDS = {
    "run": "ps.cli.run",
    "torchrun": "ps.cli.torchrun",
    "controller": "ps.cli.controller",
    "server": "ps.cli.server",
    "worker": "ps.cli.worker",
    "submit": "ps.cli.submit",
    "status": "ps.cli.status",
    "stop": "ps.cli.stop",
    "checkpoints": "ps.cli.checkpoints",
    "replay": "ps.cli.replay",
    "doctor": "ps.cli.doctor",
    "key": "ps.cli.key",
    "sweep": "ps.cli.sweep",
    "profile": "ps.cli.profile",
    "simulate": "ps.cli.simulate",
    "recommend": "ps.cli.recommend",
    "report": "ps.cli.report",
    "trace": "ps.cli.trace",
}


class LazyGroup(TyperGroup):
    """A command group that imports each subcommand's module on first use."""

    def list_commands(self, ctx: Any) -> list[str]:
        return list(COMMANDS)

    def get_command(self, ctx: Any, cmd_name: str) -> Any:
        if cmd_name not in COMMANDS:
            return None
        subapp = typer.Typer(add_completion=False, rich_markup_mode=None)
        importlib.import_module(COMMANDS[cmd_name]).add_to(subapp)
        command = typer.main.get_command(subapp)
        command.name = cmd_name
        command.short_help = (command.help or "").partition("\n")[0]  # Click truncates the summaries that it derives
        return command


app = typer.Typer(cls=LazyGroup, add_completion=False, rich_markup_mode=None, no_args_is_help=False)


def _print_version(requested: bool) -> None:
    if requested:
        typer.echo(f"psctl {ps.__version__}")
        raise typer.Exit


@app.callback()
def _psctl(
    version: bool = typer.Option(False, "--version", callback=_print_version, is_eager=True, help="Print the version."),
) -> None:
    """Run and manage ps, a parameter server for training on heterogeneous or low-bandwidth clusters.

    Run `psctl COMMAND --help` for details on a command.
    """


def _preload_command(argv: list[str]) -> None:
    """Import the requested subcommand's modules and exempt them from garbage collection, which speeds up exit."""
    if argv and argv[0] in COMMANDS:
        with freeze_allocations():
            importlib.import_module(COMMANDS[argv[0]])


def main(argv: list[str] | None = None) -> None:
    """Run `psctl` and exit with the subcommand's exit code, or with code 2 after a usage error."""
    open_standard_streams()
    is_console_script = argv is None
    argv = sys.argv[1:] if argv is None else argv
    try:
        if is_console_script:
            _preload_command(argv)
        code = typer.main.get_command(app)(args=argv, prog_name="psctl", standalone_mode=False)
    except (typer.Abort, KeyboardInterrupt):
        sys.exit(130)
    except Exception as error:
        # The usage error class differs between Typer releases, so recognize it by its `format_message` method.
        format_message = getattr(error, "format_message", None)
        if format_message is None:
            raise
        path = f"psctl {argv[0]}" if argv and argv[0] in COMMANDS else "psctl"
        text = str(format_message()).rstrip(".").replace("\n", " ")
        print(f"{path}: {text}; see {path} --help", file=sys.stderr)
        sys.exit(2)
    sys.exit(code or 0)


if __name__ == "__main__":
    main()
