"""End-to-end tests for `psctl submit` with real agents."""

from __future__ import annotations

import json
import os
import re
import signal
import sys
from pathlib import Path

import pytest
from safetensors.numpy import load_file

from tests.integration.processes.helpers import (
    CHECKOUT,
    SCRIPTS,
    CommandResult,
    ProcessHarness,
    RunningCommand,
    assert_bytes_equal,
    descendants,
    status,
    wait_for_exit,
    wait_until,
)
from tests.integration.processes.problems import CLOCKS, expected_sum

PSCTL = [sys.executable, "-m", "ps.cli.main"]
END_S = 30.0

FAILING_SCRIPT = """
import numpy as np, ps

with ps.connect() as client:
    client.register({"w": np.zeros(3, np.float32)})
    for step in range(5):
        client.pull()
        assert (step, client.rank) != (2, 1), "a mistake in step 3"
        client.push({"w": np.ones(3, np.float32)})
        client.tick()
"""


class Cluster:
    """A running controller and server to which a test adds agents and jobs."""

    def __init__(self, harness: ProcessHarness, *flags: object, workers: int = 2) -> None:
        self.harness = harness
        run = [*PSCTL, "controller", "--port", 0, "--workers", workers, "--optimizer", "add", *flags]
        self.controller = harness.start("controller", run)
        wait_until("the controller is listening", lambda: "PS_CONTROLLER=" in self.controller.output(), 30.0)
        self.address = re.findall(r"PS_CONTROLLER=(\S+)", self.controller.output())[0]
        self.server = harness.start("server", [*PSCTL, "server", "--controller", self.address])
        self.agents: list[RunningCommand] = []

    def agent(self, directory: Path) -> RunningCommand:
        """Start an agent and wait until it has registered."""
        number = len(self.agents)
        run = [*PSCTL, "worker", "--controller", self.address, "--directory", directory]
        agent = self.harness.start(f"agent-{number}", run)
        self.agents.append(agent)
        wait_until("the controller knows the agent", lambda: agent.pid in self.agent_pids(), 30.0)
        return agent

    def agent_pids(self) -> list[int]:
        return [agent["pid"] for agent in status(self.address)["agents"]]

    def submit(self, *argv: object, name: str = "submit") -> RunningCommand:
        return self.harness.start(name, [*PSCTL, "submit", "--controller", self.address, *argv])

    def exit_codes(self) -> list[int]:
        """Wait for the controller, the server and all agents, and return their exit codes."""
        return [process.wait(END_S).code for process in (self.controller, self.server, *self.agents)]

    def wait_until_held(self, rank: int, submit: RunningCommand) -> int:
        """Wait until a worker blocks at its gate and return its pid."""
        return int(self.harness.wait_for_event(f"held {rank}", submit)[0])

    def agent_of(self, worker: int) -> RunningCommand:
        """Return the agent that started a worker process."""
        return next(agent for agent in self.agents if worker in descendants(agent.pid))


def last_error_line(result: CommandResult) -> str:
    return result.err.splitlines()[-1]


def test_submitted_example_completes_on_two_agents(harness: ProcessHarness) -> None:
    cluster = Cluster(harness, "--optimizer", "sgd:lr=0.5", "--consistency", "ssp:staleness=3")
    for _ in range(2):
        cluster.agent(CHECKOUT / "examples")
    result = cluster.submit("first_steps.py").wait()
    assert result.code == 0 and re.fullmatch(
        r"ps: ended after \d+\.\d s: all workers are done", last_error_line(result)
    ), result
    assert re.fullmatch(r"\d+ s, clocks? .*", result.out.splitlines()[-1]), result.out
    assert cluster.exit_codes() == [0, 0, 0, 0]
    output = cluster.agents[0].output() + cluster.agents[1].output()
    assert "[worker 0] " in output and "test accuracy: " in output


