"""The script side of the test harness: events, gates and results. Imported by scripts, never by pytest."""

from __future__ import annotations

import os
import select
import sys
from collections.abc import Callable
from pathlib import Path
from typing import Any

import numpy as np

FOLDER = Path(sys.argv[1])
POLL_S = 0.1


def send_event(*fields: object) -> None:
    """Send an event to the test as one atomic line."""
    fd = os.open(FOLDER / "events", os.O_WRONLY)
    os.write(fd, (" ".join(map(str, fields)) + "\n").encode())
    os.close(fd)


def wait_at_gate(gate: str, meanwhile: Callable[[], None] | None = None) -> None:
    """Block until the test opens `gate`, calling `meanwhile` periodically."""
    fd = os.open(FOLDER / f"gate-{gate}", os.O_RDONLY)
    while meanwhile is not None and not select.select([fd], [], [], POLL_S)[0]:
        meanwhile()
    os.read(fd, 1)
    os.close(fd)


def save_result(name: str, **arrays: np.ndarray[Any, Any]) -> None:
    """Save arrays for the test to load."""
    np.savez(FOLDER / f"{name}.npz", **arrays)  # type: ignore[arg-type]
