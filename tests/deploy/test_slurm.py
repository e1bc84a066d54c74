"""Tests for the Slurm batch script in deploy/slurm."""

from __future__ import annotations

import re
import shlex
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from tests.docs.commands import check_psctl
from tests.docs.pages import ROOT

SCRIPT = ROOT / "deploy" / "slurm" / "two-kinds.sbatch"


def test_script_passes_shellcheck() -> None:
    shellcheck = Path(sys.executable).with_name("shellcheck")
    if not shellcheck.exists():
        pytest.skip("no shellcheck: pip install '.[test]'")
    result = subprocess.run([shellcheck, SCRIPT], capture_output=True, text=True, timeout=60)
    assert result.returncode == 0, result.stdout


def test_missing_training_script_fails_immediately(tmp_path: Path) -> None:
    argv = [shutil.which("bash") or "bash", str(SCRIPT)]
    result = subprocess.run(argv, cwd=tmp_path, env={"PATH": ""}, capture_output=True, text=True, timeout=60)
    assert result.returncode and "Missing training script" in result.stderr and result.stderr.count("\n") == 1


def test_psctl_commands_are_valid() -> None:
    text = SCRIPT.read_text().replace("\\\n", " ").replace('"$@"', "train.py")
    text = re.sub(r"\$(\w+|\{[^}]*\}|\([^)]*\))", "1", text)  # "1" is valid as both a number and a name
    commands = re.findall(r"(?m)^[^#\n]*\bpsctl ([^&'\n]+)", text)
    assert [command.split()[0] for command in commands] == ["key", "controller", "server", "worker"]
    for command in commands:
        check_psctl(shlex.split(command))


def test_script_survives_worker_nodes_and_leaves_the_optimizer_to_the_script() -> None:
    servers, workers = SCRIPT.read_text().split("#SBATCH hetjob")
    assert re.search(r"(?m)^#SBATCH .*--no-kill", workers) and "--optimizer" not in servers + workers
