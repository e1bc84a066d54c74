"""Tests for the health probes and metrics endpoints of real processes, including authorization and failover."""

from __future__ import annotations

import os
import re
import signal
import subprocess
import sys
from pathlib import Path
from urllib.error import HTTPError
from urllib.request import Request, build_opener

import pytest
from prometheus_client.parser import text_string_to_metric_families

from ps.transport.key import make_key, read_key
from ps.web.auth import bearer_token
from tests.integration.processes.helpers import SCRIPTS, ProcessHarness, RunningCommand, environment, wait_until

PSCTL = [sys.executable, "-m", "ps.cli.main"]
CLOCKS = 3
DEADLINE_S = 30.0


def get(address: str, path: str, token: str = "") -> tuple[int, str]:
    """Return the status and body of a GET request, or (0, "") if the connection fails."""
    headers = {"Authorization": f"Bearer {token}"} if token else {}
    try:
        with build_opener().open(Request(f"http://{address}{path}", headers=headers), timeout=DEADLINE_S) as reply:
            return reply.status, reply.read().decode()
    except HTTPError as error:
        with error:
            return error.code, error.read().decode()
    except OSError:
        return 0, ""


def total(address: str, name: str, token: str = "", **labels: str) -> float:
    """Return the sum of a metric's samples that have the given labels."""
    families = text_string_to_metric_families(get(address, "/metrics", token)[1])
    rows = [sample for family in families for sample in family.samples if sample.name == name]
    return sum(sample.value for sample in rows if labels.items() <= sample.labels.items())


class Cluster:
    """A manually started cluster in which every process has its own HTTP address."""

    def __init__(self, harness: ProcessHarness, *flags: object, **env: str) -> None:
        self._harness, self._env = harness, env
        self.controller, self.dashboard = self.start("controller", "--port", 0, "--optimizer", "add", *flags)
        wait_until("the controller is listening", lambda: "PS_CONTROLLER=" in self.controller.output(), 30.0)
        self._env |= {"PS_CONTROLLER": re.findall(r"PS_CONTROLLER=(\S+)", self.controller.output())[0]}

    def start(self, command: str, *flags: object, name: str = "") -> tuple[RunningCommand, str]:
        """Start a `psctl` command and return the process and its HTTP address."""
        argv = [*PSCTL, command, "--http", "127.0.0.1:0", *flags]
        started = self._harness.start(name or command, argv, environment(**self._env))
        pattern = re.compile(r"(?:metrics|Prometheus): http://([^/]+)/")
        wait_until("the HTTP address is printed", lambda: pattern.search(started.output()) is not None, 30.0)
        return started, pattern.findall(started.output())[0]


@pytest.mark.parametrize("has_key", [False, True])
def test_each_process_serves_own_metrics_and_controller_serves_all(
    harness: ProcessHarness, tmp_path: Path, has_key: bool
) -> None:
    env, bearer = {}, ""
    if has_key:
        make_key(str(tmp_path / "key"))
        env, bearer = {"PS_KEY": str(tmp_path / "key")}, bearer_token(read_key(str(tmp_path / "key")))
    harness.create_gate("0")
    cluster = Cluster(harness, **env)
    server, server_http = cluster.start("server")
    worker, worker_http = cluster.start("worker", SCRIPTS / "sums.py", harness.folder, CLOCKS, "0:2:after")
    harness.wait_for_event("held 0", worker)
    for address in (cluster.dashboard, server_http, worker_http):
        assert get(address, "/alive") == get(address, "/ready") == (200, "yes\n")
        assert get(address, "/metrics")[0] == (401 if has_key else 200)
    pushed = total(worker_http, "ps_push_messages_total", bearer, direction="sent", process="worker:0")
    assert pushed > 0
    # The blocked worker's last push may still be in flight.
    wait_until(
        "the server has received all pushes",
        lambda: (
            total(server_http, "ps_push_messages_total", bearer, direction="received", process="server:0") == pushed
        ),
    )
    wait_until(
        "the controller has the server's metrics",
        lambda: total(cluster.dashboard, "ps_push_messages_total", bearer, direction="received") == pushed,
    )
    harness.open_gate("0")
    assert [running.wait().code for running in (worker, server, cluster.controller)] == [0, 0, 0]


def test_status_command_prints_new_dashboard_link(harness: ProcessHarness, tmp_path: Path) -> None:
    make_key(str(tmp_path / "key"))
    harness.create_gate("0")
    run = harness.psctl("sums.py", CLOCKS, "0:2:after", http="127.0.0.1:0", key=tmp_path / "key")
    harness.wait_for_event("held 0", run)
    command = re.findall(r"To get a new dashboard link, run: psctl (.*)", run.output())[0]
    link = subprocess.run([*PSCTL, *command.split()], capture_output=True, text=True, timeout=DEADLINE_S).stdout
    address = re.findall(r"Dashboard \(.*\): http://([^/]+)/", run.output())[0]
    assert link.startswith(f"http://{address}/?pass=") and link not in run.output()
    harness.open_gate("0")
    assert run.wait().code == 0


def test_server_is_ready_only_while_shard_is_replicated(harness: ProcessHarness) -> None:
    """A rolling restart that waits for readiness therefore never removes a shard's only replica."""
    harness.create_gate("0")
    cluster = Cluster(harness, "--replicas", 2)
    primary, primary_http = cluster.start("server", name="first")
    wait_until(
        "the first server is primary",
        lambda: get(primary_http, "/ready") == (503, "no follower is in sync yet\n"),
        30.0,
    )
    assert get(primary_http, "/alive") == (200, "yes\n")
    other, other_http = cluster.start("server", name="second")
    worker, _ = cluster.start("worker", SCRIPTS / "sums.py", harness.folder, CLOCKS, "0:2:after")
    harness.wait_for_event("held 0", worker)
    for address in (primary_http, other_http):
        wait_until("both replicas are ready", lambda address=address: get(address, "/ready")[0] == 200, 30.0)  # type: ignore[misc]
    os.kill(primary.pid, signal.SIGKILL)
    wait_until("the follower is promoted", lambda: get(other_http, "/ready")[0] == 503, 30.0)
    third, third_http = cluster.start("server", name="third")
    wait_until(
        "the shard is replicated again",
        lambda: get(other_http, "/ready") == get(third_http, "/ready") == (200, "yes\n"),
        30.0,
    )
    harness.open_gate("0")
    assert [running.wait().code for running in (worker, other, third, cluster.controller)] == [0, 0, 0, 0]
