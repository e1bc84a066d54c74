"""A golden test that detects unintended changes in the behavior of the cores; see `calls.py`."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.sim.schedules.calls import SEEDS, digest
from tests.sim.schedules.test_schedules import MODELS

GOLDEN = (Path(__file__).parents[2] / "golden" / "calls.txt").read_text().splitlines()


@pytest.mark.parametrize("name", MODELS)
def test_core_calls_match_golden_trace(name: str) -> None:
    """After an intended change, run `python -m tests.sim.schedules.calls > tests/golden/calls.txt`."""
    assert [digest(name, seed) for seed in SEEDS] == [line for line in GOLDEN if line.endswith(f" {name}")]
