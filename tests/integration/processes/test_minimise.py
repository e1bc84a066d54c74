"""`client.minimise` among real processes."""

from __future__ import annotations

import os
import re
import signal
import sys

import numpy as np

from ps.checkpoint.series import Series
from ps.checkpoint.store import Store
from tests.integration.processes.helpers import SCRIPTS, Stage, status, wait_until
from tests.minimising import logistic, reference

SEED, STEPS = 3, 8


def test_it_goes_on_when_a_worker_and_the_controller_are_killed(stage: Stage) -> None:
    for rank in "01":
        stage.gate(rank)
    psctl = [sys.executable, "-m", "ps.cli.main"]
    flags = ["--state", stage.folder / "state", "--workers", 2, "--servers", 2, "--port", 0]
    first = stage.start("controller", [*psctl, "controller", *flags])
    wait_until("it listens", lambda: "PS_CONTROLLER=" in first.said())
    [address] = re.findall(r"PS_CONTROLLER=(\S+)", first.said())
    there = ["--controller", address]
    others = [stage.start(f"server {shard}", [*psctl, "server", *there]) for shard in range(2)]
    script = [SCRIPTS / "minimise.py", stage.folder, SEED, STEPS]
    others += [stage.start(f"worker {rank}", [*psctl, "worker", *there, *script]) for rank in range(2)]
    os.kill(int(stage.sign("held 1", first)[0]), signal.SIGKILL)
    wait_until("worker 1 is lost", lambda: status(address)["workers"][1]["state"] == "lost")
    stage.sign("held 0", first)
    first.end()
    again = stage.start("again", [*psctl, "controller", *flags])
    stage.open_gate("0")
    assert again.wait().code == 0, again.said()
    assert sorted(running.wait().code for running in others) == [-signal.SIGKILL, 0, 0, 0]
    found = stage.result("found-0")
    tried, taken = reference(logistic(SEED), STEPS, 4)
    assert found["passes"] == len(tried)
    np.testing.assert_allclose(found["loss"], taken[-1], rtol=1e-9)
    np.testing.assert_allclose(found["point"], tried[-1], rtol=1e-6, atol=1e-9)


def test_the_last_checkpoint_of_a_run_has_the_best_point_so_far(stage: Stage) -> None:
    """Else it would wait for the end of the call, which takes one clock, and all steps would be lost."""
    stage.gate("0")
    folder = stage.folder / "checkpoints"
    run = stage.psctl("minimise.py", SEED, 100, workers=1, checkpoint_dir=folder)
    stage.sign("held 0", run)  # in its fourth pass
    os.kill(run.pid, signal.SIGINT)
    wait_until("it is to be written", lambda: "Writing a final checkpoint" in run.said())
    stage.open_gate("0")
    code, _, err = run.wait()
    assert code == 130 and "Wrote checkpoint 1: clock 1" in err, err
    made, _ = Series(Store(str(folder))).newest()
    assert made is not None and made.clocks == {0: 1}
    assert stage.result("found-0")["passes"] == 3
