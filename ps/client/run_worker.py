"""Running a training function as a worker."""

from __future__ import annotations

import traceback
from collections.abc import Callable
from typing import Any

from ps.client.client import Client
from ps.worker.io.clock_and_network import Driver
from ps.worker.runtime import Worker


def run_client(port: Driver, job: bytes, rank: int, train: Callable[[Client], Any]) -> Any:
    """Join as `rank`, run `train(client)` and leave. An exception in `train` fails the job and is re-raised."""
    client = Client(Worker(port, job, rank))
    try:
        result = train(client)
    except BaseException as error:  # includes SystemExit, so that other workers never wait for this one
        client.close(traceback.format_exc())
        error.add_note(f"(raised in worker {rank} at clock {client.clock})")
        raise
    client.close()
    return result
