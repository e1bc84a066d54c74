"""Measurement of the bandwidth to a server by timing echoed buffers."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from functools import partial

import numpy as np

from ps import wire
from ps.messages import Probe
from ps.transport.base import Message
from ps.types import Array, PeerId, server_peer
from ps.worker.encoding.factor_choice import SchemeSelector
from ps.worker.io.event_loop import EventLoop
from ps.worker.io.feature_hooks import FeatureHooks

SIZES = (1 << 10, 1 << 20)  # probe sizes in bytes; subtracting their round-trip times cancels the latency
TRIES = 3  # per size; the minimum is used, because interference only adds time
BANDWIDTH_MAX = 1e12  # bytes per second, reported when the transfer takes no measurable time
SHARED_MEMORY_BANDWIDTH = 1e10  # bytes per second assumed for shared memory, about one pass over the data


def ensure_bandwidth(worker: EventLoop, schemes: SchemeSelector, timeout_s: float) -> None:
    """Measure the bandwidth once per worker, and pass it to the factor cost model. Raise DeadlineError on timeout."""
    if not worker.bandwidth:
        worker.bandwidth = worker.saved_bandwidth or measure_bandwidth(worker, timeout_s)
        schemes.machine = replace(schemes.machine, link_bytes_per_s=worker.bandwidth)


def measure_bandwidth(worker: EventLoop, timeout_s: float) -> float:
    """Return the bandwidth to server 0 in bytes per second. Raise DeadlineError if it does not reply."""
    _round_trip_s(worker, SIZES[0], timeout_s)  # warm-up, which establishes the connection
    if worker.driver.is_zero_copy_reader(server_peer(0)):
        return SHARED_MEMORY_BANDWIDTH
    small_s, large_s = (_min_round_trip_s(worker, size, timeout_s) for size in SIZES)
    transfer_s = large_s - small_s
    return min(2 * (SIZES[1] - SIZES[0]) / transfer_s, BANDWIDTH_MAX) if transfer_s > 0 else BANDWIDTH_MAX


def _min_round_trip_s(worker: EventLoop, size: int, timeout_s: float) -> float:
    """Return the shortest of several round-trip times, or a single one if the link is slow."""
    best_s = _round_trip_s(worker, size, timeout_s)
    for _ in range(TRIES - 1):
        if best_s < worker.config.resend_s:
            best_s = min(best_s, _round_trip_s(worker, size, timeout_s))
    return best_s


def _round_trip_s(worker: EventLoop, size: int, timeout_s: float) -> float:
    """Return the round-trip time of a probe of `size` bytes. Unanswered probes are retried under a new id."""
    sent_at: dict[int, float] = {}  # by probe id
    in_transport = set[int]()
    round_trips_s: list[float] = []

    def send_probe() -> None:
        if in_transport:
            return
        probe_id = next(worker.request_ids)
        sent_at[probe_id] = worker.driver.now()
        in_transport.add(probe_id)
        probe = Message(wire.encode(worker.job, Probe(probe_id)), [np.zeros(size, np.uint8)])
        probe.on_sent = partial(in_transport.discard, probe_id)  # may run on any thread
        worker.send(server_peer(0), probe)

    def on_echo(sender: PeerId, body: Probe, buffers: Sequence[Array]) -> None:
        if body.id in sent_at:  # otherwise it belongs to an earlier measurement
            round_trips_s.append(worker.driver.now() - sent_at[body.id])

    feature = FeatureHooks(from_servers={Probe: on_echo})
    worker.features.enable(feature)
    try:
        send_probe()
        stall = "server 0 has not replied to a bandwidth probe"
        worker.wait(lambda: bool(round_trips_s), timeout_s, lambda: stall, send_probe)
    finally:
        worker.features.disable(feature)
    return round_trips_s[0]
