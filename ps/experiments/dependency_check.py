"""A check for the optional `experiments` dependencies, which training itself does not need."""

from __future__ import annotations

from importlib.util import find_spec

from ps.errors import ConfigError


def require_packages(*packages: str) -> None:
    """Raise ConfigError with installation instructions if any of the packages is missing."""
    for package in packages:
        if find_spec(package) is None:
            raise ConfigError(f"The {package} package is not installed. Run: pip install 'paramserver[experiments]'")
