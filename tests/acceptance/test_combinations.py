"""Features compose: with real processes and one fault, each row of `combinations.txt` applies every update once."""

from __future__ import annotations

import itertools
import os
import signal
import sys
from contextlib import closing
from pathlib import Path

import numpy as np
import pytest
from safetensors.numpy import load_file

import ps
from ps.transport.key import key_of_environment
from tests.acceptance import combinations
from tests.acceptance.combinations import CLOCKS, Row, read_rows, train
from tests.integration.engines.conftest import free_port
from tests.integration.processes.helpers import (
    ProcessHarness,
    RunningCommand,
    assert_bytes_equal,
    environment,
    status,
    wait_for_exit,
    wait_until,
)

pytestmark = pytest.mark.acceptance

ROWS = read_rows()
SCRIPT = Path(combinations.__file__)
DEADLINE_S = 300.0
OPEN_ROUND_EXAMPLES = 4  # of a worker under `fragments`


class FaultyJob:
    """The processes of one row. `head` is the launcher or the controller."""

    def __init__(self, harness: ProcessHarness, row: Row) -> None:
        self.harness, self.folder, self.row, self.port = harness, harness.folder, row, free_port()
        self.env, self.key = environment(PS_CONTROLLER=f"127.0.0.1:{self.port}"), None
        self.processes: list[RunningCommand] = []
        if row.key == "yes":
            assert self.psctl("key", self.folder / "key").wait().code == 0
            self.env["PS_KEY"] = str(self.folder / "key")
            self.key = key_of_environment(self.env["PS_KEY"])

    def psctl(self, command: str, *args: object) -> RunningCommand:
        argv = [sys.executable, "-m", "ps.cli.main", command, *args]
        self.processes.append(self.harness.start(f"{len(self.processes)}-{command}", argv, self.env))
        return self.processes[-1]

    def start(self) -> None:
        row = self.row
        self.start_head()
        if row.launch == "run":
            return
        for _ in range({"1": 1, "1:2": 3}.get(row.servers, 2) * int(row.replicas)):  # a range gets a spare
            self.psctl("server")
        for _ in range(2):
            self.start_worker()
        if row.launch == "submit":
            self.wait("the controller listens", lambda: "PS_CONTROLLER=" in self.head.output())
            self.psctl("submit", "--detach", SCRIPT.name, self.folder, *row)

    def start_head(self) -> None:
        row, folder = self.row, self.folder
        options = row.training_options | {"servers": row.servers, "replicas": row.replicas, "transport": row.transport}
        options |= {"workers": 2, "save": folder / "model", "timeout_s": 20, "server_lease_s": 9}
        if row.checkpoints == "yes":
            options |= {"checkpoint_dir": folder / "checkpoints", "checkpoint_every": "20clocks"}
        standalone = {"port": self.port, "max_restarts": 0}  # `strike` reruns a job that has failed
        options |= {
            "run": {"max_restarts": 1},
            "state": standalone | {"on_worker_loss": "wait", "state": folder / "state"},
            "elastic": standalone | {"workers": "2:3"},
            "submit": standalone | {"on_worker_loss": "wait"},
        }[row.launch]
        flags = [f"--{name.replace('_', '-')}={value}" for name, value in options.items()]
        if row.launch == "run":
            self.head = self.psctl("run", *flags, SCRIPT, folder, *row)
        else:
            self.head = self.psctl("controller", *flags)

    def start_worker(self) -> None:
        if self.row.launch == "submit":
            self.psctl("worker", "--directory", SCRIPT.parent)
        else:
            self.psctl("worker", SCRIPT, self.folder, *self.row)

    def wait(self, description: str, condition) -> None:
        wait_until(description, lambda: condition() or self.head.process.poll() is not None, DEADLINE_S)
        assert condition(), f"The job ended before {description}:\n{self.head.output()}"

    def await_victim(self) -> int:
        """Wait until the job can survive its fault, and return the pid to signal."""
        self.wait("the fault is due", (self.folder / "due").exists)
        worker, address = (self.folder / "due").read_text().split()
        if self.row.checkpoints == "yes":
            self.wait("there is a checkpoint", lambda: any(self.folder.glob("checkpoints/*/manifest.json")))
        if self.row.fault not in ("kill_server", "term_server"):
            return int(worker) if self.row.loses_worker else self.head.pid

        def servers():
            return status(address, self.key)["servers"]

        self.wait("the followers are ready", lambda: all(one.get("follower", "ready") == "ready" for one in servers()))
        return servers()[0]["pid"]

    def strike(self) -> None:
        """Cause the fault, then do what the manual asks of the operator."""
        row, victim = self.row, self.await_victim()
        os.kill(victim, signal.SIGKILL if row.fault.startswith("kill") else signal.SIGTERM)
        (self.folder / "struck").touch()
        loses_shard = row.fault == "kill_server" and row.replicas == "1"
        if row.loses_worker and row.launch != "run":
            assert wait_for_exit([victim], DEADLINE_S) == []
            self.start_worker()
        elif row.launch == "state" and row.fault in ("term", "kill_controller"):
            self.head.wait(DEADLINE_S)
            self.start_head()
        elif row.fault in ("term", "kill_all") or (loses_shard and row.launch != "run"):
            if row.fault != "kill_all":
                self.head.wait(DEADLINE_S)
            for process in self.processes:
                process.kill()
            self.start()


