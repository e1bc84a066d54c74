"""How fast the link to a server is: one buffer there and back."""

from __future__ import annotations

from dataclasses import replace
from functools import partial

import numpy as np

from ps import wire
from ps.messages import Probe
from ps.transport.base import Message
from ps.types import server_peer
from ps.worker.encoding.factor_choice import DenseOrFactors
from ps.worker.io.event_loop import Engine

SIZES = (1 << 10, 1 << 20)  # bytes; the first pays for connecting, the difference of the two is the link
TRIES = 3  # of each size; whatever disturbs one makes it slower
LINK_MAX = 1e12  # bytes per second; where no time passes at all
MEMORY = 1e10  # where a server reads what is pushed in this process's memory: about one pass over it


def measure(worker: Engine, schemes: DenseOrFactors, timeout_s: float) -> None:
    """Once per worker; schemes are chosen by it from then on. Raises: DeadlineError."""
    if not worker.link:
        worker.link = measured(worker, timeout_s)
        schemes.machine = replace(schemes.machine, link_bytes_per_s=worker.link)


def measured(worker: Engine, timeout_s: float) -> float:
    """Bytes per second to server 0 and back. Raises: DeadlineError."""
    _there_and_back(worker, SIZES[0], timeout_s)  # connects
    if worker.port.is_read_by(server_peer(0)):
        return MEMORY
    small_s, large_s = (_least_s(worker, size, timeout_s) for size in SIZES)
    passed = large_s - small_s
    return min(2 * (SIZES[1] - SIZES[0]) / passed, LINK_MAX) if passed > 0 else LINK_MAX


def _least_s(worker: Engine, size: int, timeout_s: float) -> float:
    """Of some tries; one is enough where it takes long."""
    least_s = _there_and_back(worker, size, timeout_s)
    for _ in range(TRIES - 1):
        if least_s < worker.config.resend_s:
            least_s = min(least_s, _there_and_back(worker, size, timeout_s))
    return least_s


def _there_and_back(worker: Engine, size: int, timeout_s: float) -> float:
    """Seconds of the first try that comes back; one that has left, and may be lost, is tried again, under another
    number."""
    first = last = worker.probed
    began: dict[int, float] = {}
    leaving = set[int]()

    def ask() -> None:
        nonlocal last
        if last in leaving:
            return
        last += 1
        began[last] = worker.port.now()
        leaving.add(last)
        probe = Message(wire.encode(worker.job, Probe(last)), [np.zeros(size, np.uint8)])
        probe.on_sent = partial(leaving.discard, last)  # by any thread
        worker.send(server_peer(0), probe)

    ask()
    silent = "the link: server 0 has not answered a probe"
    worker.wait(lambda: worker.probed > first, timeout_s, lambda: silent, ask)
    seconds = worker.port.now() - began[worker.probed]
    worker.probed = last  # what still comes of this size is of no interest
    return seconds
