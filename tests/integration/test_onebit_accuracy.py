"""A short version of experiments/codec_accuracy: `onebit` keeps the test loss with momentum and AdamW."""

from __future__ import annotations

import importlib
from pathlib import Path

import numpy as np
import pytest

import ps

STEPS = 80
TRAFFIC = (("push_bytes", (("direction", "sent"),)), ("pull_bytes", (("direction", "received"),)))


@pytest.fixture
def mlp(data_dir, monkeypatch):
    if not (data_dir / "fashion-mnist").is_dir():
        pytest.skip(f"No fashion-mnist in {data_dir}. Run `make data`.")
    monkeypatch.syspath_prepend(Path(__file__).parents[2] / "experiments" / "codec_accuracy")
    monkeypatch.setattr("task_data.FOLDER", data_dir)
    return importlib.import_module("numpy_mlp")


def train(mlp, optimizer, consistency, compression):
    """Return the test loss of the servers' model, and the bytes sent in both directions."""
    with ps.LocalCluster(workers=4, seed=1, consistency=consistency, compression=compression) as cluster:
        cluster.run(lambda client: mlp.train(client, optimizer, STEPS))
        _, _, x, y = mlp.fashion_mnist()
        _, probabilities = mlp.forward(cluster.pull(), x / np.float32(255))
        workers = [metrics for peer, metrics in cluster.metrics() if peer.startswith("worker")]
    traffic = sum(worker.counters[counter] for worker in workers for counter in TRAFFIC)
    return -np.log(probabilities[np.arange(len(y)), y]).mean(), traffic


@pytest.mark.parametrize(
    ("optimizer", "consistency"), [("momentum:lr=0.05,decay=0.9", "bsp"), ("adamw:lr=0.001", "ssp:staleness=3")]
)
def test_onebit_keeps_test_loss_with_16_times_less_traffic(mlp, optimizer, consistency):
    dense_loss, dense_traffic = train(mlp, optimizer, consistency, "none")
    loss, traffic = train(mlp, optimizer, consistency, "onebit")
    assert loss < 1.05 * dense_loss  # after only 80 steps, the losses differ by 3% in either direction
    assert 16 * traffic < dense_traffic
