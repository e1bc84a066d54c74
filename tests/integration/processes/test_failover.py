"""Servers die or hang while workers train: each has a follower, and nothing is lost or counted twice."""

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

from tests.integration.processes.helpers import CHECKOUT, SCRIPTS, Stage, descendants, is_server, status, wait_until

WORKERS, UNTIL = 2, 1500


@pytest.mark.parametrize("consistency", ["async", pytest.param("bsp", marks=pytest.mark.soak)])
def test_training_goes_on_when_servers_die_or_hang(stage: Stage, consistency: str) -> None:
    (stage.folder / "until").write_text(str(UNTIL))
    flags = {"workers": WORKERS, "servers": 2, "replicas": 2, "consistency": consistency, "optimizer": "add"}
    run = stage.psctl("counts.py", **flags)

    def servers() -> list[int]:
        return [pid for pid in descendants(run.pid) if is_server(pid)]

    stage.sign("begins 0 0", run, 60.0)
    environment = Path(f"/proc/{servers()[0]}/environ").read_bytes().split(b"\0")
    [address] = [one.partition(b"=")[2].decode() for one in environment if one.startswith(b"PS_CONTROLLER=")]

    gone: list[int] = []

    def may_lose_one() -> bool:
        there = servers()
        is_noticed = len(there) == 4 and not set(there) & set(gone)
        return is_noticed and all(server["follower"] == "ready" for server in status(address)["servers"])

    for one, how in enumerate((signal.SIGKILL, signal.SIGSTOP)):  # it leads or it follows
        wait_until("each server has a follower that could lead", may_lose_one, 40.0)
        gone.append(servers()[one])
        os.kill(gone[-1], how)
    code, _, err = run.wait(60.0)
    assert code == 0 and err.count("Starting a replacement.") == 2, err
    for rank in range(WORKERS):
        for name, array in stage.result(f"values-{rank}").items():
            np.testing.assert_array_equal(array, WORKERS * UNTIL * (UNTIL + 1) / 2, err_msg=name)


def test_a_controller_that_is_killed_goes_on_with_the_run(stage: Stage) -> None:
    """While it is away workers come to their last barrier, which waits for it."""
    (stage.folder / "until").write_text("200")
    psctl = [sys.executable, "-m", "ps.cli.main"]
    flags = ["--state", stage.folder / "state", "--workers", WORKERS, "--optimizer", "add", "--port"]
    first = stage.start("controller", [*psctl, "controller", *flags, 0])
    wait_until("it listens", lambda: "PS_CONTROLLER=" in first.said())
    [address] = re.findall(r"PS_CONTROLLER=(\S+)", first.said())
    command = [*psctl, "server", "--controller", address]
    others = [stage.start("server", command)]
    for rank in range(WORKERS):
        script = [SCRIPTS / "counts.py", stage.folder]
        others.append(stage.start(f"worker {rank}", [*psctl, "worker", "--controller", address, *script]))
    stage.sign("begins 1 0", first, 60.0)
    first.end()
    again = stage.start("again", [*psctl, "controller", *flags, 0])
    ends = [running.wait(60.0) for running in (again, *others)]
    assert [end.code for end in ends] == [0] * (WORKERS + 2), "\n".join(map(str, ends))
    assert not (stage.folder / "state").exists()
    for rank in range(WORKERS):
        for name, array in stage.result(f"values-{rank}").items():
            np.testing.assert_array_equal(array, WORKERS * 200 * 201 / 2, err_msg=name)


def test_servers_that_are_started_by_hand_follow_and_lead() -> None:
    """The benchmark waits until the status says "ready", and counts at the end."""
    command = [sys.executable, "-m", "benchmarks.failover", "--kills", "2", "--size", "3000"]
    run = subprocess.run(command, cwd=CHECKOUT, capture_output=True, text=True, timeout=100, check=False)
    assert run.returncode == 0, run.stderr
    said = json.loads(run.stdout)
    assert (said["kills"], said["wrong values"]) == (2, 0) and said["pushes"] > 2
