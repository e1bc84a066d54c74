"""What an engine is."""

from __future__ import annotations

import argparse
import codecs
import os
import shlex
import socket
import sys
from collections.abc import Mapping, Sequence
from typing import Any, NamedTuple, Protocol

from ps.control.addresses import DIAL_S, split_address
from ps.errors import ConfigError

THERE = (
    sys.executable,
    "-P",
    "-m",
    "ps.launch.engines.remote_exec",
)  # every host has the same Python, at the same place


class Asked(NamedTuple):
    """What the flags of a run say to its engine."""

    hosts: str | None
    args: str | None
    workers: int


class Engine(Protocol):
    """Hosts, and how a program is started there."""

    @property
    def hosts(self) -> Sequence[str]:
        """By name; one that stands there twice gets twice as many processes."""

    def command(self, host: str) -> list[str]:
        """Runs `THERE` on that host. Input, output and exit code are passed on, and nothing else is printed."""

    def close(self) -> None:
        """The run is over."""


def host_of(engine: Engine, number: int) -> str:
    """Where the worker or server of this number runs: they are dealt out in order, so server i is beside worker i."""
    return engine.hosts[number % len(engine.hosts)]


def listed(given: str | None, default: str | None = None) -> list[str]:
    """The hosts of `--hosts`: names with commas between, or a file with one a line, as mpirun has it. default: a file
    that a scheduler has made. Raises: ConfigError."""
    if given is None and default is None:
        raise ConfigError("--hosts: expected the machines for this run, as h1,h2 or a file with one a line; got none")
    names: list[str] = []
    text = given or ""
    if given is None or "/" in given or os.path.isfile(given):
        try:
            with open(path := given or default or "", "rb") as file:
                raw = file.read()
        except OSError as error:
            raise ConfigError(f"--hosts: expected names or a file, got {path!r} ({error.strerror})") from None
        encoding = "utf-16" if raw.startswith((codecs.BOM_UTF16_LE, codecs.BOM_UTF16_BE)) else "utf-8-sig"
        text = raw.decode(encoding, errors="replace")  # comments may use a legacy encoding
    for entry in (entry for line in text.splitlines() for entry in line.partition("#")[0].split(",")):
        name, *rest = entry.split() or [""]
        slots = [word.removeprefix("slots=") for word in rest if not word.startswith(("max_slots=", "max-slots="))]
        if not name:
            continue
        valid_slots = len(slots) <= 1 and all(count.isdecimal() and int(count) > 0 for count in slots)
        if name.startswith("-") or not name.isprintable() or not valid_slots:
            raise ConfigError(f"--hosts: expected lines like `h1` or `h1 slots=4`, got {entry.strip()!r}")
        names += [name] * int(slots[0] if slots else 1)
    if not names:
        raise ConfigError("--hosts: expected at least one name, got none")
    return names


def words(flags: str | None) -> list[str]:
    """Those of `--engine-args`. Raises: ConfigError."""
    try:
        return shlex.split(flags or "")
    except ValueError as error:
        raise ConfigError(f"--engine-args: expected flags as in a shell, got {flags!r} ({error})") from None


def check_reached(flag: str, address: str) -> None:
    """Frameworks would try for minutes, and say much. Raises: ConfigError where nobody answers."""
    host, port = split_address("--engine-args", address)
    try:
        socket.create_connection((host, port), DIAL_S).close()
    except OSError as error:
        raise ConfigError(f"{flag}: expected a cluster at {address}, got: {error}") from None


def flags_of(text: str | None, known: Mapping[str, Any]) -> dict[str, Any]:
    """Those of `--engine-args` for an engine that has no command of its own. known: by name, with what holds without
    them. Raises: ConfigError."""
    parser = argparse.ArgumentParser(add_help=False, exit_on_error=False, allow_abbrev=False)
    for name, default in known.items():
        if isinstance(default, list):
            parser.add_argument(f"--{name}", action="append", default=default, dest=name)
        else:
            parser.add_argument(f"--{name}", type=type(default), default=default, dest=name)
    try:
        found, rest = parser.parse_known_args(words(text))
    except argparse.ArgumentError as error:
        raise ConfigError(f"--engine-args: {error}") from None
    if rest:
        raise ConfigError(f"--engine-args: expected --{', --'.join(known)}, got {rest[0]!r}")
    return vars(found)
