"""A PyTorch script resumes Streaming DiLoCo bitwise, and may switch to DiLoCo after a synchronous warm-up."""

from __future__ import annotations

from functools import partial

import numpy as np
import pytest
import torch
from torch import nn

import ps
import ps.torch


def train(client, until):
    generator = torch.Generator().manual_seed(0)
    net = nn.Sequential(nn.Linear(32, 64), nn.Tanh(), nn.Linear(64, 32))
    for parameter in net.parameters():
        nn.init.normal_(parameter, std=0.1, generator=generator)
    optimizer = ps.torch.DistributedOptimizer(torch.optim.AdamW(net.parameters(), 0.01), net, client)
    while client.clock < until:
        x = torch.randn(8, 32, generator=generator.manual_seed(100 * client.clock + client.rank))
        optimizer.zero_grad()
        (net(x) - x).pow(2).mean().backward()
        optimizer.step()
        client.spend(0.05)


def run(folder, until, **options):
    with ps.LocalCluster(2, 2, seed=1, slice_elements=1024, checkpoint_dir=str(folder), **options) as cluster:
        cluster.run(partial(train, until=until))
        return cluster.pull()


def test_streaming_diloco_resumes_bitwise(tmp_path):
    options = {
        "consistency": "local:every=6,fragments=2,overlap=2",
        "optimizer": "nesterov:lr=0.7",
        "compression": "int8",
    }
    expected = run(tmp_path, 14, checkpoint_every="9clocks", **options)
    np.testing.assert_equal(run(tmp_path, 14, resume="must", **options), expected)


@pytest.mark.usefixtures("killed_at_end")
def test_diloco_follows_warm_up(tmp_path):
    """One round of the outer optimizer at half the rate moves the warmed-up parameters half as far."""
    start = run(tmp_path, 6, checkpoint_every="6clocks")
    full, half = (run(tmp_path, 10, consistency="local:every=10", optimizer=f"sgd:lr={lr}") for lr in (1, 0.5))
    for name, values in start.items():
        assert np.abs(full[name] - values).max() > 0.01
        np.testing.assert_allclose(half[name], (values + full[name]) / 2, atol=1e-6)
