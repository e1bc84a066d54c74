"""Tests that server failover and controller recovery lose or duplicate no updates."""

from __future__ import annotations

import json
import os
import re
import signal
import subprocess
import sys
from pathlib import Path

import numpy as np
import pytest

from tests.integration.processes.helpers import (
    CHECKOUT,
    SCRIPTS,
    ProcessHarness,
    descendants,
    is_server,
    status,
    wait_until,
)

WORKERS, UNTIL = 2, 1500


@pytest.mark.parametrize("consistency", ["async", pytest.param("bsp", marks=pytest.mark.soak)])
def test_training_survives_killed_and_hung_servers(harness: ProcessHarness, consistency: str) -> None:
    (harness.folder / "until").write_text(str(UNTIL))
    flags = {"workers": WORKERS, "servers": 2, "replicas": 2, "consistency": consistency, "optimizer": "add"}
    run = harness.psctl("counts.py", **flags)

    def servers() -> list[int]:
        return [pid for pid in descendants(run.pid) if is_server(pid)]

    harness.wait_for_event("begins 0 0", run, 60.0)
    environment = Path(f"/proc/{servers()[0]}/environ").read_bytes().split(b"\0")
    [address] = [entry.partition(b"=")[2].decode() for entry in environment if entry.startswith(b"PS_CONTROLLER=")]

    victims: list[int] = []

    def can_fail_over() -> bool:
        pids = servers()
        is_replaced = len(pids) == 4 and not set(pids) & set(victims)
        return is_replaced and all(server["follower"] == "ready" for server in status(address)["servers"])

    for index, number in enumerate((signal.SIGKILL, signal.SIGSTOP)):  # the victim may be a primary or a follower
        wait_until("every shard has a ready follower", can_fail_over, 40.0)
        victims.append(servers()[index])
        os.kill(victims[-1], number)
    code, _, err = run.wait(150.0)
    assert code == 0 and err.count("Starting a replacement.") == 2, err
    for rank in range(WORKERS):
        for name, array in harness.result(f"values-{rank}").items():
            np.testing.assert_array_equal(array, WORKERS * UNTIL * (UNTIL + 1) / 2, err_msg=name)


def test_killed_controller_resumes_from_state_file(harness: ProcessHarness) -> None:
    """Workers reach their final barrier while the controller is down and must wait for it."""
    (harness.folder / "until").write_text("200")
    psctl = [sys.executable, "-m", "ps.cli.main"]
    flags = ["--state", harness.folder / "state", "--workers", WORKERS, "--optimizer", "add", "--port"]
    first = harness.start("controller", [*psctl, "controller", *flags, 0])
    wait_until("the controller is listening", lambda: "PS_CONTROLLER=" in first.output())
    [address] = re.findall(r"PS_CONTROLLER=(\S+)", first.output())
    command = [*psctl, "server", "--controller", address]
    others = [harness.start("server", command)]
    for rank in range(WORKERS):
        script = [SCRIPTS / "counts.py", harness.folder]
        others.append(harness.start(f"worker {rank}", [*psctl, "worker", "--controller", address, *script]))
    harness.wait_for_event("begins 1 0", first, 60.0)
    first.kill()
    restarted = harness.start("again", [*psctl, "controller", *flags, 0])
    ends = [running.wait(60.0) for running in (restarted, *others)]
    assert [end.code for end in ends] == [0] * (WORKERS + 2), "\n".join(map(str, ends))
    assert not (harness.folder / "state").exists()
    for rank in range(WORKERS):
        for name, array in harness.result(f"values-{rank}").items():
            np.testing.assert_array_equal(array, WORKERS * 200 * 201 / 2, err_msg=name)


def test_manually_started_servers_fail_over() -> None:
    """The benchmark waits for a ready follower before each kill and verifies the sums at the end."""
    command = [sys.executable, "-m", "benchmarks.failover", "--kills", "2", "--size", "3000"]
    run = subprocess.run(command, cwd=CHECKOUT, capture_output=True, text=True, timeout=100, check=False)
    assert run.returncode == 0, run.stderr
    summary = json.loads(run.stdout)
    assert (summary["kills"], summary["wrong values"]) == (2, 0) and summary["pushes"] > 2
