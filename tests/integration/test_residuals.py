"""Compression residuals are restored with the worker state, and start at zero without it."""

from __future__ import annotations

from typing import Any

import numpy as np
import pytest

import ps

SPEC = "onebit:min_elements=0"
N = 64


def gradient(clock: int) -> np.ndarray[Any, Any]:
    return np.random.default_rng(clock).standard_normal(N).astype(np.float32)


def run_clocks(clocks: range, start: np.ndarray[Any, Any], state: dict[str, Any] | None) -> tuple[Any, dict[str, Any]]:
    """Train one worker for the given clocks and return the final values and worker state."""

    def train(client: ps.Client) -> dict[str, Any]:
        client.register({"w": start})
        if state is not None:
            client.load_state(state)
        for clock in clocks:
            client.pull()
            client.push({"w": gradient(clock)})
            client.tick()
        client.barrier()
        return client.state()

    with ps.LocalCluster(workers=1, optimizer="sgd:lr=0.5", push_compression=SPEC, seed=1) as cluster:
        (after,) = cluster.run(train)
        return cluster.pull()["w"], after


def test_resumed_run_matches_uninterrupted_run() -> None:
    zeros = np.zeros(N, np.float32)
    whole, _ = run_clocks(range(8), zeros, None)
    half, state = run_clocks(range(4), zeros, None)
    assert list(state) == ["ps.compression", "ps.health"]
    assert np.any(state["ps.compression"]["'w'"]["arrays"]["residual"])
    resumed, _ = run_clocks(range(4, 8), half, state)
    assert resumed.tobytes() == whole.tobytes()
    without_state, _ = run_clocks(range(4, 8), half, None)
    assert without_state.tobytes() != whole.tobytes()


@pytest.mark.parametrize(
    ("change", "message"),
    [
        (
            {"'w'": {"seed": 0, "encoded": 3, "lr": 0.5, "arrays": {"residual": np.ones(3)}}},
            r"'w'\.residual: expected shape \(64,\), got \(3,\)",
        ),
        ({"'w'": {"arrays": {}, "owed": False, "encoded": 3}}, "Missing key 'seed'"),
        ({"'v'": {}}, r"The saved codec state refers to unknown slice 'v'\. Registered slices: 'w'\."),
        ([], "Restoring failed with AttributeError"),
    ],
)
def test_invalid_residual_state_is_rejected(change: Any, message: str) -> None:
    with pytest.raises(ps.ConfigError, match=rf"^load_state: 'ps\.compression': {message}"):
        run_clocks(range(2), np.zeros(N, np.float32), {"ps.compression": change})
