"""End-to-end tests of the example scripts, the notebook and the demo."""

from __future__ import annotations

import json
import os
import pty
import re
import subprocess
import sys
from pathlib import Path
from typing import Any

import nbformat
import numpy as np
import pytest
from nbclient import NotebookClient

from examples import click_stream

CHECKOUT = Path(__file__).resolve().parents[2]
EXAMPLES = CHECKOUT / "examples"
DEADLINE_S = 200  # per example; only a hang reaches it
ENVIRONMENT = {**os.environ, "PYTHONPATH": str(CHECKOUT), "TERM": "xterm", "COLUMNS": "100"}
MINIMUM = 0.32448345  # optimal loss of adult_batch.py, from scipy.optimize
TINY = ("--epochs", "1", "--servers", "1", "--workers", "2", "--seconds", "0.5")


def run(script: str, *flags: str, **options: Any) -> subprocess.CompletedProcess[str]:
    """Run an example as a standalone script, with warnings as errors."""
    command = [sys.executable, "-W", "error", str(EXAMPLES / script), *flags]
    return subprocess.run(command, env=ENVIRONMENT, text=True, timeout=DEADLINE_S, **options)


def psctl_run(
    script: str, *flags: str, cwd: Path, psctl_flags: tuple[str, ...] = ("--optimizer", "sgd:lr=0.5")
) -> subprocess.CompletedProcess[str]:
    """Run an example on two workers, passing `flags` to the script."""
    psctl = [sys.executable, "-m", "ps.cli.main", "run", "--workers", "2", *psctl_flags]
    command = [*psctl, str(EXAMPLES / script), *flags]
    return subprocess.run(command, env=ENVIRONMENT, text=True, timeout=DEADLINE_S, capture_output=True, cwd=cwd)


def parse_accuracy(output: str) -> float:
    """Parse the final test accuracy, in percent."""
    (match,) = re.findall(r"test accuracy: ([\d.]+)% \(360 images\)", output)
    return float(match)


def test_adult_reaches_documented_accuracy_and_sparsity(data_dir: Path, tmp_path: Path) -> None:
    result = psctl_run("adult.py", "--data", str(data_dir), "--epochs", "3", cwd=tmp_path, psctl_flags=())
    match = re.search(r"test accuracy ([\d.]+) %, (\d+) of 123", result.stdout + result.stderr)
    assert result.returncode == 0 and match is not None, result.stdout + result.stderr
    assert float(match[1]) > 84.5 and int(match[2]) > 20


def test_adult_batch_converges_as_documented(data_dir: Path) -> None:
    result = run("adult_batch.py", "--data", str(data_dir), "--steps", "17", capture_output=True)
    match = re.search(r"loss ([\d.]+) after (\d+) passes", result.stdout)
    assert result.returncode == 0 and match is not None, result.stderr
    assert 0 < float(match[1]) - MINIMUM < 1e-3 and int(match[2]) <= 20


@pytest.mark.parametrize("script", ["clicks.py", "ranking.py"])
def test_click_models_reach_documented_auc(script: str, data_dir: Path, tmp_path: Path) -> None:
    """With only 400 test examples, the AUC varies by 0.02 with the data order."""
    if not (data_dir / "criteo-sample").is_dir():
        pytest.skip("`make data` cannot download the Criteo sample. See docs/benchmarks/reproducing.md.")
    result = psctl_run(script, "--data", str(data_dir), cwd=tmp_path, psctl_flags=("--seed", "1"))
    match = re.search(r"AUC (0\.\d+)", result.stdout)
    assert result.returncode == 0 and match is not None, result.stdout + result.stderr
    assert float(match[1]) > 0.67


