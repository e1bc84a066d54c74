"""Tests for `psctl controller`, `server` and `worker` as separate processes on loopback."""

from __future__ import annotations

import json
import os
import re
import signal
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
from safetensors.numpy import load_file

from ps.control.admin_client import ask_stop, fetch_status
from ps.experiments.trace_export import read_peers
from tests.integration.processes.helpers import wait_until

CHECKOUT = Path(__file__).resolve().parents[3]
DEADLINE_S = 120.0
CONTROLLER_LOST = "(is unreachable.* Training continues)"

TRAIN = """
import os, sys, time
import numpy as np
import ps

with ps.connect() as client:
    client.register({"w": np.zeros(4, np.float32)})
    print("rank", client.rank, sys.argv[1:], flush=True)
    for clock in range(3):
        client.pull()
        client.push({"w": np.ones(4, np.float32)})
        if "logs" in sys.argv:
            client.log(half=clock / 2)
        client.tick()
    if "fails" in sys.argv:
        raise ValueError("on purpose")
    while "endless" in sys.argv and not client.should_stop:
        client.pull()
        time.sleep(0.01)  # avoid starving the other processes
        client.tick()
"""


class ManualCluster:
    """A working directory with a training script, and the processes started in it."""

    def __init__(self, folder: Path) -> None:
        self.folder = folder
        self.address = ""
        self.started: list[subprocess.Popen[str]] = []
        (folder / "train.py").write_text(TRAIN)
        self.env = {k: v for k, v in os.environ.items() if not k.startswith("PS_")}
        self.env |= {"PYTHONPATH": str(CHECKOUT), "OMP_NUM_THREADS": "1"}

    def psctl(self, *argv: str, **env: str) -> subprocess.Popen[str]:
        """Start a `psctl` command with stdout and stderr on one pipe."""
        pipes: Any = {"stdout": subprocess.PIPE, "stderr": subprocess.STDOUT, "text": True}
        command = [sys.executable, "-m", "ps.cli.main", *argv]
        process = subprocess.Popen(command, env={**self.env, **env}, cwd=self.folder, **pipes)
        self.started.append(process)
        return process

    def controller(self, *flags: str) -> subprocess.Popen[str]:
        """Start a controller, wait until it listens and store its address."""
        process = self.psctl("controller", "--port", "0", *flags)
        self.address = read_until(process, r"PS_CONTROLLER=(\S+) PS_JOB=[0-9a-f]{32}\n")
        return process

    def server(self, **env: str) -> subprocess.Popen[str]:
        return self.psctl("server", "--controller", self.address, **env)

    def worker(self, *args: str) -> subprocess.Popen[str]:
        return self.psctl("worker", "--controller", self.address, "train.py", *args)


def read_until(process: subprocess.Popen[str], pattern: str) -> str:
    """Read output until a line matches `pattern` and return the first group."""
    assert process.stdout is not None
    skipped = []
    for line in process.stdout:
        if (match := re.search(pattern, line)) is not None:
            return match[1]
        skipped.append(line)
    raise AssertionError(f"no {pattern!r} in {skipped}")


def wait_for_result(process: subprocess.Popen[str]) -> tuple[int, str]:
    """Wait for a process and return its exit code and remaining output."""
    out, _ = process.communicate(timeout=DEADLINE_S)
    return process.returncode, out


@pytest.fixture
def cluster(tmp_path: Path) -> Iterator[ManualCluster]:
    manual_cluster = ManualCluster(tmp_path)
    yield manual_cluster
    for process in manual_cluster.started:
        process.kill()
        process.communicate()


def test_manually_started_cluster_completes(cluster: ManualCluster) -> None:
    controller = cluster.controller("--servers", "2", "--workers", "2")
    servers, workers = (
        [cluster.server(PS_SHARD=str(1 - i)) for i in range(2)],
        [cluster.worker("--servers", "x"), cluster.worker()],
    )
    results = [wait_for_result(process) for process in workers]
    assert sorted(results) == [(0, "rank 0 ['--servers', 'x']\n"), (0, "rank 1 []\n")] or sorted(results) == [
        (0, "rank 0 []\n"),
        (0, "rank 1 ['--servers', 'x']\n"),
    ]
    assert [wait_for_result(process) for process in servers] == [(0, "psctl server: all workers are done\n")] * 2
    code, out = wait_for_result(controller)
    assert code == 0 and out.endswith("ps: Job ended: all workers are done\n"), out
    assert "ps: All servers and workers have joined.\n" in out or "Waiting for" not in out


def test_traced_controller_writes_trace(cluster: ManualCluster) -> None:
    processes = [cluster.controller("--trace", "true"), cluster.server(), cluster.worker("endless")]
    wait_until(
        "the server reports",
        lambda: fetch_status(cluster.address)["metrics"].get("server:0", {}).get("spans"),
        DEADLINE_S,
    )
    ask_stop(cluster.address, "traced")
    assert [wait_for_result(process)[0] for process in processes] == [0, 0, 0]
    [log_dir] = (cluster.folder / "ps-logs").iterdir()
    assert {peer for peer, metrics in read_peers(log_dir).items() if metrics.spans} == {"server:0", "worker:0"}


