"""Flags shared by several subcommands, and merging of flags with a `--config` file."""

from __future__ import annotations

import inspect
from typing import Any

import typer
from pydantic import BaseModel

from ps.cli.common import key_flag, make_parameter
from ps.control.addresses import check_exposure, split_address
from ps.control.admin_client import check_address
from ps.errors import ConfigError
from ps.launch.config_file import read_config_file
from ps.launch.sinks import DEFAULT_SINKS, SINKS
from ps.transport.key import Key

ADDRESS_METAVAR = "HOST:PORT"
CONTROLLER_HELP = "Address of the controller. Defaults to $PS_CONTROLLER."


def text_option(name: str, metavar: str, help: str) -> inspect.Parameter:
    """Build an optional string flag that defaults to None."""
    flag = f"--{name.replace('_', '-')}"
    return make_parameter(name, str | None, typer.Option(None, flag, metavar=metavar, help=help, show_default=False))


def config_file_option() -> inspect.Parameter:
    """Build the `--config` flag."""
    return text_option(
        "config", "FILE", "Read options from a TOML file. Keys are flag names with _ for -. Flags override the file."
    )


def log_to_option() -> inspect.Parameter:
    """Build the `--log-to` flag."""
    return text_option(
        "log_to", "SINK,...", f"Destinations for logged metrics: {', '.join(SINKS)}. [default: {DEFAULT_SINKS}]"
    )


def merge_config_file(arguments: dict[str, Any], schema: type[BaseModel]) -> tuple[dict[str, Any], dict[str, str]]:
    """Merge command-line flags with the `--config` file. Flags take precedence.

    Args:
        arguments: Parsed command line. `config` and the fields of `schema` are removed from it.
        schema: Model that defines the keys allowed in the file.

    Returns:
        The merged options, and the "FILE:LINE" location of each option that came from the file.

    Raises:
        ConfigError: The file is invalid. The message includes the line number.
    """
    path = arguments.pop("config")
    options, locations = ({}, {}) if path is None else read_config_file(path, schema)
    flags = {name: text for name in schema.model_fields if (text := arguments.pop(name, None)) is not None}
    return {**options, **flags}, {name: location for name, location in locations.items() if name not in flags}


def controller_option() -> inspect.Parameter:
    """Build the `--controller` flag."""
    option = typer.Option(
        None,
        "--controller",
        envvar="PS_CONTROLLER",
        metavar=ADDRESS_METAVAR,
        help=CONTROLLER_HELP,
        show_envvar=False,
        show_default=False,
    )
    return make_parameter("controller", str | None, option)


def key_option() -> inspect.Parameter:
    """Build the `--key` flag."""
    return make_parameter("key", str | None, key_flag())


def http_option(
    description: str = "Serve Prometheus metrics and the /alive and /ready probes at this address",
) -> inspect.Parameter:
    """Build the `--http` flag."""
    return text_option("http", ADDRESS_METAVAR, f"{description}. Port 0 picks a free port.")


def validate_http(address: str | None, insecure: bool | None, key: Key | None) -> str | None:
    """Return the `--http` address. Raise ConfigError if it is malformed or would be exposed without a key."""
    if address is not None:
        check_exposure("--http", split_address("--http", address)[0], insecure, key)
    return address


def require_controller(address: str | None) -> str:
    """Return the controller's address. Raise ConfigError if it is missing or malformed."""
    if address is None:
        raise ConfigError("--controller: No controller address. Pass --controller HOST:PORT or set PS_CONTROLLER.")
    return check_address("--controller", address)
