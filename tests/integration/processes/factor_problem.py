"""A seeded workload of factored gradients, shared by test_factors.py and its worker script."""

from __future__ import annotations

from typing import Any

import numpy as np

import ps
from ps.compression.traffic_cost_model import factor_bytes

Array = np.ndarray[Any, Any]

SHAPE = (2048, 1024)  # two slices
SIZES = (8, 0, 1, 64, 8)  # factor rows (K) per clock


def train(client: ps.Client) -> dict[str, Array]:
    """Run the workload and return the final parameters, plus the bytes sent to servers and to other workers."""
    client.register({"w": np.zeros(SHAPE, np.float32), "b": np.zeros(SHAPE[0], np.float32)})
    values = client.pull()
    for clock, k in enumerate(SIZES):
        rng = np.random.default_rng([client.rank, clock])
        u, v = (rng.standard_normal((k, n)).astype(np.float32) for n in SHAPE)
        values = client.push_pull({"w": ps.Factors(u, v), "b": u.sum(axis=0)}, weight=1 + client.rank)
    metrics = client.metrics.snapshot()
    sent = {name: np.array(metrics.total(f"{name}_bytes", direction="sent")) for name in ("push", "factor")}
    return {**values, **sent}


def expected_bytes(servers: int) -> int:
    """Return the bytes that one worker pushes if nothing is resent."""
    return sum(factor_bytes(k, *SHAPE, min(servers, 2), 2) + 4 * SHAPE[0] for k in SIZES)
