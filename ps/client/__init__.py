"""What a training script holds: calls of one worker, plain and async, and readers."""

from __future__ import annotations

from typing import Any


def __getattr__(name: str) -> Any:
    """`run_client`, which stood here before there was a folder."""
    if name != "run_client":
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
    from ps.client.run_worker import run_client

    return run_client
