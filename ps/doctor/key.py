"""Validation of the cluster's authentication key file."""

from __future__ import annotations

from ps.doctor.finding import Finding, ok, problem
from ps.errors import ConfigError
from ps.transport.key import Key, key_in


def check_key(path: str | None) -> tuple[Key | None, Finding]:
    """Load the key file, if any, and return the key with a finding. Raise ImportError if a dependency is missing."""
    try:
        key = key_in(path)
    except ConfigError as error:
        return None, problem("key", str(error).removeprefix("--key: ").rstrip("."), "check --key or PS_KEY")
    if key is None:
        return None, ok("key", "none in use: clusters are limited to loopback unless started with --insecure")
    return key, ok("key", f"{key.path} in use: peers are authenticated and traffic is encrypted")
