"""Tests that a cluster with a key trains normally and rejects peers with a missing or different key."""

from __future__ import annotations

import os
import re
import signal
import sys
from pathlib import Path

import pytest

from ps.transport.key import make_key, read_key
from tests.integration.processes.helpers import (
    CHECKOUT,
    SCRIPTS,
    ProcessHarness,
    RunningCommand,
    assert_bytes_equal,
    descendants,
    environment,
    status,
    wait_until,
)
from tests.integration.processes.problems import CLOCKS, SEED, expected_sum
from tests.integration.processes.test_models import MOMENTUM, in_one_process

PSCTL = [sys.executable, "-m", "ps.cli.main"]
END_S = 60.0
KEY_HINT = "Use the same --key FILE (or PS_KEY) for all processes."


@pytest.fixture
def key(harness: ProcessHarness) -> Path:
    """Create a key file with `psctl key`."""
    result = harness.start("make-key", [*PSCTL, "key", harness.folder / "key"]).wait(END_S)
    assert result.code == 0, result.err
    return harness.folder / "key"


@pytest.mark.parametrize("servers", [2, "colocated"])
def test_run_with_key_matches_in_process_run_bitwise(harness: ProcessHarness, key: Path, servers: object) -> None:
    code, _, err = harness.psctl("bsp.py", 2, workers=2, servers=servers, optimizer=MOMENTUM, seed=SEED, key=key).wait()
    assert code == 0, err
    for rank in range(2):
        values = harness.result(f"worker-{rank}")
        del values["digests"]
        assert_bytes_equal(values, in_one_process(2, MOMENTUM)[-1])


def test_restarted_worker_gets_key_without_exposing_it(harness: ProcessHarness, key: Path) -> None:
    harness.create_gate("1")
    flags = dict(workers=2, servers=2, consistency="ssp:staleness=1", optimizer="add", max_restarts=1, key=key)
    run = harness.psctl("sums.py", CLOCKS, "1:2:after", **flags)
    worker = int(harness.wait_for_event("held 1", run)[0])
    lines = [Path(f"/proc/{pid}/cmdline").read_bytes() for pid in descendants(run.pid)]
    assert not [line for line in lines if str(key).encode() in line or b"BEGIN" in line]
    os.kill(worker, signal.SIGKILL)
    code, out, err = run.wait()
    assert code == 0, err
    assert_bytes_equal(harness.result("sum"), expected_sum({0: CLOCKS, 1: CLOCKS}))
    secrets = [pair.secret.decode() for pair in (read_key(str(key)).servers, read_key(str(key)).dialers)]
    assert not [secret for secret in (*secrets, "BEGIN") if secret in out + err]


class Cluster:
    """A running controller to which a test adds other processes."""

    def __init__(self, harness: ProcessHarness, *flags: object) -> None:
        self.harness = harness
        run = [*PSCTL, "controller", "--port", 0, "--optimizer", "add", *flags]
        self.controller = harness.start("controller", run)
        wait_until("the controller is listening", lambda: "PS_CONTROLLER=" in self.controller.output(), 30.0)
        self.address = re.findall(r"PS_CONTROLLER=(\S+)", self.controller.output())[0]

    def start(self, command: str, *argv: object, name: str = "", **env: str) -> RunningCommand:
        run = [*PSCTL, command, *argv]
        return self.harness.start(name or command, run, environment(PS_CONTROLLER=self.address, **env))


def test_key_is_accepted_from_flag_file_variable_and_argument(harness: ProcessHarness, key: Path) -> None:
    script = harness.folder / "train.py"
    script.write_text(
        "import sys, numpy as np, ps\n"
        "with ps.connect(key=sys.argv[1]) as client:\n"
        "    client.register({'w': np.zeros(4, np.float32)})\n"
        "    print('in', flush=True)\n"
        "    while not client.should_stop:\n"
        "        client.push_pull({'w': np.ones(4, np.float32)})\n"
    )
    (harness.folder / "server.toml").write_text(f'key = "{key}"\n')
    cluster = Cluster(harness, "--key", key)
    server = cluster.start("server", "--config", harness.folder / "server.toml")
    worker_env = environment(PS_CONTROLLER=cluster.address)
    worker = harness.start("worker", [sys.executable, script, key], worker_env)
    wait_until("the worker is training", lambda: "in" in worker.output().splitlines(), 30.0)
    cluster_status = cluster.start("status", "--key", key).wait(END_S)
    assert cluster_status.code == 0 and "server  state" in cluster_status.out, cluster_status.err
    for name, key_flags in (("without", []), ("other", ["--key", other_key(harness)])):
        refused = cluster.start("stop", *key_flags, name=f"stop-{name}").wait(END_S)
        assert refused.code == 2 and refused.err.endswith(f". {KEY_HINT}\n"), refused.err
    assert status(cluster.address, read_key(str(key)))["stopped"] is None
    assert cluster.start("stop", PS_KEY=str(key)).wait(END_S).code == 0
    assert [process.wait(END_S).code for process in (worker, server, cluster.controller)] == [0, 0, 0]


