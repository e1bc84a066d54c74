"""Tests for runs interrupted by Ctrl-C, or by a scheduler that signals all processes."""

from __future__ import annotations

import os
import signal

import pytest
from safetensors.numpy import load_file

from tests.integration.processes.helpers import ProcessHarness, descendants, wait_for_exit
from tests.integration.processes.problems import expected_sum


@pytest.mark.parametrize("signal_all", [False, True], ids=["ctrl-c", "a scheduler"])
def test_interrupted_run_saves_parameters(harness: ProcessHarness, signal_all: bool) -> None:
    """Both workers have pushed clock 0. Worker 1 is blocked at a gate, and worker 0 is waiting for it.

    If all processes are signaled, worker 1 may die first. Worker 0's push for clock 1 is then committed without it.
    """
    harness.create_gate("1")
    target = harness.folder / "model.safetensors"
    run = harness.psctl("sums.py", 100, "1:1:before", workers=2, servers=2, optimizer="add", save=target)
    harness.wait_for_event("held 1", run)
    number = signal.SIGTERM if signal_all else signal.SIGINT
    processes = descendants(run.pid)
    for pid in [*(processes if signal_all else ()), run.pid]:
        os.kill(pid, number)
    code, _, err = run.wait()
    assert code == 128 + number, err
    assert err.endswith(f"interrupted; parameters saved to {target}\n"), err
    acceptable = [expected_sum({0: 1, 1: 1}), *([expected_sum({0: 2, 1: 1})] if signal_all else [])]
    saved = load_file(target)
    assert saved.keys() == acceptable[0].keys()
    for name, value in saved.items():
        assert value.tobytes() in [candidate[name].tobytes() for candidate in acceptable], name
    assert wait_for_exit(processes, 5.0) == []
