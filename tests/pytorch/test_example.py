"""Run the PyTorch examples with the commands in their docstrings."""

from __future__ import annotations

import os
import re
import subprocess
import sys
from pathlib import Path

import pytest

CHECKOUT = Path(__file__).resolve().parents[2]


@pytest.mark.parametrize(
    "flags",
    [
        pytest.param([], id="bsp"),
        pytest.param(["--consistency", "local:every=4", "--optimizer", "sgd:lr=1"], id="local", marks=pytest.mark.soak),
    ],
)
def test_two_workers_learn_digits(flags: list[str], tmp_path: Path) -> None:
    output = psctl_run(flags, "digits_torch.py", ["--epochs", "12"], tmp_path)
    match = re.search(r"test accuracy ([\d.]+) % after (\d+) clocks", output)
    assert match is not None and float(match[1]) > 90, output


def test_two_pipeline_stages_learn_digits(tmp_path: Path) -> None:
    output = psctl_run(["--parts", "2"], "digits_split.py", ["--epochs", "12"], tmp_path)
    match = re.search(r"\[worker 1\] .*test accuracy ([\d.]+) % after", output)
    assert match is not None and float(match[1]) > 90, output


def psctl_run(flags: list[str], script: str, script_args: list[str], tmp_path: Path) -> str:
    """Run an example on two workers, assert that it succeeds, and return its output."""
    env = {name: value for name, value in os.environ.items() if not name.startswith("PS_")}
    command = [sys.executable, "-m", "ps.cli.main", "run", "--workers", "2", "--log-dir", str(tmp_path), *flags]
    result = subprocess.run(
        [*command, str(CHECKOUT / "examples" / script), *script_args],
        env={**env, "PYTHONPATH": str(CHECKOUT)}, capture_output=True, text=True, timeout=240, check=False,
    )  # fmt: skip
    assert result.returncode == 0, result.stdout + result.stderr
    return result.stdout + result.stderr


@pytest.mark.parametrize(
    ("script", "flags", "pattern", "at_most"),
    [
        ("movies.py", ["--epochs", "4"], r"test RMSE ([\d.]+) after 320 clocks", 1.0),
        pytest.param(
            "shakespeare.py",
            ["--steps", "20"],
            r"([\d.]+) nats per character after 20",
            3.0,
            marks=pytest.mark.soak,
        ),
    ],
)
def test_two_workers_learn_real_data(
    script: str, flags: list[str], pattern: str, at_most: float, data_dir: Path, tmp_path: Path
) -> None:
    output = psctl_run([], script, [*flags, "--data", str(data_dir)], tmp_path)
    match = re.search(pattern, output)
    assert match is not None and float(match[1]) < at_most, output
