"""Helpers that record and replay a run whose gradients do not depend on the parameter values."""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path
from typing import Any

import numpy as np

import ps
from ps.record.reader import open_recordings
from ps.record.replay import Replay, ReplayOptions, ReplayResult, combined_checksum
from ps.types import Array

SHAPES = {"w": (40, 60), "x": (50, 30), "b": (7,), "d": (30, 20)}
CLOCKS = 8
MOMENTUM = "momentum:lr=0.1,decay=0.9"
Train = Callable[[ps.Client], Any]


def gradients(rank: int, clock: int) -> dict[str, Array]:
    """Return gradients that depend only on rank and clock, as open-loop replay assumes."""
    rng = np.random.default_rng([rank, clock])
    return {name: rng.standard_normal(shape).astype(initial_values()[name].dtype) for name, shape in SHAPES.items()}


def initial_values() -> dict[str, Array]:
    """Return the initial values, one of which is float64."""
    return {name: np.ones(shape, np.float64 if name == "d" else np.float32) for name, shape in SHAPES.items()}


def train(client: ps.Client) -> None:
    client.register({**initial_values(), "counts": np.arange(5)})
    while client.clock < CLOCKS:
        client.pull()
        client.spend(0.01 * (1 + client.rank))
        client.push(gradients(client.rank, client.clock), weight=1.0 + client.rank)
        client.tick()


def record(folder: Path, train: Train = train, **options: Any) -> str:
    """Run and record a job, and return the cluster's checksum."""
    settings = {"servers": 2, "workers": 3, "optimizer": MOMENTUM, "seed": 1, **options}
    with ps.LocalCluster(**settings, record=folder) as cluster:
        cluster.run(train)
        return cluster.checksum()


def replay_all(folder: Path, **changes: Any) -> tuple[list[ReplayResult], str]:
    """Replay all recordings in a folder and return the outcomes and the combined checksum."""
    replays = [Replay(recording, ReplayOptions(**changes)) for recording in open_recordings(folder)]
    outcomes = [replay.run() for replay in replays]
    return outcomes, f"{combined_checksum(replays):08x}"


def train_one_slice(client: ps.Client) -> None:
    client.register({"w": initial_values()["w"]})
    for clock in range(CLOCKS):
        client.pull()
        client.spend(0.01 * (1 + client.rank))
        client.push({"w": gradients(client.rank, clock)["w"]})
        if clock == 5 and client.rank == 0:
            client.set_lr(0.2)
        client.tick()
