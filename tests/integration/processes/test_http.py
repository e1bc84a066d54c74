"""Probes and metrics of real processes: who may read them, and what they say when a server is lost."""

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
from ps.web.auth import token
from tests.integration.processes.helpers import SCRIPTS, Running, Stage, environment, wait_until

PSCTL = [sys.executable, "-m", "ps.cli.main"]
CLOCKS = 3
DEADLINE_S = 30.0


def get(address: str, path: str, token: str = "") -> tuple[int, str]:
    """Status and text."""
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
    """Of all samples with these labels."""
    found = text_string_to_metric_families(get(address, "/metrics", token)[1])
    rows = [one for family in found for one in family.samples if one.name == name]
    return sum(one.value for one in rows if labels.items() <= one.labels.items())


class Cluster:
    """Parts that are started one by one, each with an address of its own for probes."""

    def __init__(self, stage: Stage, *flags: object, **env: str) -> None:
        self._stage, self._env = stage, env
        self.controller, self.page = self.start("controller", "--port", 0, "--optimizer", "add", *flags)
        wait_until("it listens", lambda: "PS_CONTROLLER=" in self.controller.said(), 30.0)
        self._env |= {"PS_CONTROLLER": re.findall(r"PS_CONTROLLER=(\S+)", self.controller.said())[0]}

    def start(self, command: str, *flags: object, name: str = "") -> tuple[Running, str]:
        """The process, and where it answers."""
        argv = [*PSCTL, command, "--http", "127.0.0.1:0", *flags]
        started = self._stage.start(name or command, argv, environment(**self._env))
        said = re.compile(r"(?:metrics|Prometheus): http://([^/]+)/")
        wait_until("it says where it answers", lambda: said.search(started.said()) is not None, 30.0)
        return started, said.findall(started.said())[0]


@pytest.mark.parametrize("has_key", [False, True])
def test_each_process_answers_for_itself_and_the_controller_for_all(
    stage: Stage, tmp_path: Path, has_key: bool
) -> None:
    env, word = {}, ""
    if has_key:
        make_key(str(tmp_path / "key"))
        env, word = {"PS_KEY": str(tmp_path / "key")}, token(read_key(str(tmp_path / "key")))
    stage.gate("0")
    cluster = Cluster(stage, **env)
    server, of_server = cluster.start("server")
    worker, of_worker = cluster.start("worker", SCRIPTS / "sums.py", stage.folder, CLOCKS, "0:2:after")
    stage.sign("held 0", worker)
    for where in (cluster.page, of_server, of_worker):
        assert get(where, "/alive") == get(where, "/ready") == (200, "yes\n")
        assert get(where, "/metrics")[0] == (401 if has_key else 200)
    pushed = total(of_worker, "ps_push_messages_total", word, direction="sent", process="worker:0")
    assert pushed > 0
    # What is held has been pushed by the script, and may still be on its way.
    wait_until(
        "the server has it",
        lambda: total(of_server, "ps_push_messages_total", word, direction="received", process="server:0") == pushed,
    )
    wait_until(
        "the controller has heard of it",
        lambda: total(cluster.page, "ps_push_messages_total", word, direction="received") == pushed,
    )
    stage.open_gate("0")
    assert [one.wait().code for one in (worker, server, cluster.controller)] == [0, 0, 0]


def test_who_has_used_the_link_of_a_run_gets_another(stage: Stage, tmp_path: Path) -> None:
    make_key(str(tmp_path / "key"))
    stage.gate("0")
    run = stage.psctl("sums.py", CLOCKS, "0:2:after", http="127.0.0.1:0", key=tmp_path / "key")
    stage.sign("held 0", run)
    command = re.findall(r"To get a new dashboard link, run: psctl (.*)", run.said())[0]
    said = subprocess.run([*PSCTL, *command.split()], capture_output=True, text=True, timeout=DEADLINE_S).stdout
    address = re.findall(r"Dashboard \(.*\): http://([^/]+)/", run.said())[0]
    assert said.startswith(f"http://{address}/?pass=") and said not in run.said()
    stage.open_gate("0")
    assert run.wait().code == 0


def test_a_server_is_ready_only_while_its_values_have_a_copy(stage: Stage) -> None:
    """So who takes machines away one after another, and waits for ready ones, never takes the only copy."""
    stage.gate("0")
    cluster = Cluster(stage, "--replicas", 2)
    leader, at = cluster.start("server", name="first")
    wait_until("it leads", lambda: get(at, "/ready") == (503, "no follower is in sync yet\n"), 30.0)
    assert get(at, "/alive") == (200, "yes\n")
    other, other_at = cluster.start("server", name="second")
    worker, _ = cluster.start("worker", SCRIPTS / "sums.py", stage.folder, CLOCKS, "0:2:after")
    stage.sign("held 0", worker)
    for where in (at, other_at):
        wait_until("both have all", lambda where=where: get(where, "/ready")[0] == 200, 30.0)  # type: ignore[misc]
    os.kill(leader.pid, signal.SIGKILL)
    wait_until("the other one leads, alone", lambda: get(other_at, "/ready")[0] == 503, 30.0)
    third, third_at = cluster.start("server", name="third")
    wait_until(
        "there is a copy again", lambda: get(other_at, "/ready") == get(third_at, "/ready") == (200, "yes\n"), 30.0
    )
    stage.open_gate("0")
    assert [one.wait().code for one in (worker, other, third, cluster.controller)] == [0, 0, 0, 0]
