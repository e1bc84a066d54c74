"""Checkpoints follow `checkpoint_every` even if it is not a multiple of the consistency model's exchange period."""

from __future__ import annotations

import os
from pathlib import Path
from typing import Any

import numpy as np
import pytest

import ps
from ps.checkpoint.manifest import Manifest
from ps.checkpoint.numbered_checkpoints import CheckpointSeries

pytestmark = pytest.mark.usefixtures("killed_at_end")


@pytest.fixture
def checkpoint_clocks(monkeypatch: pytest.MonkeyPatch) -> list[int]:
    """The clock of every completed checkpoint, including those that are pruned later."""
    clocks, finish = list[int](), CheckpointSeries.finish

    def record(series: CheckpointSeries, manifest: Manifest) -> None:
        clocks.append(manifest.clock)
        finish(series, manifest)

    monkeypatch.setattr(CheckpointSeries, "finish", record)
    monkeypatch.setattr(os, "fsync", lambda handle: None)
    return clocks


def run(consistency: str, clocks: int, folder: Path | None = None) -> str:
    def train(client: ps.Client) -> None:
        client.register({"w": np.zeros(2048, np.float32)})
        while client.clock < clocks:
            client.push({"w": client.pull()["w"] - np.float32(client.rank + client.clock)})
            client.tick()

    options: dict[str, Any] = {"consistency": consistency, "seed": 1, "compute_s": 0.2, "slice_elements": 1024}
    if folder is not None:
        options |= {"checkpoint_dir": str(folder), "checkpoint_every": "25clocks"}
    with ps.LocalCluster(workers=2, **options) as cluster:
        cluster.run(train)
        return cluster.checksum()


@pytest.mark.parametrize("consistency", ["local:every=8,local_lr=0.1", "local:every=16,fragments=2,local_lr=0.1"])
def test_synchronous_job_checkpoints_at_next_exchange_across_resume(
    consistency: str, checkpoint_clocks: list[int], tmp_path: Path
) -> None:
    run(consistency, 70, tmp_path)
    assert checkpoint_clocks == [32, 56]
    checksum = run(consistency, 120, tmp_path)
    assert checkpoint_clocks == [32, 56, 80, 104]
    if "fragments" not in consistency:  # with fragments, a cut is always in the middle of some round
        assert checksum == run(consistency, 120)


@pytest.mark.parametrize(
    "consistency",
    [
        "async",
        "downpour:push_every=8,pull_every=8",
        "async_local:every=8,local_lr=0.1",
        "easgd:every=8,alpha=0.2,local_lr=0.1",
    ],
)
def test_asynchronous_job_checkpoints_once_per_interval_across_resume(
    consistency: str, checkpoint_clocks: list[int], tmp_path: Path
) -> None:
    run(consistency, 70, tmp_path)
    run(consistency, 120, tmp_path)
    assert [clock // 25 for clock in checkpoint_clocks] == [1, 2, 3, 4]
    assert max(clock % 25 for clock in checkpoint_clocks) <= 8