def test_submitter_sees_worker_traceback_last(harness: ProcessHarness) -> None:
    (harness.folder / "train.py").write_text(FAILING_SCRIPT)
    cluster = Cluster(harness)
    for _ in range(2):
        cluster.agent(harness.folder)
    result = cluster.submit("train.py").wait()
    assert result.code == 1
    lines = result.err[result.err.index("[worker 1] exit code 1; last output:") :].splitlines()
    assert lines[1] == "Traceback (most recent call last):" and lines[-1] == "AssertionError: a mistake in step 3"
    assert f'File "{harness.folder / "train.py"}", line 8, in <module>' in lines[2]
    assert "worker 1 failed at clock 2" in result.err
    assert cluster.exit_codes() == [1, 1, 0, 0]


def test_script_outside_agent_directory_is_rejected(harness: ProcessHarness) -> None:
    (harness.folder / "scripts").mkdir()
    (harness.folder / "secret.py").write_text("raise SystemExit('it was started')")
    (harness.folder / "scripts/link.py").symlink_to(harness.folder / "secret.py")
    cluster = Cluster(harness, workers=1)
    agent = cluster.agent(harness.folder / "scripts")
    result = cluster.submit("link.py").wait()
    assert (
        result.code == 2
        and f"got 'link.py', which resolves to {harness.folder / 'secret.py'}; put it there" in last_error_line(result)
    )
    assert (
        f"worker 0: the agent on {os.uname().nodename}: SCRIPT: expected a Python file in its directory"
        in last_error_line(result)
    )
    assert cluster.exit_codes() == [1, 1, 0] and "it was started" not in agent.output()


def test_detached_job_is_saved_and_logged_and_second_job_is_rejected(harness: ProcessHarness) -> None:
    harness.create_gate("1")
    cluster = Cluster(harness, "--save", "model.safetensors", "--log-dir", "logs")
    for _ in range(2):
        cluster.agent(SCRIPTS)
    first = cluster.submit("--detach", "sums.py", harness.folder, CLOCKS, "1:2:before").wait()
    assert first.code == 0 and f"sums.py {harness.folder} {CLOCKS} 1:2:before" in first.err
    cluster.wait_until_held(1, cluster.controller)
    second = cluster.submit("other.py", name="second").wait()
    assert second.code == 2 and second.err.count("\n") == 1
    assert second.err.startswith("psctl submit: job: expected an idle cluster, got one running 'sums.py ")
    assert re.search(
        r"submitted \d+ s ago by .*, pid \d+; wait for that job to finish or run `psctl stop`\n", second.err
    )
    harness.open_gate("1")
    assert cluster.exit_codes() == [0, 0, 0, 0]
    assert_bytes_equal(harness.result("sum"), expected_sum({0: CLOCKS, 1: CLOCKS}))
    assert_bytes_equal(load_file(harness.folder / "controller/model.safetensors"), expected_sum({0: CLOCKS, 1: CLOCKS}))
    (log_file,) = (harness.folder / "controller/logs").glob("*/run.jsonl")
    rows = [json.loads(line) for line in log_file.read_text().splitlines()]
    assert (rows[0]["event"], rows[-1]["event"], rows[-1]["exit_code"]) == ("start", "end", 0)
    submitted = next(row for row in rows if row.get("event") == "submitted")
    assert (submitted["script"], submitted["args"]) == ("sums.py", [str(harness.folder), str(CLOCKS), "1:2:before"])


def test_killed_agent_is_reported_and_others_finish(harness: ProcessHarness) -> None:
    harness.create_gate("1")
    cluster = Cluster(harness, "--on-worker-loss", "drop")
    for _ in range(2):
        cluster.agent(SCRIPTS)
    submit = cluster.submit("sums.py", harness.folder, CLOCKS, "1:2:before")
    worker = cluster.wait_until_held(1, submit)
    victim = cluster.agent_of(worker)
    os.kill(victim.pid, signal.SIGKILL)
    assert wait_for_exit([worker], 5.0) == [], "the worker must die with its agent"
    result = submit.wait()
    assert result.code == 1, result.err
    pattern = rf"worker 1: its agent on .*, pid {victim.pid} was lost; the others"
    assert re.search(rf"{pattern} (continue without it|have finished)", result.err), result.err
    assert re.search(rf"ps: failed after \d+\.\d s: {pattern} have finished", last_error_line(result)), result.err
    assert_bytes_equal(harness.result("sum"), expected_sum({0: CLOCKS, 1: 2}))
    assert sorted(cluster.exit_codes()) == [-signal.SIGKILL, 0, 0, 0]