@pytest.mark.parametrize("keyed", [True, False])
def test_key_mismatch_is_reported_promptly(harness: ProcessHarness, key: Path, keyed: bool) -> None:
    cluster = Cluster(harness, *(["--key", key] if keyed else []))
    other = other_key(harness)
    args_by_role: dict[str, list[object]] = {
        "server": [],
        "worker": [SCRIPTS / "sums.py", harness.folder, CLOCKS],
        "status": [],
    }
    args_by_role |= {"agent": [], "submit": ["train.py"]}
    reasons = {"other": "uses a different key" if keyed else "uses no key", "none": "requires a cluster key"}
    rejected_peers = []
    for role, argv in args_by_role.items():
        command = "worker" if role == "agent" else role
        for name, key_flags in (("other", ["--key", other]), ("none", [])):
            if keyed or key_flags:
                rejected_peers.append((cluster.start(command, *key_flags, *argv, name=f"{role}-{name}"), reasons[name]))
    for peer, reason in rejected_peers:
        code, _, err = peer.wait(END_S)
        assert code != 0 and f"controller at {cluster.address} {reason}" in err and KEY_HINT in err, err
    diagnosis = cluster.start("doctor", "--key", other).wait(END_S)
    assert (
        diagnosis.code == 1
        and f"ok       key: {other} in use" in diagnosis.out
        and KEY_HINT.rstrip(".") in diagnosis.out
    ), diagnosis
    cluster_status = status(cluster.address, read_key(str(key)) if keyed else None)
    assert cluster_status["stopped"] is None and not cluster_status["agents"]


def test_submit_works_with_key(harness: ProcessHarness, key: Path) -> None:
    """The agent's relative key path must still work for its worker, which runs in another directory."""
    cluster = Cluster(harness, "--key", key)
    (harness.folder / "agent").mkdir()
    relative_key = os.path.relpath(key, harness.folder / "agent")
    server = cluster.start("server", PS_KEY=str(key))
    agent = cluster.start("worker", "--key", relative_key, "--directory", SCRIPTS, name="agent")
    submit = cluster.start("submit", "--key", key, "sums.py", harness.folder, CLOCKS)
    assert [process.wait(END_S).code for process in (submit, agent, server, cluster.controller)] == [0, 0, 0, 0], (
        submit.output()
    )
    assert_bytes_equal(harness.result("sum"), expected_sum({0: CLOCKS}))


def test_listening_beyond_loopback_requires_key(harness: ProcessHarness, key: Path) -> None:
    """The error must suggest a key as the first remedy."""
    refused = harness.start("refused", [*PSCTL, "controller", "--port", 0, "--host", "0.0.0.0"]).wait(END_S)
    assert refused.code == 2 and "`psctl key FILE` and set --key FILE or PS_KEY" in refused.err
    cluster = Cluster(harness, "--host", "0.0.0.0", "--key", key)
    cluster.address = f"127.0.0.1:{cluster.address.rpartition(':')[2]}"
    flags = ["--listen", "0.0.0.0:0", "--advertise", "127.0.0.1", "--key", key]
    server = cluster.start("server", *flags)
    worker = cluster.start(
        "worker", "--key", key, SCRIPTS / "sums.py", harness.folder, CLOCKS, PYTHONPATH=str(CHECKOUT)
    )
    assert [process.wait(END_S).code for process in (worker, server, cluster.controller)] == [0, 0, 0]
    assert_bytes_equal(harness.result("sum"), expected_sum({0: CLOCKS}))


def other_key(harness: ProcessHarness) -> str:
    make_key(path := str(harness.folder / "other"))
    return path
