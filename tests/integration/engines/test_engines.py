"""End-to-end tests of `psctl run --on` with each launcher backend."""

from __future__ import annotations

import os
import subprocess
import sys
import time
from pathlib import Path

import numpy as np
import pytest
from safetensors.numpy import load_file

from tests.integration.engines.conftest import RAY, BackendSetup

CHECKOUT = Path(__file__).resolve().parents[3]
DEADLINE_S = 100.0

# Each clock subtracts 1. The script kills the server, then a worker, which repeats its clock after the restart.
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
        raise ValueError("injected failure")
    client.barrier()
"""


def build_command(backend: BackendSetup, *flags: str) -> list[str]:
    run = [sys.executable, "-m", "ps.cli.main", "run", "--workers", "2"]
    return [*run, *backend.flags, *flags, "train.py", "--rate", "a b"]


def environment(backend: BackendSetup) -> dict[str, str]:
    inherited = {name: value for name, value in os.environ.items() if not name.startswith("PS_")}
    return {**inherited, "PYTHONPATH": str(CHECKOUT), **backend.env}


def psctl_run(folder: Path, backend: BackendSetup, script: str, *flags: str) -> subprocess.CompletedProcess[str]:
    (folder / "train.py").write_text(script)
    run_args = {"env": environment(backend), "cwd": folder, "capture_output": True, "text": True, "timeout": DEADLINE_S}
    return subprocess.run(build_command(backend, *flags), **run_args)


def processes_in(folder: Path) -> list[str]:
    """Return the command lines of processes whose working directory is `folder`."""
    commands = []
    for process in Path("/proc").glob("[0-9]*"):
        try:
            if (process / "cwd").resolve() == folder.resolve():
                commands.append((process / "cmdline").read_text().replace("\0", " "))
        except OSError:  # the process just exited
            continue
    return commands


def run_and_verify(folder: Path, backend: BackendSetup, script: str) -> str:
    """Run a 20-clock script, verify the saved parameters and return the combined output."""
    flags = ("--replicas", "2", "--optimizer", "sgd:lr=1", "--max-restarts", "1", "--save", "model.safetensors")
    result = psctl_run(folder, backend, script, *flags)
    output = result.stdout + result.stderr
    assert result.returncode == 0, output
    np.testing.assert_array_equal(load_file(folder / "model.safetensors")["w"], np.full(6, 80, np.float32))
    return output


def test_run_survives_server_and_worker_crash(tmp_path: Path, backend: BackendSetup) -> None:
    output = run_and_verify(tmp_path, backend, TRAIN)
    assert "failed over to its follower without data loss" in output
    assert "worker 1: killed by SIGKILL without leaving the cluster; restart 1 of 1" in output
    assert "[worker 0] worker 0 of 2 0 ['--rate', 'a b']" in output
    assert processes_in(tmp_path) == []


@pytest.mark.parametrize("backend", ["command"], indirect=True)
def test_hung_remote_server_is_killed_and_replaced(tmp_path: Path, backend: BackendSetup) -> None:
    script = TRAIN.replace('os.kill(server["pid"], signal.SIGKILL)', 'os.kill(server["pid"], signal.SIGSTOP)')
    output = run_and_verify(tmp_path, backend, script)
    assert "Starting a replacement." in output
    assert processes_in(tmp_path) == []


@pytest.mark.parametrize("backend", ["command", "slurm", RAY], indirect=True)
def test_remote_worker_traceback_is_printed_last(tmp_path: Path, backend: BackendSetup) -> None:
    result = psctl_run(tmp_path, backend, FAIL)
    assert result.returncode == 1, result.stdout + result.stderr
    assert (result.stderr if "slurm" not in backend.flags else result.stdout).endswith("ValueError: injected failure\n")
    assert processes_in(tmp_path) == []


@pytest.mark.parametrize("backend", ["command", RAY], indirect=True)
def test_killed_launcher_leaves_no_remote_processes(tmp_path: Path, backend: BackendSetup) -> None:
    (tmp_path / "train.py").write_text(TRAIN.replace("client.clock < 20", "True"))
    popen_args = {"env": environment(backend), "cwd": tmp_path, "stdout": subprocess.PIPE, "text": True}
    with subprocess.Popen(build_command(backend), **popen_args) as run:
        assert run.stdout is not None
        next(line for line in run.stdout if "worker 0 of 2" in line)
        run.kill()
    deadline = time.monotonic() + DEADLINE_S
    while remaining := processes_in(tmp_path):
        assert time.monotonic() < deadline, f"still running: {remaining}"
        time.sleep(0.05)


@pytest.mark.parametrize("backend", ["command"], indirect=True)
def test_unreachable_host_is_reported_before_launch(tmp_path: Path, backend: BackendSetup) -> None:
    tools = tmp_path / "tools"
    tools.mkdir()
    (tools / "ssh").write_text("#!/bin/sh\necho no route to it >&2\nexit 255\n")
    (tools / "ssh").chmod(0o755)
    result = psctl_run(tmp_path, backend._replace(env={"PATH": f"{tools}:{os.environ['PATH']}"}), FAIL)
    assert (result.returncode, result.stdout) == (2, "")
    assert result.stderr == "psctl run: --on ssh: here: Could not start ps on the host: no route to it\n"


@pytest.mark.parametrize("backend", ["kubernetes"], indirect=True)
def test_missing_image_is_reported(tmp_path: Path, backend: BackendSetup) -> None:
    flags = [*backend.flags[:-1], f"{backend.flags[-1]} --start-timeout 0.1"]
    result = psctl_run(tmp_path, BackendSetup(flags, {**backend.env, "WAITS_FOR": "ErrImagePull"}), FAIL)
    assert (result.returncode, result.stdout) == (2, "")
    message = "Only 0 of 2 tasks connected to this machine: ErrImagePull: no such image"
    assert result.stderr == f"psctl run: --on kubernetes: {message}\n"


@pytest.mark.parametrize("backend", [RAY], indirect=True)
def test_ray_client_address_is_accepted(tmp_path: Path, backend: BackendSetup) -> None:
    flags = ["--on", "ray", f"--engine-args=--address {backend.env['CLIENT_ADDRESS']}"]
    run_and_verify(tmp_path, backend._replace(flags=flags), TRAIN)


@pytest.mark.parametrize("backend", [RAY], indirect=True)
def test_ray_start_timeout_limits_the_wait_for_resources(tmp_path: Path, backend: BackendSetup) -> None:
    flags = [*backend.flags[:-1], f"{backend.flags[-1]} --num-cpus 64 --start-timeout 1"]
    result = psctl_run(tmp_path, backend._replace(flags=flags), FAIL)
    assert result.returncode == 2 and "for each of 2 workers within 1 s" in result.stderr, result.stderr
