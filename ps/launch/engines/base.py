"""The launcher backend interface, and parsing of `--hosts` and `--engine-args`."""

from __future__ import annotations

import argparse
import codecs
import os
import shlex
import socket
import sys
from collections.abc import Mapping, Sequence
from typing import Any, NamedTuple, Protocol

from ps.control.addresses import CONNECT_TIMEOUT_S, split_address
from ps.errors import ConfigError

# assumes the same Python path on every host
REMOTE_EXEC_COMMAND = (
    sys.executable,
    "-P",
    "-m",
    "ps.launch.engines.remote_exec",
)


class BackendRequest(NamedTuple):
    """The options that configure a launcher backend: `--hosts`, `--engine-args` and the worker count."""

    hosts: str | None
    args: str | None
    workers: int


class LauncherBackend(Protocol):
    """A launcher backend: a list of hosts and a way to start a program on each."""

    @property
    def hosts(self) -> Sequence[str]:
        """The host names. A host that is listed twice gets twice as many processes."""

    def command(self, host: str) -> list[str]:
        """Return a command that runs `remote_exec` on `host`.

        The command must forward stdin, stdout and the exit code, and print nothing of its own.
        """

    def close(self) -> None:
        """Release the backend's resources after the run."""


def assign_host(engine: LauncherBackend, number: int) -> str:
    """Return the host of a worker or server. Assignment is round-robin, so server i shares a host with worker i."""
    return engine.hosts[number % len(engine.hosts)]


def parse_hosts(spec: str | None, default: str | None = None) -> list[str]:
    """Parse `--hosts` into a list with one entry per slot.

    Args:
        spec: Comma-separated host names, or the path of an mpirun-style hosts file.
        default: Hosts file provided by a scheduler, used if `spec` is None.

    Raises:
        ConfigError: No hosts are listed, the file is unreadable, or an entry is malformed.
    """
    if spec is None and default is None:
        raise ConfigError("--hosts: This backend needs a host list. Pass h1,h2 or a file with one host per line.")
    names: list[str] = []
    text = spec or ""
    if spec is None or "/" in spec or os.path.isfile(spec):
        try:
            with open(path := spec or default or "", "rb") as file:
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


def split_engine_args(flags: str | None) -> list[str]:
    """Split `--engine-args` with shell quoting rules. Raise ConfigError if the quoting is invalid."""
    try:
        return shlex.split(flags or "")
    except ValueError as error:
        raise ConfigError(f"--engine-args: expected flags as in a shell, got {flags!r} ({error})") from None


def check_reachable(flag: str, address: str) -> None:
    """Raise ConfigError if `address` refuses connections. Ray and Spark would otherwise retry noisily for minutes."""
    host, port = split_address("--engine-args", address)
    try:
        socket.create_connection((host, port), CONNECT_TIMEOUT_S).close()
    except OSError as error:
        raise ConfigError(f"{flag}: Cannot connect to the cluster at {address}: {error}") from None


def parse_engine_args(text: str | None, defaults: Mapping[str, Any]) -> dict[str, Any]:
    """Parse `--engine-args` for a backend that defines its own flags.

    `defaults` maps each flag name to its default value; a list default makes the flag repeatable.

    Raises:
        ConfigError: A flag is unknown or has an invalid value.
    """
    parser = argparse.ArgumentParser(add_help=False, exit_on_error=False, allow_abbrev=False)
    for name, default in defaults.items():
        if isinstance(default, list):
            parser.add_argument(f"--{name}", action="append", default=default, dest=name)
        else:
            parser.add_argument(f"--{name}", type=type(default), default=default, dest=name)
    try:
        parsed, rest = parser.parse_known_args(split_engine_args(text))
    except argparse.ArgumentError as error:
        raise ConfigError(f"--engine-args: {error}") from None
    if rest:
        raise ConfigError(f"--engine-args: expected --{', --'.join(defaults)}, got {rest[0]!r}")
    return vars(parsed)
