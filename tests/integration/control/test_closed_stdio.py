"""Processes started with stdin, stdout or stderr closed, as some init scripts and schedulers do."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

import pytest

CHECKOUT = Path(__file__).resolve().parents[3]
START_LOOP = "from ps.control import loop; loop.acquire(); loop.release(); print('fine')"


@pytest.mark.parametrize("closed", ["<&-", "<&- >&- 2>&-"])
def test_control_loop_starts_with_closed_stdio(closed: str) -> None:
    """Unless the descriptors are reopened, libuv gets one of their numbers and aborts the process."""
    command = ["bash", "-c", f'"$0" -c "$1" {closed}', sys.executable, START_LOOP]
    assert subprocess.run(command, cwd=CHECKOUT, capture_output=True, text=True, timeout=60).returncode == 0


def test_psctl_keeps_exit_code_with_closed_stdio() -> None:
    command = ["bash", "-c", '"$0" -m ps.cli.main run no_such.py <&- >&- 2>&-', sys.executable]
    assert subprocess.run(command, cwd=CHECKOUT, timeout=60).returncode == 2


def test_psctl_escapes_characters_missing_from_terminal_encoding() -> None:
    code = "from ps.cli import main; main.open_standard_streams(); print('größer 大')"
    command = [sys.executable, "-c", code]
    env = {**os.environ, "PYTHONIOENCODING": "latin-1"}
    result = subprocess.run(command, cwd=CHECKOUT, env=env, capture_output=True, timeout=60)
    assert result.stdout.decode("latin-1") == "größer \\u5927\n", result.stderr
