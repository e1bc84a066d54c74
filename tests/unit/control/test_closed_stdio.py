"""Programs that are started without stdin, stdout or stderr, as by some init scripts and schedulers."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

import pytest

CHECKOUT = Path(__file__).resolve().parents[2]
LINK = "from ps.control import loop; loop.enter(); loop.leave(); print('fine')"


@pytest.mark.parametrize("closed", ["<&-", "<&- >&- 2>&-"])
def test_a_process_without_them_may_have_a_controller(closed: str) -> None:
    """Without a mend libuv ends it by SIGABRT, as it is given the number of one of them."""
    command = ["bash", "-c", f'"$0" -c "$1" {closed}', sys.executable, LINK]
    assert subprocess.run(command, cwd=CHECKOUT, capture_output=True, text=True, timeout=60).returncode == 0


def test_psctl_prints_to_nowhere() -> None:
    command = ["bash", "-c", '"$0" -m ps.cli.main run no_such.py <&- >&- 2>&-', sys.executable]
    assert subprocess.run(command, cwd=CHECKOUT, timeout=60).returncode == 2


def test_psctl_spells_letters_that_the_terminal_does_not_have() -> None:
    code = "from ps.cli import main; main.open_standard_streams(); print('größer 大')"
    command = [sys.executable, "-c", code]
    env = {**os.environ, "PYTHONIOENCODING": "latin-1"}
    done = subprocess.run(command, cwd=CHECKOUT, env=env, capture_output=True, timeout=60)
    assert done.stdout.decode("latin-1") == "größer \\u5927\n", done.stderr
