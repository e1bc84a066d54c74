"""The address that a server announces to workers, from `--advertise HOST[:PORT]`."""

from __future__ import annotations

import ipaddress

from ps.control.addresses import is_wildcard, join_address, split_address
from ps.errors import ConfigError


def split_advertised(advertise: str) -> tuple[str, int]:
    """Split HOST[:PORT] into a host and a port, which is 0 if omitted. Raises ConfigError if it cannot be dialed."""
    host, port = advertise.removeprefix("[").removesuffix("]"), 0
    if ":" in host and not _is_ipv6(host):
        host, port = split_address("--advertise", advertise)
    if not host or is_wildcard(host) or (":" in host and not _is_ipv6(host)):
        raise ConfigError(f"--advertise: expected HOST or HOST:PORT that workers can connect to, got {advertise!r}")
    return host, port


def advertised_endpoint(advertise: str, bound: str) -> str:
    """Return the endpoint that workers dial, given the one that the server has bound."""
    if not advertise:
        return bound
    host, port = split_advertised(advertise)
    return f"tcp://{join_address(host, port or split_address('--listen', bound)[1])}"


def _is_ipv6(host: str) -> bool:
    try:
        ipaddress.IPv6Address(host)
    except ValueError:
        return False
    return True
