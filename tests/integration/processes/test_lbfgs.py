"""Tests for L-BFGS (`client.minimize`) with real processes."""

from __future__ import annotations

import os
import re
import signal
import sys

import numpy as np

from ps.checkpoint.numbered_checkpoints import CheckpointSeries
from ps.checkpoint.store import CheckpointStore
from tests.integration.processes.helpers import SCRIPTS, ProcessHarness, status, wait_until
from tests.lbfgs_reference import logistic, reference_lbfgs

SEED, STEPS = 3, 8


def test_lbfgs_survives_worker_and_controller_crash(harness: ProcessHarness) -> None:
    for rank in "01":
        harness.create_gate(rank)
    psctl = [sys.executable, "-m", "ps.cli.main"]
    flags = ["--state", harness.folder / "state", "--workers", 2, "--servers", 2, "--port", 0]
    first = harness.start("controller", [*psctl, "controller", *flags])
    wait_until("the controller is listening", lambda: "PS_CONTROLLER=" in first.output())
    [address] = re.findall(r"PS_CONTROLLER=(\S+)", first.output())
    controller_flags = ["--controller", address]
    others = [harness.start(f"server {shard}", [*psctl, "server", *controller_flags]) for shard in range(2)]
    script = [SCRIPTS / "lbfgs.py", harness.folder, SEED, STEPS]
    others += [harness.start(f"worker {rank}", [*psctl, "worker", *controller_flags, *script]) for rank in range(2)]
    os.kill(int(harness.wait_for_event("held 1", first)[0]), signal.SIGKILL)
    wait_until("worker 1 is lost", lambda: status(address)["workers"][1]["state"] == "lost")
    harness.wait_for_event("held 0", first)
    first.kill()
    restarted = harness.start("again", [*psctl, "controller", *flags])
    harness.open_gate("0")
    assert restarted.wait().code == 0, restarted.output()
    assert sorted(running.wait().code for running in others) == [-signal.SIGKILL, 0, 0, 0]
    result = harness.result("found-0")
    points, losses = reference_lbfgs(logistic(SEED), STEPS, 4)
    assert result["passes"] == len(points)
    np.testing.assert_allclose(result["loss"], losses[-1], rtol=1e-9)
    np.testing.assert_allclose(result["point"], points[-1], rtol=1e-6, atol=1e-9)


def test_final_checkpoint_contains_best_point_so_far(harness: ProcessHarness) -> None:
    """The whole call is one clock, so a checkpoint that waited for the next clock would lose all its steps."""
    harness.create_gate("0")
    folder = harness.folder / "checkpoints"
    run = harness.psctl("lbfgs.py", SEED, 100, workers=1, checkpoint_dir=folder)
    harness.wait_for_event("held 0", run)  # in its fourth pass
    os.kill(run.pid, signal.SIGINT)
    wait_until("the checkpoint is requested", lambda: "Writing a final checkpoint" in run.output())
    harness.open_gate("0")
    code, _, err = run.wait()
    assert code == 130 and "Wrote checkpoint 1: clock 1" in err, err
    manifest, _ = CheckpointSeries(CheckpointStore(str(folder))).newest()
    assert manifest is not None and manifest.clocks == {0: 1}
    assert harness.result("found-0")["passes"] == 3