def example_counts(row: Row, model: dict[str, np.ndarray]) -> np.ndarray:
    """Return each example's contribution to the model."""
    if row.shape == "table":
        return np.abs(np.bincount(model["count0.ids"], model["count0.rows"][:, 0], 2 * CLOCKS))
    return np.abs(np.concatenate([model[name] for name in ("count0", "count1") if name in model]))


def undisturbed_model(row: Row) -> dict[str, np.ndarray]:
    with ps.LocalCluster(workers=2, **row.training_options) as cluster:
        cluster.run(lambda client: train(client, row))
        return cluster.pull() | ({"count0.rows": cluster.table("count0")[1]} if row.shape == "table" else {})


def assert_trained_once(row: Row, counts: np.ndarray) -> None:
    """Allow only what the manual does for a lost worker: repeated leases, and a lost open round of fragments."""
    lost, doubled = np.flatnonzero(counts == 0), np.flatnonzero(counts > 1.5 * np.median(counts))
    loses_round = row.loses_worker and row.model == "fragments" and row.data != "leased"
    assert len(lost) <= (OPEN_ROUND_EXAMPLES if loses_round else 0), f"lost examples: {lost}"
    assert len(doubled) == 0 or (row.loses_worker and row.data == "leased"), f"doubled examples: {doubled}"


@pytest.mark.parametrize("row", ROWS, ids=str)
def test_combination_survives_its_fault(row: Row, tmp_path: Path) -> None:
    with closing(ProcessHarness(tmp_path)) as harness:
        job = FaultyJob(harness, row)
        job.start()
        job.strike()
        assert job.head.wait(DEADLINE_S).code == 0, job.head.output()
    model = load_file(tmp_path / "model")
    counts = example_counts(row, model)
    if row.model == "easgd":  # the servers take only a share of each step
        assert np.isfinite(counts).all() and counts.any()
    else:
        assert_trained_once(row, counts)
    if row.is_deterministic:
        expected = undisturbed_model(row)
        assert_bytes_equal({name: model[name] for name in expected}, expected)


def test_rows_cover_every_survivable_pair_of_values() -> None:
    axes = {axis: sorted({getattr(row, axis) for row in ROWS}) for axis in Row._fields[:-1]}
    for first, second in itertools.combinations(axes, 2):
        covered = {(getattr(row, first), getattr(row, second)) for row in ROWS}
        for a, b in set(itertools.product(axes[first], axes[second])) - covered:
            candidates = itertools.starmap(Row, itertools.product(*(axes | {first: [a], second: [b]}).values()))
            example = next((row for row in candidates if row.is_survivable), None)
            assert example is None, f"No row has {first}={a} and {second}={b}. Add one, such as {example}."