def test_click_stream_approaches_best_possible_auc(tmp_path: Path) -> None:
    flags = ("--days", "2", "--steps", "24", "--batch", "4096")
    result = psctl_run(
        "click_stream.py", *flags, cwd=tmp_path, psctl_flags=("--consistency", "ssp:staleness=8", "--seed", "1")
    )
    matches = re.findall(r"AUC (0\.\d+), best possible (0\.\d+), .*; ([\d,]+) rows", result.stdout)
    assert result.returncode == 0 and len(matches) == 2, result.stdout + result.stderr
    auc, best, rows = (float(number.replace(",", "")) for number in matches[1])
    assert best - 0.03 < auc < best, "beating the true probabilities would indicate label leakage"
    pushed = [
        np.unique(click_stream.stream(rng, day, examples=4096)[0])
        for rng in (np.random.default_rng([1, rank]) for rank in (0, 1))
        for day in (0, 1)
        for _ in range(24)
    ]
    admitted = (np.unique(np.concatenate(pushed), return_counts=True)[1] >= 3).sum()
    assert 0.9 * admitted < rows <= admitted, "worker 1 may be 8 steps behind"


def test_adult_reports_missing_data(tmp_path: Path) -> None:
    result = run("adult.py", "--data", str(tmp_path), capture_output=True)
    assert result.returncode == 1 and "the folder must contain a9a/a9a" in result.stderr


def run_in_terminal(script: str, *flags: str, cwd: Path) -> str:
    """Run an example in a pseudo-terminal, assert that it succeeds, and return its output."""
    parent_fd, child_fd = pty.openpty()
    command = [sys.executable, "-W", "error", str(EXAMPLES / script), *flags]
    output = b""
    with subprocess.Popen(
        command, env=ENVIRONMENT, stdin=child_fd, stdout=child_fd, stderr=child_fd, cwd=cwd
    ) as process:
        os.close(child_fd)
        try:
            while chunk := os.read(parent_fd, 65536):
                output += chunk
        except OSError:
            pass  # Linux raises EIO once the other end is closed
        finally:
            os.close(parent_fd)
        assert process.wait(DEADLINE_S) == 0, output.decode()
    return output.decode()


def checksums(output: str) -> list[str]:
    """Parse the three checksums from the demo's results table."""
    row = re.search(r"checksum +([0-9a-f]{8}) +([0-9a-f]{8}) +([0-9a-f]{8})", output)
    assert row is not None, output
    return list(row.groups())


def test_first_steps_trains_under_every_consistency_model() -> None:
    result = run("first_steps.py", capture_output=True)
    assert (result.returncode, result.stderr) == (0, ""), result.stderr
    accuracies = re.findall(r"^(\S+) +test accuracy: ([\d.]+)%", result.stdout, re.MULTILINE)
    assert [model for model, _ in accuracies] == ["bsp", "ssp:staleness=3", "async"]
    assert all(float(percent) > 92 for _, percent in accuracies), result.stdout


def test_first_steps_runs_under_psctl(tmp_path: Path) -> None:
    result = psctl_run("first_steps.py", cwd=tmp_path)
    assert result.returncode == 0, result.stderr
    assert "[worker 0] " in result.stdout and parse_accuracy(result.stdout) > 92


def test_digits_trains_standalone_and_under_psctl(tmp_path: Path) -> None:
    standalone = run("digits.py", "--epochs", "10", capture_output=True)
    assert standalone.returncode == 0 and parse_accuracy(standalone.stdout) > 90, standalone.stderr
    assert "one-worker cluster" in standalone.stderr
    result = psctl_run("digits.py", "--epochs", "10", "--slow", "2", "--step-ms", "1", cwd=tmp_path)
    assert result.returncode == 0 and parse_accuracy(result.stdout) > 90, result.stderr
    (log_file,) = tmp_path.glob("ps-logs/*/run.jsonl")
    rows = [json.loads(line) for line in log_file.read_text().splitlines()]
    assert {row.get("name") for row in rows} >= {"loss", "epoch", "accuracy", "seconds"}
    assert rows[-1]["event"] == "end" and len(set(rows[-1]["clocks"])) == 1


