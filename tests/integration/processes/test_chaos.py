"""Tests that random process faults lose or duplicate no push, and that the checker would detect it."""

from __future__ import annotations

import json
import subprocess
import sys
from pathlib import Path

import numpy as np
import pytest

from benchmarks.chaos import bitwise_equal, count_pushes
from benchmarks.chaos_worker import counter_name
from tests.integration.processes.helpers import CHECKOUT, environment


@pytest.mark.parametrize("consistency", ["bsp", pytest.param("ssp:staleness=3", marks=pytest.mark.soak)])
def test_random_kills_and_pauses_do_not_change_result(tmp_path: Path, consistency: str) -> None:
    flags = ["--seconds", "4", "--every", "1", "--consistency", consistency, "--folder", str(tmp_path)]
    command = [sys.executable, "-m", "benchmarks.chaos", *flags]
    run = subprocess.run(
        command, cwd=CHECKOUT, env=environment(), capture_output=True, text=True, timeout=240, check=False
    )
    assert run.returncode == 0, run.stdout + run.stderr
    summary = json.loads(run.stdout.splitlines()[-1])
    assert sum(summary["faults"].values()) > 1 and (summary["lost"], summary["doubled"]) == (0, 0), run.stdout
    assert summary["same bytes"] is (True if consistency == "bsp" else None)

    folder = tmp_path / "troubled"
    with np.load(folder / "values.npz") as values:
        original = dict(values)

    def count_after(*changes: tuple[int, int, int]) -> tuple[int, int]:
        """Corrupt worker 2's push counts on server 1 (clocks below 1000) and return the detected (lost, doubled)."""
        table = original[counter_name(1)].copy()
        for clock, column, delta in changes:
            table[2, column, clock] += delta
        np.savez(folder / "values.npz", **{**original, counter_name(1): table})
        return count_pushes(folder)["lost"], count_pushes(folder)["doubled"]

    assert count_after((7, 0, -1), (0, 1, -1)) == (1, 0)
    assert count_after((7, 0, 1), (0, 1, 1)) == (0, 1)
    assert count_after((7, 0, -1), (8, 0, 1)) == (1, 1)
    assert not bitwise_equal(folder, tmp_path / "calm") or consistency != "bsp"
