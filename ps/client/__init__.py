"""The API that training scripts call: the worker client, its async wrapper and the read-only client."""

from __future__ import annotations

from typing import Any


def __getattr__(name: str) -> Any:
    """Export `run_client` lazily, so that importing this package does not load the worker."""
    if name != "run_client":
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
    from ps.client.run_worker import run_client

    return run_client
