"""`psctl run --on ENGINE`: the run of one machine, on others."""

from __future__ import annotations

import os
import subprocess
import sys
import time
from pathlib import Path

import numpy as np
import pytest
from safetensors.numpy import load_file

from tests.integration.engines.conftest import Lab

CHECKOUT = Path(__file__).resolve().parents[3]
DEADLINE_S = 100.0

# Each clock takes 1 off. The server is killed, then a worker, which computes its clock again.
TRAIN = """
import json, os, pathlib, signal, subprocess, sys
import numpy as np
import ps

def kill_the_server():
    ask = [sys.executable, "-m", "ps.cli.main", "status", os.environ["PS_CONTROLLER"], "--json"]
    server = {"follower": ""}
    while server["follower"] != "ready":
        (server,) = json.loads(subprocess.run(ask, capture_output=True, check=True).stdout)["servers"]
    os.kill(server["pid"], signal.SIGKILL)

with ps.connect() as client:
    print("worker", client.rank, "of", client.size, os.environ["PS_LOCAL_RANK"], sys.argv[1:], flush=True)
    client.register({"w": np.full(6, 100, np.float32)})
    while client.clock < 20:
        params = client.pull()
        client.push({"w": np.ones_like(params["w"])})
        if client.rank == 0 and client.clock == 5:
            kill_the_server()
        mark = pathlib.Path("was-killed")
        if client.rank == 1 and client.clock == 10 and not mark.exists():
            mark.touch()
            os.kill(os.getpid(), signal.SIGKILL)
        client.tick()
"""

FAIL = """
import ps

with ps.connect() as client:
    if client.rank == 1:
        raise ValueError("of a wrong sort")
    client.barrier()
"""


def command_of(lab: Lab, *flags: str) -> list[str]:
    run = [sys.executable, "-m", "ps.cli.main", "run", "--workers", "2"]
    return [*run, *lab.flags, *flags, "train.py", "--rate", "a b"]


def environment(lab: Lab) -> dict[str, str]:
    own = {name: value for name, value in os.environ.items() if not name.startswith("PS_")}
    return {**own, "PYTHONPATH": str(CHECKOUT), **lab.env}


def psctl_run(folder: Path, lab: Lab, script: str, *flags: str) -> subprocess.CompletedProcess[str]:
    (folder / "train.py").write_text(script)
    own = {"env": environment(lab), "cwd": folder, "capture_output": True, "text": True, "timeout": DEADLINE_S}
    return subprocess.run(command_of(lab, *flags), **own)


def left_in(folder: Path) -> list[str]:
    """Command lines of processes that work in this folder."""
    found = []
    for process in Path("/proc").glob("[0-9]*"):
        try:
            if (process / "cwd").resolve() == folder.resolve():
                found.append((process / "cmdline").read_text().replace("\0", " "))
        except OSError:  # it has just ended
            continue
    return found


def said_by_whole_run(folder: Path, lab: Lab, script: str) -> str:
    """All that a run of 20 clocks has said, whose values are what they should be."""
    flags = ("--replicas", "2", "--optimizer", "sgd:lr=1", "--max-restarts", "1", "--save", "model.safetensors")
    done = psctl_run(folder, lab, script, *flags)
    said = done.stdout + done.stderr
    assert done.returncode == 0, said
    np.testing.assert_array_equal(load_file(folder / "model.safetensors")["w"], np.full(6, 80, np.float32))
    return said


def test_a_run_outlives_its_server_and_a_worker(tmp_path: Path, lab: Lab) -> None:
    said = said_by_whole_run(tmp_path, lab, TRAIN)
    assert "its follower leads, and nothing is lost" in said
    assert "worker 1: killed by SIGKILL without leaving the cluster; restart 1 of 1" in said
    assert "[worker 0] worker 0 of 2 0 ['--rate', 'a b']" in said
    assert left_in(tmp_path) == []


@pytest.mark.parametrize("lab", ["command"], indirect=True)
def test_a_server_that_hangs_elsewhere_is_ended_and_replaced(tmp_path: Path, lab: Lab) -> None:
    script = TRAIN.replace('os.kill(server["pid"], signal.SIGKILL)', 'os.kill(server["pid"], signal.SIGSTOP)')
    said = said_by_whole_run(tmp_path, lab, script)
    assert "Starting a replacement." in said
    assert left_in(tmp_path) == []


@pytest.mark.parametrize("lab", ["command", "slurm", "ray"], indirect=True)
def test_the_traceback_of_a_worker_is_the_last_thing_that_is_said(tmp_path: Path, lab: Lab) -> None:
    done = psctl_run(tmp_path, lab, FAIL)
    assert done.returncode == 1, done.stdout + done.stderr
    assert (done.stderr if "slurm" not in lab.flags else done.stdout).endswith("ValueError: of a wrong sort\n")
    assert left_in(tmp_path) == []


@pytest.mark.parametrize("lab", ["command", "ray"], indirect=True)
def test_nothing_is_left_of_a_run_whose_launcher_was_killed(tmp_path: Path, lab: Lab) -> None:
    (tmp_path / "train.py").write_text(TRAIN.replace("client.clock < 20", "True"))
    how = {"env": environment(lab), "cwd": tmp_path, "stdout": subprocess.PIPE, "text": True}
    with subprocess.Popen(command_of(lab), **how) as run:
        assert run.stdout is not None
        next(line for line in run.stdout if "worker 0 of 2" in line)
        run.kill()
    deadline = time.monotonic() + DEADLINE_S
    while left := left_in(tmp_path):
        assert time.monotonic() < deadline, f"expected all to end, got {left}"
        time.sleep(0.05)


@pytest.mark.parametrize("lab", ["command"], indirect=True)
def test_a_host_that_does_not_answer_is_named_before_anything_starts(tmp_path: Path, lab: Lab) -> None:
    tools = tmp_path / "tools"
    tools.mkdir()
    (tools / "ssh").write_text("#!/bin/sh\necho no route to it >&2\nexit 255\n")
    (tools / "ssh").chmod(0o755)
    done = psctl_run(tmp_path, lab._replace(env={"PATH": f"{tools}:{os.environ['PATH']}"}), FAIL)
    assert (done.returncode, done.stdout) == (2, "")
    assert done.stderr == "psctl run: --on ssh: here: Could not start ps on the host: no route to it\n"


@pytest.mark.parametrize("lab", ["kubernetes"], indirect=True)
def test_an_image_that_is_not_there_is_named(tmp_path: Path, lab: Lab) -> None:
    done = psctl_run(tmp_path, lab._replace(env={**lab.env, "WAITS_FOR": "ErrImagePull"}), FAIL)
    assert (done.returncode, done.stdout) == (2, "")
    why = "Only 0 of 2 tasks connected to this machine: ErrImagePull: no such image"
    assert done.stderr == f"psctl run: --on kubernetes: {why}\n"
