"""Shared helpers for integration tests: a small model, a training loop and a cluster with timeouts."""

from __future__ import annotations

import threading
from collections.abc import Callable
from typing import Any

import numpy as np

import ps

DEADLINE_S = 60.0  # timeout of a whole run; only a hang reaches it
Arrays = dict[str, np.ndarray[Any, Any]]


def model() -> Arrays:
    """Return two small parameters that share a bundle, and one large parameter with its own slice."""
    return {
        "w": np.ones((3, 4), np.float32),
        "b": np.zeros(5, np.float32),
        "big": np.zeros((100, 50), np.float32),
    }


def vector(value: float = 0.0, size: int = 3) -> Arrays:
    """Return a model with a single constant vector."""
    return {"w": np.full(size, value, np.float32)}


def no_op(client: ps.Client, grads: Arrays) -> None:
    pass


def random_gradients(params: Arrays, rng: np.random.Generator) -> Arrays:
    """Return random gradients for `params`."""
    return {name: np.asarray(rng.standard_normal(value.shape), np.float32) for name, value in params.items()}


def training_loop(clocks: int, each: Callable[[ps.Client, Arrays], None] = no_op) -> Callable[[ps.Client], Arrays]:
    """Return a function that trains for `clocks` clocks and returns the final values. `each` runs after every push."""

    def train(client: ps.Client) -> Arrays:
        rng = np.random.default_rng(client.rank)
        client.register(model())
        while client.clock < clocks:
            grads = random_gradients(client.pull(), rng)
            client.push(grads, weight=client.rank + 1)
            each(client, grads)
            client.tick()
        client.barrier()
        return client.pull()

    return train


def train_until_stopped(client: ps.Client) -> int:
    """Train until the job is stopped and return the final clock."""
    client.register(vector())
    while not client.should_stop:
        client.pull()
        client.push(vector(1.0))
        client.tick()
    return client.clock


def make_cluster(seed: int | None, **options: Any) -> ps.LocalCluster:
    """Create a two-worker cluster whose call timeout is well below `DEADLINE_S`."""
    return ps.LocalCluster(**{"workers": 2, "timeout_s": 15.0, "seed": seed, **options})


def run(seed: int | None, train: Callable[..., Any], **options: Any) -> list[Any]:
    """Run `train` in a new cluster and return the workers' results."""
    with make_cluster(seed, **options) as local:
        return local.run(train, timeout=DEADLINE_S)


def live_ps_threads() -> list[str]:
    """Return the names of the live threads that `ps` started."""
    return [thread.name for thread in threading.enumerate() if thread.name.startswith(("ps ", "sim "))]


def assert_equal(left: Arrays, right: Arrays) -> None:
    """Assert that two sets of arrays are bitwise identical."""
    assert left.keys() == right.keys()
    for name, value in left.items():
        assert value.dtype == right[name].dtype and value.tobytes() == right[name].tobytes(), name
