"""Parsing of host:port addresses, and checks of whether they are reachable from other hosts."""

from __future__ import annotations

import ipaddress
import socket

from ps.errors import ConfigError
from ps.transport.key import Key

CONNECT_TIMEOUT_S = 2.0  # connection timeout per resolved address


def split_address(flag: str, address: str) -> tuple[str, int]:
    """Split host:port into a host without IPv6 brackets and a port.

    Raises ConfigError, naming `flag`, if it is malformed.
    """
    host, _, port = address.rpartition(":")
    if not (host and port.isdecimal() and int(port[:6]) < 1 << 16):
        raise ConfigError(f"{flag}: expected host:port, got {address!r}")
    return host.removeprefix("[").removesuffix("]"), int(port)


def join_address(host: str, port: int) -> str:
    """Format a host and port as host:port, with brackets around an IPv6 address."""
    return f"[{host}]:{port}" if ":" in host else f"{host}:{port}"


def is_loopback(host: str) -> bool:
    """Return whether `host` is a loopback address or "localhost". Other names are not resolved and count as remote."""
    try:
        return ipaddress.ip_address(host).is_loopback
    except ValueError:
        return host == "localhost"


def is_wildcard(host: str) -> bool:
    """Return whether `host` is a wildcard address, which can be bound but not connected to."""
    try:
        return ipaddress.ip_address(host).is_unspecified
    except ValueError:
        return host == "*"


def check_exposure(flag: str, host: str, insecure: bool | None, key: Key | None) -> None:
    """Refuse to listen on a non-loopback address unless there is a cluster key or `--insecure` was passed.

    Args:
        flag: The option to name in the error.
        insecure: The value of `--insecure`, or None if the command has no such flag.

    Raises:
        ConfigError: Other hosts could connect without authentication.
    """
    if key is None and not insecure and not is_loopback(host):
        trust = "" if insecure is None else " On a trusted network, you can pass --insecure instead."
        raise ConfigError(
            f"{flag}: Listening on {host!r} requires a cluster key, because other hosts can reach that address. "
            "Use a loopback address such as 127.0.0.1, or create a key with `psctl key FILE` and set --key FILE or "
            f"PS_KEY on every host.{trust}"
        )


def find_listening_address(host: str, port: int) -> str | None:
    """Return the first IP address of `host` that accepts a connection on `port`, or None.

    A name may resolve to both IPv4 and IPv6 addresses while the server listens on only one. Each is tried in turn.
    """
    try:
        with socket.create_connection((host, port), CONNECT_TIMEOUT_S) as connection:
            return str(connection.getpeername()[0])
    except (OSError, UnicodeError):  # UnicodeError means an invalid host name
        return None