def test_new_agent_replaces_lost_agent_under_wait(harness: ProcessHarness) -> None:
    harness.create_gate("1")
    cluster = Cluster(harness, "--on-worker-loss", "wait")
    for _ in range(2):
        cluster.agent(SCRIPTS)
    submit = cluster.submit("sums.py", harness.folder, CLOCKS, "1:2:before")
    victim = cluster.agent_of(cluster.wait_until_held(1, submit))
    os.kill(victim.pid, signal.SIGKILL)
    cluster.agent(SCRIPTS)
    result = submit.wait()
    assert result.code == 0 and "waiting 60 s for another agent to replace it" in result.err, result.err
    assert_bytes_equal(harness.result("sum"), expected_sum({0: CLOCKS, 1: CLOCKS}))
    assert sorted(cluster.exit_codes()) == [-signal.SIGKILL, 0, 0, 0, 0]


def test_submit_returns_killed_workers_exit_code(harness: ProcessHarness) -> None:
    harness.create_gate("1")
    cluster = Cluster(harness)
    for _ in range(2):
        cluster.agent(SCRIPTS)
    submit = cluster.submit("sums.py", harness.folder, CLOCKS, "1:2:before")
    os.kill(cluster.wait_until_held(1, submit), signal.SIGKILL)
    result = submit.wait()
    assert result.code == 128 + signal.SIGKILL, result.err
    assert "worker 1: killed by SIGKILL without leaving the cluster; the others have finished" in result.err
    assert cluster.exit_codes() == [0, 0, 0, 0]


def test_missing_agents_are_reported_and_job_can_be_resubmitted(harness: ProcessHarness) -> None:
    cluster = Cluster(harness, "--timeout-s", 2)
    agent = cluster.agent(SCRIPTS)
    early = cluster.submit("sums.py", harness.folder, CLOCKS, name="early").wait()
    assert early.code == 2, early.err
    registered = rf"1 of 2 agents \({os.uname().nodename}, pid {agent.pid}\), none for worker 1"
    assert re.search(rf"agents: expected 2, got .*{registered} after 2 s; start them", last_error_line(early)), (
        early.err
    )
    cluster.agent(SCRIPTS)
    assert cluster.submit("sums.py", harness.folder, CLOCKS).wait().code == 0
    assert cluster.exit_codes() == [0, 0, 0, 0]


@pytest.mark.parametrize("number", [signal.SIGTERM, pytest.param(signal.SIGINT, marks=pytest.mark.soak)])
def test_signaled_agent_terminates_its_worker(harness: ProcessHarness, number: signal.Signals) -> None:
    harness.create_gate("1")
    cluster = Cluster(harness)
    for _ in range(2):
        cluster.agent(SCRIPTS)
    submit = cluster.submit("sums.py", harness.folder, CLOCKS, "1:2:before")
    worker = cluster.wait_until_held(1, submit)
    agent = cluster.agent_of(worker)
    os.kill(agent.pid, number)
    assert agent.wait(END_S).code == 128 + number and wait_for_exit([worker], 5.0) == []
    result = submit.wait()
    assert result.code == 128 + signal.SIGTERM and "worker 1: killed by SIGTERM without leaving" in result.err, (
        result.err
    )
    assert_bytes_equal(harness.result("sum"), expected_sum({0: CLOCKS, 1: 2}))


def test_stop_ends_submitted_job_gracefully(harness: ProcessHarness) -> None:
    harness.create_gate("0")
    cluster = Cluster(harness, workers=1)
    cluster.agent(SCRIPTS)
    submit = cluster.submit("sums.py", harness.folder, 100, "0:2:before")
    cluster.wait_until_held(0, submit)
    assert harness.start("stop", [*PSCTL, "stop", cluster.address, "--reason", "enough"]).wait().code == 0
    harness.open_gate("0")
    result = submit.wait()
    assert result.code == 0 and last_error_line(result).endswith("s: enough"), result.err
    assert cluster.exit_codes() == [0, 0, 0]
