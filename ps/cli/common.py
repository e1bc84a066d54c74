"""Error reporting and Typer helpers shared by the subcommands."""

from __future__ import annotations

import inspect
import sys
from collections.abc import Callable
from contextlib import suppress
from functools import wraps
from itertools import takewhile
from pathlib import Path
from typing import Any, TypeVar

import typer
from typer.core import TyperCommand

from ps.errors import ConfigError, Error
from ps.transport.key import KEY_ENV

F = TypeVar("F", bound=Callable[..., int])

DEFAULT_PORT = 7070  # default controller port
KEY_HELP = "Cluster key file for authentication and encryption, created by psctl key. Defaults to $PS_KEY."
CONTROLLER_HELP = "Address of the controller. Defaults to $PS_CONTROLLER."


def report_errors(command: str) -> Callable[[F], F]:
    """Return a decorator that reports a command's `ps` errors as one line on stderr instead of a traceback.

    The decorated command returns exit code 2 for a ConfigError and 1 for any other `ps` error.
    """

    def decorate(function: F) -> F:
        @wraps(function)
        def wrapper(*args: Any, **kwargs: Any) -> int:
            try:
                return function(*args, **kwargs)
            except Error as error:
                print(f"psctl {command}: {error}".replace("\n", " "), file=sys.stderr)
                return 2 if isinstance(error, ConfigError) else 1

        return wrapper  # type: ignore[return-value]

    return decorate


class ScriptCommand(TyperCommand):
    """A command that takes a script with arguments and warns if its own flags appear among those arguments."""

    def parse_args(self, ctx: Any, args: list[str]) -> list[str]:
        rest = super().parse_args(ctx, args)
        self.warn_misplaced_flags(ctx)
        return rest

    def warn_misplaced_flags(self, ctx: Any) -> None:
        """Warn about `psctl` flags placed after the script, unless the script's source mentions the same flag."""
        script, args = ctx.params.get("script"), ctx.params.get("args") or ()
        if script is not None and not ctx.params.get("quiet"):
            own_flags = {flag for param in self.params for flag in param.opts if flag.startswith("--")}
            source = _read_source(script)
            passed_flags = (arg.partition("=")[0] for arg in takewhile(lambda arg: arg != "--", args))
            misplaced = [flag for flag in dict.fromkeys(passed_flags) if flag in own_flags and flag not in source]
            if misplaced:
                print(
                    f"{ctx.command_path}: Passing {', '.join(misplaced)} to {script}. Flags for {ctx.command_path} "
                    "must come before the script.",
                    file=sys.stderr,
                )


def _read_source(script: str) -> str:
    """Return the source of a script or of a module in the working directory, or "" if it cannot be read."""
    for path in (script, f"{script.replace('.', '/')}.py"):
        with suppress(OSError, ValueError):
            return Path(path).read_text(errors="replace")
    return ""


def make_parameter(name: str, kind: Any, default: Any) -> inspect.Parameter:
    """Build a keyword-only parameter for a generated command signature."""
    return inspect.Parameter(name, inspect.Parameter.KEYWORD_ONLY, default=default, annotation=kind)


def key_flag() -> Any:
    """Return the Typer option for `--key`."""
    return typer.Option(
        None, "--key", envvar=KEY_ENV, metavar="FILE", help=KEY_HELP, show_default=False, show_envvar=False
    )


def with_parameters(function: Callable[..., int], parameters: list[inspect.Parameter]) -> Callable[..., int]:
    """Replace a command function's signature, from which Typer derives the flags, and return the function."""
    function.__signature__ = inspect.Signature(parameters)  # type: ignore[attr-defined]
    function.__annotations__ = {param.name: param.annotation for param in parameters}
    return function
