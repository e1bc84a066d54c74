"""After a barrier and after close, `params` equals the servers' values bit for bit."""

from __future__ import annotations

from typing import Any

import numpy as np
import pytest

import ps
from ps.jax import DistributedOptimizer


@pytest.mark.parametrize(("consistency", "barrier"), [("bsp", False), ("async", True), ("local:every=2", False)])
def test_params_equal_servers(consistency: str, barrier: bool) -> None:
    def train(client: ps.Client) -> Any:
        optimizer = DistributedOptimizer("sgd:lr=0.1", {"w": np.zeros(4096, np.float32)}, client)
        random = np.random.default_rng(client.rank)
        for _ in range(5):
            optimizer.step({"w": optimizer.params["w"] - random.standard_normal(4096, np.float32)})
        (client.barrier if barrier else client.close)()
        return optimizer.params["w"]

    with ps.LocalCluster(workers=2, seed=1, consistency=consistency, compression="onebit") as cluster:
        for values in cluster.run(train):
            assert np.array_equal(values, cluster.pull()["w"])
