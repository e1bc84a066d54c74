"""Run options from a TOML file: the same names as flags, with the line of whatever is wrong in it."""

from __future__ import annotations

import re
import tomllib
from collections.abc import Iterable, Sequence
from difflib import get_close_matches
from typing import Annotated, Any

from pydantic import BaseModel, Field, ValidationError

from ps import files
from ps.cluster.colocated import COLOCATED
from ps.config import ParameterRule, RunConfig
from ps.errors import ConfigError
from ps.plugins import describe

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


class ControllerFile(_JobFile, frozen=True, extra="forbid"):
    """What a file for `psctl controller` may say."""

    state: str | None = None


class RunFile(_JobFile, frozen=True, extra="forbid"):
    """What a file for `psctl run` may say. Paths are taken as in flags: from the current folder."""

    record: str | None = None
    evaluator: str | None = None
    max_restarts: Annotated[int, Field(ge=0)] = 0
    on: str | None = None
    hosts: str | None = None
    engine_args: str | None = None
    page: bool | None = None


class ServerFile(BaseModel, frozen=True, extra="forbid"):
    """What a file for `psctl server` may say."""

    controller: str | None = None
    listen: str | None = None
    advertise: str | None = None
    processes: Annotated[int, Field(ge=1)] | None = None
    insecure: bool | None = None
    key: str | None = None
    http: str | None = None


class WorkerFile(BaseModel, frozen=True, extra="forbid"):
    """What a file for `psctl worker` may say."""

    controller: str | None = None
    directory: str | None = None
    log_dir: str | None = None
    key: str | None = None
    http: str | None = None


def read_file(path: str, kind: type[BaseModel]) -> tuple[dict[str, Any], dict[str, str]]:
    """What the file says, types and ranges checked, and where it says that: name -> "FILE:LINE".

    Whether plug-ins and files that it names exist is for those to find out who use them.
    Raises: ConfigError with the line.
    """
    source = read_text(path)
    try:
        document = tomllib.loads(source)
    except tomllib.TOMLDecodeError as error:
        raise ConfigError(no_toml(path, source, str(error))) from None
    lines = key_lines(source)
    options, places = dict[str, Any](), dict[str, str]()
    for key, value in document.items():
        name, place = STORED_NAMES.get(key, key), f"{path}:{lines[key]}"
        if (wrong := mistake(key, value, kind)) is not None:
            raise ConfigError(f"{place}: {wrong}")
        if name in options:
            raise ConfigError(f"{place}: {key}: This option is already set at {places[name]}. Remove one of the keys.")
        options[name], places[name] = value, place
    return options, places


def mistake(name: str, value: Any, kind: type[BaseModel]) -> str | None:
    """`field: expected ..., got ...`, or None when it holds. No field looks at another, so each is checked alone."""
    field = STORED_NAMES.get(name, name)
    keys = [*kind.model_fields, *(key for key, stored in STORED_NAMES.items() if stored in kind.model_fields)]
    if name not in keys:
        return unknown_key((name,), keys, (), "table" if _has_table(value) else "key")
    if name == "parameters" and isinstance(value, list):
        value = tuple(value)
    elif _has_table(value):
        return f"{name}: expected one value, {name} = ..., got a table; tables have no meaning here"
    if name == "servers" and value == COLOCATED:
        return None
    try:
        kind.model_validate({field: value}, strict=True)  # a file has types: "2" is no number
    except ValidationError as error:
        extra = [item["loc"] for item in error.errors() if item["type"] == "extra_forbidden"]
        if extra:
            return unknown_key(extra[0], ParameterRule.model_fields, keys)
        return describe(error).replace(field, name, 1)
    return None


def key_lines(source: str) -> dict[str, int]:
    """The line, from 1, where each key or table of the top level begins. The source is TOML.

    A statement is the fewest lines that are TOML by themselves; so what looks like a key in a text is none.
    """
    rows, first, found = source.split("\n"), 0, dict[str, int]()
    for last in range(1, len(rows) + 1):
        try:
            statement = tomllib.loads("\n".join(rows[first:last]))
        except tomllib.TOMLDecodeError:
            continue
        for name in statement:
            found.setdefault(name, first + 1)
        first = last
    return found


def _has_table(value: Any) -> bool:
    return isinstance(value, dict) or (isinstance(value, list) and any(map(_has_table, value)))


def read_text(path: str) -> str:
    """Raises: ConfigError unless it is a file of text."""
    return files.read_text(path, "TOML")


def unknown_key(place: Sequence[int | str], known: Iterable[str], top: Iterable[str], what: str = "key") -> str:
    """`field: expected ..., got ...` of a key that its table does not know. In TOML all that follows a [table] belongs
    to it, so a key of the top level that somebody adds at the end is one of these."""
    field, name, names = ".".join(map(str, place)), str(place[-1]), sorted(known)
    if len(place) > 1 and name in top:
        return f"{field}: expected {name} above the first [table] of the file, got it below [{place[0]}]; move it up"
    near = get_close_matches(name.replace("-", "_"), names, 1)
    return (
        f"{field}: expected {f'{near[0]}, or another' if near else 'one'} of {', '.join(names)}, got an unknown {what}"
    )


def no_toml(path: str, source: str, words: str) -> str:
    """What is wrong with a file that is no TOML, with the position that the parser names."""
    found = re.fullmatch(r"(.*) \(at line (\d+), column (\d+)\)", words, re.DOTALL)
    rows = source.split("\n")
    if found is not None:
        at = rows[int(found[2]) - 1][int(found[3]) - 1 :][:1]
        odd = f" at {at!r}, U+{ord(at):04X}" if at and not at.isascii() else ""  # a no-break space, curly quotes
        return f"{path}:{found[2]}:{found[3]}: expected TOML, got none: {found[1]}{odd}"
    words = words.removesuffix(" (at end of document)")
    return f"{path}:{len(rows)}:{len(rows[-1]) + 1}: expected TOML, got none: {words}"
