"""Tests for pipeline parallelism when a stage is killed between receiving and sending."""

from __future__ import annotations

import os
import signal

import numpy as np
import pytest

from tests.integration.processes.helpers import ProcessHarness

CLOCKS = 6


def sums(clocks: dict[int, int]) -> np.ndarray:
    """Return the sum of what stage 0 sends, given the number of clocks that each pipeline completes."""
    return sum(np.arange(3.0) + clock + pipeline for pipeline, count in clocks.items() for clock in range(count))


@pytest.mark.parametrize("rank", [0, 1])
def test_restarted_stage_does_not_change_result(harness: ProcessHarness, rank: int) -> None:
    harness.create_gate(str(rank))
    run = harness.psctl("pipeline.py", CLOCKS, f"{rank}:3", workers=4, parts=2, optimizer="add", max_restarts=1)
    os.kill(int(harness.wait_for_event("held", run)[0]), signal.SIGKILL)
    code, _, err = run.wait()
    assert code == 0 and f"worker {rank}: killed by SIGKILL without leaving the cluster; restart 1 of 1" in err, err
    expected = sums({0: CLOCKS, 1: CLOCKS})
    np.testing.assert_array_equal(harness.result("part1")["part1"], expected)
    np.testing.assert_array_equal(harness.result("part0")["part0"], 2 * expected)


def test_killed_stage_drops_its_pipeline_and_others_finish(harness: ProcessHarness) -> None:
    harness.create_gate("3")
    run = harness.psctl("pipeline.py", CLOCKS, "3:2", workers=4, parts=2, optimizer="add")
    os.kill(int(harness.wait_for_event("held", run)[0]), signal.SIGKILL)
    assert int(harness.wait_for_event("2 finished", run)[0]) < CLOCKS
    code, _, err = run.wait()
    assert code == 128 + signal.SIGKILL and "the others have finished" in err, err
    np.testing.assert_array_equal(harness.result("part1")["part1"], sums({0: CLOCKS, 1: 2}))