def test_worker_failure_fails_all_processes(cluster: ManualCluster) -> None:
    controller = cluster.controller()
    server, worker = cluster.server(), cluster.worker("fails")
    code, out = wait_for_result(worker)
    assert code == 1 and out.endswith("ValueError: on purpose\n")
    code, out = wait_for_result(controller)
    assert code == 1 and "ps: Job failed: worker 0 failed at clock 3:" in out
    assert wait_for_result(server)[0] == 1


COMMAND = 'echo from sh: $PS_CONTROLLER $OMP_NUM_THREADS $*; exec {} train.py "$@"'


def test_worker_runs_arbitrary_command(cluster: ManualCluster) -> None:
    """`psctl` executes the command in place, so exit code, output and signals belong to the command."""
    controller = cluster.controller("--workers", "2")
    server = cluster.server()
    cluster.env.pop("OMP_NUM_THREADS")
    shell = ["--", "sh", "-c", COMMAND.format(sys.executable), "sh"]
    worker = cluster.psctl("worker", "--controller", cluster.address, *shell, "--", "-x", OMP_NUM_THREADS="3")
    other = cluster.psctl("worker", *shell, PS_CONTROLLER=cluster.address)  # OMP_NUM_THREADS must stay unset
    for code, out in (wait_for_result(worker), wait_for_result(other)):
        assert code == 0
        assert re.fullmatch(rf"from sh: {cluster.address}( 3 -- -x)?\nrank [01] (\['--', '-x'\]|\[\])\n", out), out
    assert wait_for_result(server)[0] == 0 and wait_for_result(controller)[0] == 0


@pytest.mark.parametrize(("extra_env", "code"), [({}, 0), ({"PS_LEAVES": "143"}, 143)])
def test_worker_leaves_gracefully_on_sigterm(cluster: ManualCluster, extra_env: dict[str, str], code: int) -> None:
    """The job fails because its only worker left. PS_LEAVES sets a nonzero code, so a scheduler restarts the worker."""
    script = TRAIN.replace("import ps\n", "import ps\nimport atexit\natexit.register(print, 'all is written')\n")
    (cluster.folder / "train.py").write_text(script)
    controller = cluster.controller()
    server = cluster.server()
    worker = cluster.psctl(
        "worker", "--controller", cluster.address, "--", sys.executable, "train.py", "endless", **extra_env
    )
    read_until(worker, "(rank 0)")
    worker.send_signal(signal.SIGTERM)
    exit_code, out = wait_for_result(worker)
    assert exit_code == code and out.endswith("all is written\n")
    assert wait_for_result(controller)[0] == 1 and wait_for_result(server)[0] == 1


@pytest.mark.parametrize("number", [signal.SIGTERM, pytest.param(signal.SIGINT, marks=pytest.mark.soak)])
def test_signal_to_controller_stops_job(cluster: ManualCluster, number: signal.Signals) -> None:
    controller = cluster.controller()
    server, worker = cluster.server(), cluster.worker("endless")
    read_until(worker, "(rank 0)")
    controller.send_signal(number)
    assert wait_for_result(worker)[0] == 0 and wait_for_result(server)[0] == 0
    code, out = wait_for_result(controller)
    assert code == 0 and out.endswith(f"ps: Job ended: interrupted by {number.name} to the controller\n"), out


def test_second_signal_stops_waiting_for_workers(cluster: ManualCluster) -> None:
    (cluster.folder / "train.py").write_text(
        TRAIN.replace("    for clock", "    input() or sys.stdin.read()\n    for clock")
    )
    controller, server = cluster.controller(), cluster.server()
    read, write = os.pipe()
    worker = subprocess.Popen(
        [sys.executable, "-m", "ps.cli.main", "worker", "--controller", cluster.address, "train.py"],
        stdin=read, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True, env=cluster.env, cwd=cluster.folder,
    )  # fmt: skip
    cluster.started.append(worker)
    read_until(worker, "(rank 0)")
    controller.send_signal(signal.SIGTERM)
    wait_until("the job is stopping", lambda: fetch_status(cluster.address)["stopped"] is not None)
    controller.send_signal(signal.SIGTERM)
    code, out = wait_for_result(controller)
    assert "ps: No longer waiting for worker 0.\n" in out and code == 0
    assert wait_for_result(server)[0] == 0
    os.close(write)
    os.close(read)