def test_serving_answers_requests_during_training(tmp_path: Path) -> None:
    standalone = run("serving.py", capture_output=True)
    assert (standalone.returncode, standalone.stderr) == (0, ""), standalone.stderr
    evaluator = subprocess.run(
        [sys.executable, "-m", "ps.cli.main", "run", "--optimizer", "sgd:lr=0.5",
         "--evaluator", str(EXAMPLES / "serving.py"), str(EXAMPLES / "digits.py"), "--epochs", "10"],
        env=ENVIRONMENT, text=True, timeout=DEADLINE_S, capture_output=True, cwd=tmp_path,
    )  # fmt: skip
    assert evaluator.returncode == 0, evaluator.stderr
    for output in (standalone.stdout, evaluator.stdout):
        (_, first_clock), (accuracy, last_clock) = re.findall(r"([\d.]+)% at clock (\d+)", output)
        assert float(accuracy) == parse_accuracy(output) > 90 and int(last_clock) >= int(first_clock), output
        (served,) = re.findall(r"([\d,]+) requests served from (\d+) snapshots", output)
        assert int(served[0].replace(",", "")) > 1 and int(served[1]) >= 1, output


def test_notebook_runs_in_jupyter_without_warnings() -> None:
    notebook = nbformat.read(EXAMPLES / "first_steps.ipynb", as_version=4)  # type: ignore[no-untyped-call]
    nbformat.validate(notebook)
    assert not any(cell.get("outputs") for cell in notebook.cells), "commit the notebook without outputs"
    NotebookClient(notebook, timeout=DEADLINE_S, resources={"metadata": {"path": str(CHECKOUT)}}).execute()
    outputs = [output for cell in notebook.cells for output in cell.get("outputs", [])]
    assert [output.text for output in outputs if output.get("name") == "stderr"] == []
    tables = [output.data["text/html"] for output in outputs if "text/html" in output.get("data", {})]
    assert len(tables) == 1 and "worker 3" in tables[0]
    final = re.search(r"final test accuracy: ([\d.]+)%", "".join(output.get("text", "") for output in outputs))
    assert final is not None and float(final[1]) > 92


def test_demo_checksums_match_with_and_without_terminal(tmp_path: Path) -> None:
    plain = run("demo.py", *TINY, capture_output=True, cwd=tmp_path)
    assert plain.returncode == 0 and "failed over to its follower without data loss" in plain.stderr, plain.stderr
    assert "\x1b" not in plain.stdout, "piped output must not contain escape codes"
    assert len(plain.stdout.splitlines()) < 70
    assert "async, processes" in plain.stdout and "straggler's clocks" in plain.stdout
    assert plain.stdout.splitlines()[-1].endswith("updates lost 0, duplicated 0")
    plot = tmp_path / "demo-accuracy.png"
    assert str(plot) in plain.stdout and plot.read_bytes().startswith(b"\x89PNG")
    live = run_in_terminal("demo.py", *TINY, "--seconds", "0", cwd=tmp_path)
    assert "worker 1: clock" in live
    assert checksums(live) == checksums(plain.stdout)


@pytest.mark.parametrize(
    ("flags", "message"),
    [
        (("--data", "/nowhere"), "--data: Cannot load MNIST"),
        (("--workers", "0"), "--workers: expected a number from 1"),
        (("--seconds", "-1"), "--seconds: expected a number from 0"),
        (("--out", "/nowhere/plot.png"), "--out: expected a .png file in a folder that exists"),
    ],
)
def test_demo_reports_invalid_flag_in_one_line(flags: tuple[str, ...], message: str) -> None:
    result = run("demo.py", *flags, capture_output=True)
    assert result.returncode != 0 and result.stdout == ""
    assert message in result.stderr and len(result.stderr.splitlines()) == 1


def test_demo_output_is_gitignored() -> None:
    ignored = subprocess.run(["git", "check-ignore", "-q", "demo-accuracy.png"], cwd=CHECKOUT, timeout=DEADLINE_S)
    if ignored.returncode == 128:
        pytest.skip("requires a git checkout")
    assert ignored.returncode == 0
