"""Servers free old versions without the controller, but never one that a restarted worker needs."""

from __future__ import annotations

from typing import Any

import numpy as np
import pytest

from ps.client.client import Client
from ps.controller.core.controller import Controller
from ps.server.core.shard import UNANSWERED_REPORTS_MAX
from ps.sim.link_faults import LinkFaults
from ps.sim.simulator import Simulator
from ps.testing.fault_injection import check_schedule, draw_schedule
from tests.sim.helpers import simulate

MODEL = {"a": np.ones(3000, np.float32), "b": np.ones(3000, np.float64)}


@pytest.fixture(autouse=True)
def _controller_ignores_commits(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(Controller, "_on_committed", lambda *_: None)


@pytest.mark.parametrize("consistency", ["bsp", "local:every=3,local_lr=0.1"])
@pytest.mark.parametrize("servers", [1, 3], ids=["one shard", "an empty shard"])
def test_retained_versions_stay_bounded(consistency: str, servers: int) -> None:
    sims: list[Simulator] = []
    counts: list[int] = []

    def train(client: Client) -> None:
        client.register(MODEL)
        client.pull()
        for _ in range(45):
            client.push_pull(MODEL)
            counts.extend(len(kept) for server in sims[0].servers.values() for kept in server.values.retained)

    options: dict[str, Any] = dict(consistency=consistency, on_worker_loss="wait", faults=LinkFaults())
    simulate(train, seed=1, workers=2, servers=servers, plan=sims.append, **options)
    assert 1 < max(counts) <= UNANSWERED_REPORTS_MAX + 2


@pytest.mark.parametrize("seed", range(6))
def test_restarted_workers_find_their_versions(seed: int, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("ps.server.core.shard.UNANSWERED_REPORTS_MAX", 0)
    check_schedule(draw_schedule(seed, "bsp", kills=seed % 2, on_worker_loss="wait"), "bsp")
