"""A gradient computed at the zero placeholder of an unadmitted id never updates the id's row."""

from __future__ import annotations

from functools import partial
from pathlib import Path
from typing import Any

import numpy as np
import pytest

import ps
from ps.types import Array

HUGE = 1e12  # the gradient of a normalization at zero: 1 / eps


def lookup(client: ps.Client, ids: Any) -> Array:
    return client.pull(rows={"t": ids})["t"]


def gradient(ids: Any, rows: Array, at_zero: float = HUGE) -> dict[str, ps.Rows]:
    return {"t": ps.Rows(ids, np.where(rows == 0, at_zero, 1.0))}


@pytest.mark.parametrize("at_zero", [HUGE, np.nan])
def test_row_trains_from_its_initial_value_after_admission(at_zero: float) -> None:
    def train(client: ps.Client) -> Array:
        client.register({"t": ps.Table(1, admit=2)})
        reads = [lookup(client, [5])]
        for _ in range(4):
            reads.append(client.push_pull(gradient([5], reads[-1], at_zero), rows={"t": [5]})["t"])
        return np.ravel(reads)

    with ps.LocalCluster(seed=1, optimizer="sgd:lr=1") as cluster:
        [reads] = cluster.run(train)
    assert reads[:2].tobytes() == bytes(8) and reads[2] != 0
    np.testing.assert_allclose(reads[2:], [0, -1, -2], atol=0.04)


def train_with_eviction(client: ps.Client, loop: str = "plain", clocks: int = 40) -> float:
    """Train on ids that are evicted and admitted repeatedly. Return the largest magnitude read."""
    client.register({"t": ps.Table(2, admit=2, ttl=3, buckets=2)})

    def fetch(seed: int) -> tuple[Array, Array]:
        ids = np.random.default_rng([client.rank, 0 if loop == "prefetch_same_ids" else seed]).integers(0, 60, 10)
        rows = lookup(client, ids)
        client.spend(0.1 + 0.13 * client.rank)
        return ids, rows

    queue, largest = [fetch(99)] if loop.startswith("prefetch") else [], 0.0
    while client.clock < clocks:
        queue.append(fetch(client.clock))
        ids, rows = queue.pop(0)
        if loop == "micro_batches":
            more_ids, more_rows = fetch(100 + client.clock)
            ids, rows = np.concatenate((ids, more_ids)), np.concatenate((rows, more_rows))
        if loop == "evaluate":
            lookup(client, np.arange(60))
        client.push(gradient(ids, rows))
        client.tick()
        largest = max(largest, float(np.abs(rows).max()))
    return largest


@pytest.mark.parametrize("consistency", ["bsp", "ssp:staleness=3", "async"])
@pytest.mark.parametrize("loop", ["plain", "micro_batches", "evaluate", "prefetch", "prefetch_same_ids"])
def test_late_placeholder_gradient_does_not_reach_admitted_row(consistency: str, loop: str) -> None:
    with ps.LocalCluster(seed=1, workers=3, consistency=consistency, optimizer="sgd:lr=1") as cluster:
        assert 1 < max(cluster.run(partial(train_with_eviction, loop=loop))) < 1000


def test_placeholder_gradient_is_dropped_after_failover() -> None:
    def train(client: ps.Client) -> Array:
        client.register({"t": ps.Table(1, admit=2)})
        rows = lookup(client, [5])
        for clock in range(5):
            if clock == 3:
                cluster.kill("server:0")
            client.push(gradient([5], rows))
            client.tick()
        return lookup(client, [5])

    with ps.LocalCluster(seed=1, servers=2, replicas=2, consistency="async") as cluster:
        assert 0 < abs(cluster.run(train)[0].item()) < 0.04


@pytest.mark.parametrize("loop", ["plain", "micro_batches", "evaluate"])
def test_resume_with_admission_is_bitwise_identical(tmp_path: Path, loop: str) -> None:
    def run(clocks: int, **options: Any) -> bytes:
        with ps.LocalCluster(seed=1, workers=2, optimizer="adagrad:lr=0.1", **options) as cluster:
            cluster.run(partial(train_with_eviction, loop=loop, clocks=clocks))
            return cluster.table("t")[1].tobytes()

    run(8, checkpoint_dir=str(tmp_path), checkpoint_every="3clocks")
    assert run(10, checkpoint_dir=str(tmp_path), resume="must") == run(10)


@pytest.mark.parametrize(
    ("options", "expected"),
    [({"init": "zeros"}, -2), ({"start": ([5], [[0.0]])}, -3), ({"start": ([5], [[-0.0]])}, -3)],
)
def test_row_that_really_is_zero_trains(options: dict[str, Any], expected: float) -> None:
    def train(client: ps.Client) -> float:
        client.register({"t": ps.Table(1, admit=2, **options)})
        for _ in range(3):
            client.push(gradient([5], lookup(client, [5]), at_zero=1))
            client.tick()
        return lookup(client, [5]).item()

    with ps.LocalCluster(seed=1, optimizer="sgd:lr=1") as cluster:
        assert cluster.run(train) == [expected]
