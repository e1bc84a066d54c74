"""A resumed run has the same learning rates and random numbers as an uninterrupted run."""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest
import torch
from torch import nn

import ps

schedules = torch.optim.lr_scheduler
SCHEDULERS: dict[str, Callable[[Any], Any]] = {
    "steps": lambda optimizer: schedules.StepLR(optimizer, 2, 0.5),
    "warm-up": lambda optimizer: schedules.LinearLR(optimizer, 0.01, 1.0, 8),
    "cosine": lambda optimizer: schedules.CosineAnnealingLR(optimizer, 12),
    "one cycle": lambda optimizer: schedules.OneCycleLR(optimizer, 0.1, 16),
    "by hand": lambda optimizer: None,
}


@pytest.mark.parametrize(("name", "model"), [*((name, "bsp") for name in SCHEDULERS), ("steps", "local:every=4")])
@pytest.mark.usefixtures("killed_at_end")
def test_resume_restores_learning_rates_and_random_state(name: str, model: str, tmp_path: Path) -> None:
    def run(clocks: int, **options: Any) -> list[Any]:
        def train(client: ps.Client) -> list[Any]:
            torch.manual_seed(7)
            net = nn.Sequential(nn.Linear(20, 64), nn.ReLU(), nn.Dropout(0.3), nn.Linear(64, 3))
            optimizer = ps.torch.DistributedOptimizer(torch.optim.Adam(net.parameters(), 1e-2), net, client)
            if schedule := SCHEDULERS[name](optimizer):
                optimizer.register_state(schedule=schedule)
            rates = {}
            while client.clock < clocks:
                if not schedule:
                    client.end_setup()  # otherwise the rate is restored by the first forward pass
                rates[client.clock] = optimizer.param_groups[0]["lr"]
                optimizer.zero_grad()
                net(torch.full((16, 20), 1.0 + client.clock)).pow(2).mean().backward()
                optimizer.step()
                if schedule:
                    schedule.step()
                else:
                    optimizer.param_groups[0]["lr"] *= 0.9
                client.spend(0.05)
            return [rates, [parameter.sum().item() for parameter in net.parameters()]]

        with ps.LocalCluster(1, 1, seed=1, consistency=model, **options) as cluster:
            [result] = cluster.run(train)
        return list(result)

    rates, sums = run(16)
    checkpointing = {"checkpoint_dir": str(tmp_path), "checkpoint_every": "4clocks"}
    run(11, **checkpointing)
    rates_after, sums_after = run(16, **checkpointing)
    assert 0 < min(rates_after) <= 8 and sums_after == sums
    assert rates_after == {clock: rates[clock] for clock in rates_after}


def test_unregistered_scheduler_is_saved() -> None:
    def train(client: ps.Client) -> list[str]:
        net = nn.Linear(2, 1)
        optimizer = ps.torch.DistributedOptimizer(torch.optim.SGD(net.parameters(), 0.1), net, client)
        schedule = schedules.StepLR(optimizer, 2)
        assert schedule.last_epoch == 0
        return [saved["kind"] for saved in client.state()["ps.torch.schedule"]["schedulers"]]

    with ps.LocalCluster(workers=1, seed=1) as cluster:
        assert cluster.run(train) == [["StepLR"]]
