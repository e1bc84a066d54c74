"""End-to-end tests for the output, exit codes and logs of `psctl run`, and for scripts run without it."""

from __future__ import annotations

import json
import sys
from pathlib import Path

import pytest

from ps.cli.main import main
from tests.integration.processes.helpers import DEADLINE_S, SCRIPTS, ProcessHarness, assert_bytes_equal, environment
from tests.integration.processes.problems import CLOCKS, expected_sum

TRAIN_SCRIPT = """
import ps, numpy as np

with ps.connect() as client:
    client.register({"w": np.zeros(3, np.float32)})
    for step in range(5):
        params = client.pull()
        INSERT
        client.push({"w": np.ones(3, np.float32)})
        client.log(loss=1.0 / (step + 1))
        client.tick()
    client.barrier()
    print("sum", *client.pull()["w"].tolist())
"""


@pytest.fixture
def train(tmp_path: Path) -> Path:
    return tmp_path / "train.py"


def test_worker_traceback_is_printed_last(harness: ProcessHarness, train: Path) -> None:
    train.write_text(TRAIN_SCRIPT.replace("INSERT", "assert (step, client.rank) != (2, 1), 'a mistake in step 3'"))
    code, out, err = harness.psctl(train, workers=2, servers=2, optimizer="add").wait()
    assert code == 1
    last = err[err.index("[worker 1] exit code 1; last output:") :].splitlines()
    assert last[1] == "Traceback (most recent call last):"
    assert f'File "{train}", line 8, in <module>' in last[2]
    assert last[-1] == "AssertionError: a mistake in step 3"
    assert "worker 1 failed at clock 2" in err and "sum" not in out


FAILING_OPTIMIZER = """
from dataclasses import dataclass
from ps.optim.base import Optimizer

@dataclass(frozen=True)
class Raises(Optimizer):
    lr: float = 0.1
    def update(self, w_N, grad_N, state, out_N, step):
        raise ZeroDivisionError("injected")
"""


def test_server_traceback_is_printed_last(harness: ProcessHarness, train: Path) -> None:
    """The exception comes from a custom optimizer in the working directory."""
    train.write_text(TRAIN_SCRIPT.replace("INSERT", "pass"))
    (_make_dir(harness.folder / "run") / "own_optimizer.py").write_text(FAILING_OPTIMIZER)
    run = harness.psctl(train, workers=2, consistency="async", optimizer="own_optimizer:Raises")
    code, _, err = run.wait()
    assert code == 1 and ": server 0 was lost (ZeroDivisionError: injected)" in err, err
    assert "\n[server 0] exit code 1; last output:\nTraceback" in err, err
    assert err.endswith("\nZeroDivisionError: injected\n")


def test_successful_run_writes_logs_and_metrics(harness: ProcessHarness, train: Path) -> None:
    train.write_text(TRAIN_SCRIPT.replace("INSERT", "pass"))
    run = harness.psctl(train, workers=2, optimizer="add", log_dir=harness.folder / "logs")
    code, out, err = run.wait()
    assert code == 0, err
    assert sorted(out.splitlines()) == ["[worker 0] sum 10.0 10.0 10.0", "[worker 1] sum 10.0 10.0 10.0"]
    (folder,) = (harness.folder / "logs").iterdir()
    assert (folder / "worker-0.log").read_text() == "sum 10.0 10.0 10.0\n"
    first, *logged, last = (json.loads(line) for line in (folder / "run.jsonl").read_text().splitlines())
    assert (first["event"], first["config"]["workers"]) == ("start", 2)
    assert (last["event"], last["exit_code"], last["clocks"]) == ("end", 0, [5, 5])
    for rank in range(2):
        assert [row["value"] for row in logged if (row["rank"], row["name"]) == (rank, "loss")][-1] == 0.2, (
            "the last value is never lost"
        )


def test_uncreatable_log_directory_warns_once(harness: ProcessHarness, train: Path) -> None:
    train.write_text(TRAIN_SCRIPT.replace("INSERT", "print('x' * 1000)"))
    (harness.folder / "occupied").write_text("a file")
    code, out, err = harness.psctl(train, optimizer="add", log_dir=harness.folder / "occupied").wait()
    assert code == 0 and "[worker 0] sum 5.0 5.0 5.0" in out
    assert [line for line in err.splitlines() if "Cannot create" in line or "Cannot write" in line] == [
        line for line in err.splitlines() if line.startswith("ps: Log files are disabled. Cannot create ")
    ]
    assert err.count("Log files are disabled") == 1, err


