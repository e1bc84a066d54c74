"""Distributed linear regression, with each worker generating its own synthetic examples."""

import numpy as np

import ps

TRUE_WEIGHTS = np.array([3, -2, 1], np.float32)

with ps.connect() as client:
    client.register({"w": np.zeros(3, np.float32)}, optimizer="sgd:lr=0.1")
    while client.clock < 1000 and not client.should_stop:
        rng = np.random.default_rng([client.rank, client.clock])
        x = rng.normal(size=(32, 3)).astype(np.float32)
        error = x @ (client.pull()["w"] - TRUE_WEIGHTS)
        client.push({"w": x.T @ error / len(x)})
        client.log(loss=float(error @ error) / len(x))
        client.tick()
