"""A worker's wait-time and step-time metrics match the simulated timeline."""

from __future__ import annotations

import numpy as np
import pytest

from ps.client.client import Client
from ps.config import RunConfig
from ps.metrics import series
from ps.sim.link_faults import LinkFaults
from ps.sim.network import Host, Network
from ps.sim.simulator import Simulator
from tests.sim.helpers import simulate

CLOCKS, SLOW_S = 6, 0.5


def test_wait_time_equals_stragglers_compute_time() -> None:
    seen = {}

    def train(client: Client) -> None:
        client.register({"w": np.zeros(4, np.float32)})
        client.barrier()
        started_at, busy = client._worker.driver.now(), client.busy_s
        waited_before = client.metrics.snapshot().histograms[series("wait")].sum
        for _ in range(CLOCKS):
            client.pull()
            client.spend(SLOW_S if client.rank == 1 else 0.0)
            client.push({"w": np.ones(4, np.float32)})
            client.tick()
        client.barrier()
        elapsed = client._worker.driver.now() - started_at
        waited = client.metrics.snapshot().histograms[series("wait")].sum - waited_before
        assert waited == pytest.approx(elapsed - (client.busy_s - busy))
        seen[client.rank] = waited, client.busy_s - busy

    simulate(train, seed=1, workers=2, servers=1, consistency="bsp", faults=LinkFaults(), apply_s=0)
    assert seen[0][0] == pytest.approx(CLOCKS * SLOW_S, rel=0.05) and seen[0][1] == pytest.approx(0, abs=0.01)
    assert seen[1][0] < 0.1 * CLOCKS * SLOW_S and seen[1][1] == pytest.approx(CLOCKS * SLOW_S)


def test_run_timer_starts_at_first_tick_and_steps_span_ticks() -> None:
    """The first pull is about 30 times larger than later ones, and logging sends a report just before the first
    tick.
    """
    config = RunConfig.check({"servers": 1, "workers": 1, "consistency": "bsp", "compression": "onebit:min_elements=0"})
    simulator = Simulator(config, network=Network(worker=Host(rate=1e6, delay_s=1e-3)))
    tick_times: list[float] = []

    def train(client: Client) -> None:
        client.register({"w": np.zeros(300_000, np.float32)})
        client.pull()
        for _ in range(CLOCKS):
            client.spend(0.01)
            client.log(loss=1.0)
            client.push({"w": np.ones(300_000, np.float32)})
            client.tick()
            tick_times.append(client._worker.driver.now())
            client.pull()
        histogram = client.metrics.snapshot().histograms[series("loop")]
        assert histogram.n == CLOCKS - 1 and histogram.sum == pytest.approx(tick_times[-1] - tick_times[0])

    script = simulator.run_worker(0, train)
    simulator.run()
    assert script.error is None and script.is_over
    assert tick_times[0] > 5 * (tick_times[1] - tick_times[0]), "the first clock should be much longer"
    assert simulator.controller.core.first_clock_at == pytest.approx(tick_times[0], abs=2e-3), (
        "off by more than a latency"
    )
