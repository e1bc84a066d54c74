"""Known protocol limitations that the random schedules avoid, as strict expected failures."""

from __future__ import annotations

import numpy as np
import pytest

from ps.client.client import Client
from ps.keyspace import Options
from ps.sim.link_faults import LinkFaults
from tests.sim.helpers import simulate

ONE = np.ones(2, np.float32)


@pytest.mark.xfail(
    reason="a worker that is late on a slice and never pulls it never finishes its round, which deadlocks the run",
    raises=AssertionError,
)
def test_quorum_with_partial_pulls_does_not_deadlock() -> None:
    def train(client: Client) -> None:
        client.register({"a": ONE, "b": ONE}, {"b": Options(lr_scale=0.5)})  # two slices
        client.pull()
        for _ in range(4):
            pushed = client.push({"a": ONE, "b": ONE})
            client.tick()
            if client.rank == 0:
                pushed.result()
            client.pull(["a"] if client.rank == 0 else None)

    simulate(train, seed=1, workers=2, consistency="quorum:n=2", faults=LinkFaults())
