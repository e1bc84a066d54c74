"""How fast the link to a server is: one buffer there and back."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from functools import partial

import numpy as np

from ps import wire
from ps.messages import Probe
from ps.transport.base import Message
from ps.types import Array, PeerId, server_peer
from ps.worker.encoding.factor_choice import DenseOrFactors
from ps.worker.io.event_loop import Engine
from ps.worker.io.features import Feature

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
    """Return the round-trip time of a probe of `size` bytes. Unanswered probes are retried under a new id."""
    sent_at: dict[int, float] = {}  # by probe id
    in_transport = set[int]()
    round_trips_s: list[float] = []

    def send_probe() -> None:
        if in_transport:
            return
        probe_id = next(worker.request_ids)
        sent_at[probe_id] = worker.port.now()
        in_transport.add(probe_id)
        probe = Message(wire.encode(worker.job, Probe(probe_id)), [np.zeros(size, np.uint8)])
        probe.on_sent = partial(in_transport.discard, probe_id)  # may run on any thread
        worker.send(server_peer(0), probe)

    def on_echo(sender: PeerId, body: Probe, buffers: Sequence[Array]) -> None:
        if body.id in sent_at:  # otherwise it belongs to an earlier measurement
            round_trips_s.append(worker.port.now() - sent_at[body.id])

    feature = Feature(from_servers={Probe: on_echo})
    worker.features.enable(feature)
    try:
        send_probe()
        stall = "the link: server 0 has not answered a probe"
        worker.wait(lambda: bool(round_trips_s), timeout_s, lambda: stall, send_probe)
    finally:
        worker.features.disable(feature)
    return round_trips_s[0]
