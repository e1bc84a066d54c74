"""Tests for resuming from checkpoints after SIGKILL, SIGTERM to all processes or a server crash."""

from __future__ import annotations

import os
import signal
import sys

import numpy as np
import pytest

from ps.checkpoint.numbered_checkpoints import CheckpointSeries
from ps.checkpoint.store import CheckpointStore
from tests.integration.processes.helpers import ProcessHarness, RunningCommand, descendants, is_server, wait_until

WORKERS = 2


@pytest.mark.parametrize("consistency", ["async", pytest.param("bsp", marks=pytest.mark.soak)])
def test_rerunning_command_resumes_from_checkpoint(harness: ProcessHarness, consistency: str) -> None:
    folder = harness.folder / "checkpoints"
    series = CheckpointSeries(CheckpointStore(str(folder)))

    def command() -> RunningCommand:
        flags = {"workers": WORKERS, "servers": 2, "consistency": consistency, "optimizer": "add"}
        return harness.psctl("counts.py", **flags, checkpoint_dir=folder, checkpoint_every="20clocks")

    (harness.folder / "until").write_text(str(10**9))
    first = command()
    wait_until("there are two checkpoints", lambda: len(series.numbers()) >= 2, 60.0)
    first.kill()  # SIGKILL to all processes

    resume_point, _ = series.newest()
    assert resume_point is not None
    second = command()
    for rank in range(WORKERS):
        assert harness.wait_for_event(f"begins {rank} {resume_point.clocks[rank]}", second) == []
    wait_until("there is a newer checkpoint", lambda: max(series.numbers()) > resume_point.number, 60.0)
    for pid in [*descendants(second.pid), second.pid]:  # as a scheduler does
        os.kill(pid, signal.SIGTERM)
    code, _, err = second.wait(60.0)
    assert code == 143 and f"Resuming from checkpoint {resume_point.number} in {folder}" in err, err
    last, _ = series.newest()
    assert last is not None and f"Wrote checkpoint {last.number}: clock {last.clock}" in err, err
    assert last.clock > resume_point.clock and "psctl status 127.0.0.1:" in err, err

    until = max(last.clocks.values()) + 10
    (harness.folder / "until").write_text(str(until))
    code, _, err = command().wait(60.0)
    assert code == 0, err
    for rank in range(WORKERS):
        for name, array in harness.result(f"values-{rank}").items():
            np.testing.assert_array_equal(array, WORKERS * until * (until + 1) / 2, err_msg=name)


def test_server_crash_restarts_run_from_checkpoint(harness: ProcessHarness) -> None:
    folder = harness.folder / "checkpoints"
    series = CheckpointSeries(CheckpointStore(str(folder)))
    (harness.folder / "until").write_text("400")
    flags = {"workers": WORKERS, "servers": 2, "consistency": "async", "optimizer": "add", "max_restarts": 1}
    run = harness.psctl("counts.py", **flags, checkpoint_dir=folder, checkpoint_every="10clocks")
    wait_until("there is a checkpoint", lambda: len(series.numbers()) > 0, 60.0)
    os.kill(next(pid for pid in descendants(run.pid) if is_server(pid)), signal.SIGKILL)
    code, _, err = run.wait(60.0)
    assert (
        code == 0 and "was lost" in err and "Restarting all processes from the last checkpoint (restart 1 of 1)." in err
    ), err
    for rank in range(WORKERS):
        np.testing.assert_array_equal(harness.result(f"values-{rank}")["w"], WORKERS * 400 * 401 / 2)


def test_script_that_never_closes_its_client_saves_its_state_at_exit(harness: ProcessHarness) -> None:
    folder, script = harness.folder / "checkpoints", harness.folder / "unclosed.py"
    script.write_text(
        "import numpy as np, ps\nclient = ps.connect()\nclient.register({'w': np.zeros(3)})\n"
        "client.push_pull({'w': np.ones(3)})\n"
    )
    command = [sys.executable, "-m", "ps.cli.main", "run", "--workers", 1, "--checkpoint-dir", folder, script]
    code, _, err = harness.start("run", command).wait(60.0)
    manifest, _ = CheckpointSeries(CheckpointStore(str(folder))).newest()
    assert code == 0 and manifest is not None and (manifest.clock, list(manifest.workers)) == (1, [0]), err
