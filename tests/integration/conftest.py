"""The `seed` fixture, which runs a test both with real threads and in the simulator."""

from __future__ import annotations

import pytest


@pytest.fixture(params=[None, 7], ids=["threads", "virtual"])
def seed(request: pytest.FixtureRequest) -> int | None:
    """Return a `LocalCluster` seed: None selects threads, and a number selects virtual time."""
    value: int | None = request.param
    return value
