"""Parsing and validation of TOML `--config` files, with line numbers in error messages."""

from __future__ import annotations

import re
import tomllib
from collections.abc import Iterable, Sequence
from difflib import get_close_matches
from typing import Annotated, Any

from pydantic import BaseModel, Field, ValidationError

from ps import files
from ps.cluster.colocated_server_counts import COLOCATED
from ps.config import ParameterRule, RunConfig
from ps.errors import ConfigError
from ps.plugins import format_validation_error

# Stored option name -> its primary spelling in flags and config files. Both spellings are accepted.
PRIMARY_NAMES = {"page": "dashboard", "parts": "pipeline_stages"}
STORED_NAMES = {primary: stored for stored, primary in PRIMARY_NAMES.items()}


def flag_names(name: str) -> list[str]:
    """Return the command-line flags that set the stored option `name`, primary spelling first."""
    spellings = [PRIMARY_NAMES[name], name] if name in PRIMARY_NAMES else [name]
    return [f"--{spelling.replace('_', '-')}" for spelling in spellings]


class _JobFile(RunConfig, frozen=True, extra="forbid"):
    stop_after: str | None = None
    stop_when: str | None = None
    patience: str | None = None
    save: str | None = None
    log_dir: str | None = None
    log_to: str | None = None
    key: str | None = None
    http: str | None = None
    state: str | None = None
    evaluator: str | None = None
    max_restarts: Annotated[int, Field(ge=0)] | None = None


class ControllerFile(_JobFile, frozen=True, extra="forbid"):
    """Schema of a config file for `psctl controller`."""


class RunFile(_JobFile, frozen=True, extra="forbid"):
    """Schema of a config file for `psctl run`. Paths are relative to the working directory, not to the file."""

    record: str | None = None
    on: str | None = None
    hosts: str | None = None
    engine_args: str | None = None
    env: list[str] | None = None
    page: bool | None = None


class ServerFile(BaseModel, frozen=True, extra="forbid"):
    """Schema of a config file for `psctl server`."""

    controller: str | None = None
    listen: str | None = None
    advertise: str | None = None
    processes: Annotated[int, Field(ge=1)] | None = None
    insecure: bool | None = None
    key: str | None = None
    http: str | None = None


class WorkerFile(BaseModel, frozen=True, extra="forbid"):
    """Schema of a config file for `psctl worker`."""

    controller: str | None = None
    directory: str | None = None
    log_dir: str | None = None
    key: str | None = None
    http: str | None = None


def read_config_file(path: str, schema: type[BaseModel]) -> tuple[dict[str, Any], dict[str, str]]:
    """Read a config file and validate its keys, types and ranges.

    Plug-ins and paths named in the file are not checked here.

    Returns:
        The options and their "FILE:LINE" locations, both keyed by stored option name.

    Raises:
        ConfigError: The file is unreadable or invalid. The message includes the location.
    """
    source = read_text(path)
    try:
        document = tomllib.loads(source)
    except tomllib.TOMLDecodeError as error:
        raise ConfigError(format_toml_error(path, source, str(error))) from None
    lines = key_lines(source)
    options, locations = dict[str, Any](), dict[str, str]()
    for key, value in document.items():
        name, location = STORED_NAMES.get(key, key), f"{path}:{lines[key]}"
        if (problem := validate_entry(key, value, schema)) is not None:
            raise ConfigError(f"{location}: {problem}")
        if name in options:
            raise ConfigError(
                f"{location}: {key}: This option is already set at {locations[name]}. Remove one of the keys."
            )
        options[name], locations[name] = value, location
    return options, locations


def validate_entry(name: str, value: Any, schema: type[BaseModel]) -> str | None:
    """Validate one config entry in isolation and return an error message, or None if it is valid."""
    field = STORED_NAMES.get(name, name)
    keys = [*schema.model_fields, *(key for key, stored in STORED_NAMES.items() if stored in schema.model_fields)]
    if name not in keys:
        return format_unknown_key((name,), keys, (), "table" if _has_table(value) else "key")
    if name == "parameters" and isinstance(value, list):
        value = tuple(value)
    elif _has_table(value):
        return f"{name}: expected one value, {name} = ..., got a table; remove the table"
    is_range = name in ("servers", "workers") and isinstance(value, str) and ":" in value  # validated with the job
    if is_range or (name == "servers" and value == COLOCATED):
        return None
    try:
        schema.model_validate({field: value}, strict=True)  # TOML is typed, so reject "2" for a number
    except ValidationError as error:
        extra = [item["loc"] for item in error.errors() if item["type"] == "extra_forbidden"]
        if extra:
            return format_unknown_key(extra[0], ParameterRule.model_fields, keys)
        return format_validation_error(error).replace(field, name, 1)
    return None


def key_lines(source: str) -> dict[str, int]:
    """Return the 1-based line on which each top-level key or table of a valid TOML document starts.

    Each statement is found as the shortest run of lines that parses on its own, so text inside a multi-line string is
    never mistaken for a key.
    """
    rows, first, line_numbers = source.split("\n"), 0, dict[str, int]()
    for last in range(1, len(rows) + 1):
        try:
            statement = tomllib.loads("\n".join(rows[first:last]))
        except tomllib.TOMLDecodeError:
            continue
        for name in statement:
            line_numbers.setdefault(name, first + 1)
        first = last
    return line_numbers


def _has_table(value: Any) -> bool:
    return isinstance(value, dict) or (isinstance(value, list) and any(map(_has_table, value)))


def read_text(path: str) -> str:
    """Return the contents of a TOML file. Raise ConfigError if it cannot be read as text."""
    return files.read_text(path, "TOML")


def format_unknown_key(
    key_path: Sequence[int | str], known: Iterable[str], top_level_keys: Iterable[str], entry_type: str = "key"
) -> str:
    """Return the error message for an unknown key, with a suggestion if a known key is similar.

    In TOML, everything after a [table] header belongs to that table. A top-level key appended to the end of a file
    therefore looks unknown, and gets a specific hint.
    """
    field, name, names = ".".join(map(str, key_path)), str(key_path[-1]), sorted(known)
    if len(key_path) > 1 and name in top_level_keys:
        return f"{field}: expected {name} above the first [table] of the file, got it below [{key_path[0]}]; move it up"
    similar = get_close_matches(name.replace("-", "_"), names, 1)
    choice = f"{similar[0]}, or another" if similar else "one"
    return f"{field}: expected {choice} of {', '.join(names)}, got an unknown {entry_type}"


def format_toml_error(path: str, source: str, message: str) -> str:
    """Convert a TOML parser message into an error message that starts with FILE:LINE:COLUMN."""
    match = re.fullmatch(r"(.*) \(at line (\d+), column (\d+)\)", message, re.DOTALL)
    rows = source.split("\n")
    if match is not None:
        char = rows[int(match[2]) - 1][int(match[3]) - 1 :][:1]
        # such as a no-break space
        char_hint = f" at {char!r}, U+{ord(char):04X}" if char and not char.isascii() else ""
        return f"{path}:{match[2]}:{match[3]}: Invalid TOML: {match[1]}{char_hint}"
    message = message.removesuffix(" (at end of document)")
    return f"{path}:{len(rows)}:{len(rows[-1]) + 1}: Invalid TOML: {message}"