@pytest.mark.parametrize("number", [signal.SIGTERM, pytest.param(signal.SIGINT, marks=pytest.mark.soak)])
def test_signaled_server_reports_sender_and_lost_slices(cluster: ManualCluster, number: signal.Signals) -> None:
    controller = cluster.controller()
    server, worker = cluster.server(), cluster.worker("endless")
    read_until(worker, "(rank 0)")
    wait_until("the worker has pushed", lambda: fetch_status(cluster.address)["workers"][0]["clock"] >= 3)
    server.send_signal(number)
    sender = rf"{number.name} from pid {os.getpid()} \(.+\) on {os.uname().nodename}"
    lost = rf"server 0 was lost \(it was asked to stop by {sender}\) with the only copy of 'w'; restart the job\n"
    code, out = wait_for_result(server)
    assert code == 128 + number and re.fullmatch(f"psctl server: {lost}", out), out
    code, out = wait_for_result(controller)
    assert code == 1 and re.search(f"ps: Job failed: {lost}", out), out
    code, out = wait_for_result(worker)
    assert code == 0 or "it was asked to stop by" in out, out  # it either sees should_stop or raises


def test_controller_saves_parameters_and_logs_metrics(cluster: ManualCluster) -> None:
    controller = cluster.controller("--save", "model.st", "--log-dir", "logs")
    (cluster.folder / "server.toml").write_text(f'controller = "{cluster.address}"\nlisten = "127.0.0.1:0"\n')
    server, worker = cluster.psctl("server", "--config", "server.toml"), cluster.worker("logs")
    assert [wait_for_result(process)[0] for process in (worker, controller, server)] == [0, 0, 0]
    assert load_file(cluster.folder / "model.st")["w"].tolist() == pytest.approx([-0.3] * 4)
    (log_file,) = cluster.folder.glob("logs/*/run.jsonl")
    first, *logged, last = (json.loads(line) for line in log_file.read_text().splitlines())
    assert (first["event"], last["reason"], last["exit_code"]) == ("start", "all workers are done", 0)
    assert [(row["clock"], row["value"]) for row in logged if row["name"] == "half"] == [
        (clock, clock / 2) for clock in range(3)
    ]


def test_parameters_are_saved_when_all_processes_get_sigterm(cluster: ManualCluster) -> None:
    """This emulates a scheduler that signals the controller last."""
    controller = cluster.controller("--save", "model.st")
    server, worker = cluster.server(), cluster.worker("endless")
    read_until(worker, "(rank 0)")
    wait_until("the worker has pushed", lambda: fetch_status(cluster.address)["workers"][0]["clock"] >= 3)
    for process in (worker, server, controller):
        process.send_signal(signal.SIGTERM)
    code, out = wait_for_result(controller)
    assert code == 0 and "ps: Parameters saved to model.st\n" in out, out
    assert load_file(cluster.folder / "model.st")["w"].tolist() == pytest.approx([-0.3] * 4)
    assert [wait_for_result(process)[0] for process in (worker, server)] == [0, 128 + signal.SIGTERM]


def test_save_error_fails_job(cluster: ManualCluster) -> None:
    (cluster.folder / "models").mkdir()
    controller, server = cluster.controller("--save", "models/model.st"), cluster.server()
    worker = cluster.worker("endless")
    read_until(worker, "(rank 0)")
    (cluster.folder / "models").rmdir()
    ask_stop(cluster.address, "enough")
    code, out = wait_for_result(controller)
    assert code == 1 and "ps: Job failed: Could not save the parameters\n" in out, out
    assert out.splitlines()[-1].startswith("save: models/model.st: "), out
    assert wait_for_result(worker)[0] == 0 and wait_for_result(server)[0] == 0


def test_controller_applies_stop_rules(cluster: ManualCluster) -> None:
    controller = cluster.controller("--stop-after", "5clocks")
    _, worker = cluster.server(), cluster.worker("endless")
    assert wait_for_result(worker)[0] == 0
    code, out = wait_for_result(controller)
    assert code == 0 and out.endswith("ps: Job ended: --stop-after 5clocks is reached\n")


def test_server_exits_without_controller_and_workers(cluster: ManualCluster) -> None:
    controller = cluster.controller("--timeout-s", "0.5")
    server = cluster.server()
    # Metrics prove that the server has finished joining. Before that, it would try to reconnect.
    wait_until("the server reports metrics", lambda: bool(fetch_status(cluster.address)["metrics"]), DEADLINE_S)
    controller.kill()
    code, out = wait_for_result(server)
    assert code == 1 and re.search(CONTROLLER_LOST, out)


def test_worker_and_server_finish_after_controller_dies(cluster: ManualCluster) -> None:
    train = TRAIN.replace('    while "endless"', '    sys.stdin.readline()\n    while "endless"').replace("(3)", "(1)")
    (cluster.folder / "train.py").write_text(train)
    controller, server = cluster.controller("--timeout-s", "30"), cluster.server()
    worker = subprocess.Popen(
        [sys.executable, "-m", "ps.cli.main", "worker", "--controller", cluster.address, "train.py"],
        stdin=subprocess.PIPE, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True,
        env=cluster.env, cwd=cluster.folder,
    )  # fmt: skip
    cluster.started.append(worker)
    read_until(worker, "(rank 0)")
    controller.kill()
    read_until(server, CONTROLLER_LOST)
    assert worker.stdin is not None
    out, _ = worker.communicate("go on\n", timeout=DEADLINE_S)
    assert worker.returncode == 0, out
    assert wait_for_result(server)[0] == 1  # without waiting for the timeout, because all workers have left
