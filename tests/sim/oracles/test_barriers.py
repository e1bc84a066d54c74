"""A restarted worker skips the startup barriers that it already passed, and waits at later ones."""

from __future__ import annotations

import numpy as np
import pytest

from ps.client.client import Client
from ps.sim.link_faults import LinkFaults
from ps.sim.simulator import Simulator
from tests.sim.helpers import restart, simulate

CLOCKS, STEP_S = 5, 0.1
NO_FAULTS = LinkFaults()


@pytest.mark.parametrize("model", ["bsp", "ssp:staleness=1", "async"])
@pytest.mark.parametrize("at", [0.01, 0.05, 0.18, 0.35, 0.53, 0.58])
def test_restart_with_barriers_around_training_loop(model: str, at: float) -> None:
    """Every clock counts exactly once, whether the worker is killed before, during or after the loop."""
    seen = {}

    def train(client: Client) -> None:
        client.barrier()
        client.register({"w": np.zeros(4, np.float32)})
        client.barrier()
        for _ in range(client.clock, CLOCKS):
            client.pull()
            client.spend(STEP_S)
            client.push({"w": np.ones(4, np.float32)})
            client.tick()
        client.barrier()
        seen[client.rank] = client.pull()["w"].tolist()
        client.barrier()

    def plan(sim: Simulator) -> None:
        restart(sim, 1, train, at=at, after=0.02)

    simulate(
        train, seed=2, workers=2, servers=1, consistency=model, optimizer="add", faults=NO_FAULTS, plan=plan,
        on_worker_loss="wait", timeout_s=5.0,
    )  # fmt: skip
    assert seen == {0: [2.0 * CLOCKS] * 4, 1: [2.0 * CLOCKS] * 4}