def test_full_disk_warns_once_per_log(harness: ProcessHarness, train: Path) -> None:
    """An 8 KiB file size limit emulates a full disk."""
    train.write_text(TRAIN_SCRIPT.replace("INSERT", "print('x' * 4000)"))
    limited = ["bash", "-c", 'ulimit -f 8; exec "$@"', "limited", sys.executable, "-m", "ps.cli.main", "run"]
    logs = harness.folder / "logs"
    run = harness.start("run", [*limited, "--optimizer", "add", "--quiet", "--log-dir", logs, train], environment())
    code, _, err = run.wait()
    assert code == 0, err
    (worker_log,) = logs.glob("*/worker-0.log")
    assert err == f"ps: Cannot write {worker_log}: File too large. The run continues without this log.\n"


def test_concurrent_clusters_on_one_host_are_isolated(harness: ProcessHarness, tmp_path: Path) -> None:
    clusters = [harness, ProcessHarness(_make_dir(tmp_path / "other"))]
    try:
        runs = []
        for cluster in clusters:
            cluster.create_gate("1")
            flags = dict(workers=2, consistency="async", optimizer="add")
            runs.append(cluster.psctl("sums.py", CLOCKS, "1:2:after", **flags))
        jobs = {cluster.wait_for_event("held 1", run)[2] for cluster, run in zip(clusters, runs, strict=True)}
        assert len(jobs) == 2
        for cluster, run in zip(clusters, runs, strict=True):
            cluster.open_gate("1")
            code, _, err = run.wait()
            assert code == 0, err
            assert_bytes_equal(cluster.result("sum"), expected_sum({0: CLOCKS, 1: CLOCKS}))
    finally:
        clusters[1].close()


def test_script_without_psctl_runs_as_single_worker_with_notice(harness: ProcessHarness) -> None:
    env = environment(PS_OPTIMIZER="add", PS_CONSISTENCY="ssp:staleness=1")
    run = harness.start("alone", [sys.executable, SCRIPTS / "sums.py", harness.folder, CLOCKS], env)
    code, _, err = run.wait(DEADLINE_S)
    assert code == 0, err
    assert "one-worker" in err or "one worker" in err, err
    assert_bytes_equal(harness.result("sum"), expected_sum({0: CLOCKS}))


@pytest.mark.parametrize(
    ("argv", "fragments"),
    [
        (["--worker", "2", "train.py"], ["--worker", "--help"]),
        (["--workers", "0", "train.py"], ["--workers", "expected", "1", "got '0'"]),
        (["--workers", "two", "train.py"], ["--workers", "'two'"]),
        (["--consistency", "bps", "train.py"], ["--consistency", "'bps'", "bsp"]),
        (["--optimizer", "sgd:lr=x", "train.py"], ["--optimizer", "lr"]),
        (["--stop-after", "5 apples", "train.py"], ["--stop-after", "5000clocks"]),
        (["tran.py"], ["SCRIPT", "'tran.py'", "did you mean train.py?"]),
        ([], ["SCRIPT"]),
    ],
    ids=lambda value: " ".join(value) if isinstance(value, list) else None,
)
def test_usage_error_is_one_line_with_exit_code_2(
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    capfd: pytest.CaptureFixture[str],
    argv: list[str],
    fragments: list[str],
) -> None:
    (tmp_path / "train.py").write_text("raise SystemExit('it was started')")
    monkeypatch.chdir(tmp_path)
    with pytest.raises(SystemExit) as exit_info:
        main(["run", *argv])
    out, err = capfd.readouterr()
    assert (exit_info.value.code, out, err.count("\n")) == (2, "", 1), err
    assert err.startswith("psctl run: ") and all(fragment in err for fragment in fragments), err
    assert [path.name for path in tmp_path.iterdir()] == ["train.py"], "no files may be created"


def _make_dir(folder: Path) -> Path:
    folder.mkdir()
    return folder
