"""Custom consistency models written for earlier releases still train the same way."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any

import numpy as np
import pytest

import ps
from ps.consistency import Cadence, Consistency, OnArrival
from ps.consistency.ssp import StaleSynchronous


@dataclass(frozen=True)
class IntegerRate(Consistency):
    """A model with an integer learning-rate multiplier and a scalar gate result for all slices."""

    def gate(self, clock_E: Any, min_clock_E: Any, version_E: Any, first: bool) -> Any:
        return np.bool_(True)

    def commit(self, live: int) -> OnArrival:
        return OnArrival(rate=1)


@dataclass(frozen=True)
class WarmStart(StaleSynchronous):
    """SSP with a warm start: the other workers wait until the first has taken four steps."""

    cadence = Cadence()

    def gate(self, clock_E: Any, min_clock_E: Any, version_E: Any, first: bool) -> Any:
        return (first | (version_E >= 4)) & super().gate(clock_E, min_clock_E, version_E, first)


def train(client: Any) -> tuple[float, float]:
    """Train, and return the first weight and the longest wait for other workers."""
    client.register({"w": np.zeros(30, np.float32)})
    for _ in range(0 if client.rank else 4):
        client.push_pull({"w": np.ones(30, np.float32)})
    value = float(client.pull()["w"][0])
    waits = [histogram.max for (name, _), histogram in client.metrics.snapshot().histograms.items() if name == "wait"]
    client.barrier()
    return value, max(waits)


@pytest.mark.parametrize(("spec", "final_weight"), [("IntegerRate", -0.4), ("WarmStart:staleness=9", -0.4 / 3)])
def test_custom_consistency_model_trains_as_released(spec: str, final_weight: float) -> None:
    with ps.LocalCluster(workers=3, consistency=f"{__name__}:{spec}", optimizer="sgd:lr=0.1", seed=1) as cluster:
        results = cluster.run(train)
        assert results[0][0] == pytest.approx(final_weight)
        assert max(waited_s for _, waited_s in results) < cluster.config.resend_s / 2, "no request should need a resend"
