"""Tests that workers are not declared lost during steps that last minutes."""

from __future__ import annotations

import os
import signal
import time

import numpy as np
import pytest

from tests.integration.processes.helpers import ProcessHarness

STEP_S = 170.0  # longer than any gRPC, ZeroMQ or kernel timeout
STOP_S = 70.0
WORKERS = 3


@pytest.mark.soak
def test_workers_survive_minutes_long_step(harness: ProcessHarness) -> None:
    """Each worker has a 100 MB pull in flight, and one is paused as if under a debugger."""
    flags = dict(workers=WORKERS, consistency="async", optimizer="add", timeout_s=2 * STEP_S)
    run = harness.psctl("long_step.py", STEP_S, **flags)
    pids = [int(harness.wait_for_event(f"computes {rank}", run)[0]) for rank in range(WORKERS)]
    os.kill(pids[-1], signal.SIGSTOP)
    time.sleep(STOP_S)  # the pause is the fault under test
    os.kill(pids[-1], signal.SIGCONT)
    code, _, err = run.wait(2 * STEP_S)
    assert code == 0, err
    for rank in range(WORKERS):
        values = harness.result(f"values-{rank}")
        assert np.all(values["seen"] >= 1) and np.all(values["after"] == WORKERS), values
