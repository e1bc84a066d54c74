"""Tests for console output to real terminals, pipes and files."""

from __future__ import annotations

import os
import pty
import subprocess
import sys
from pathlib import Path

import pytest

from tests.integration.launch.fake_controller import CHECKOUT


@pytest.mark.parametrize(("term", "kind"), [("xterm", "LiveView"), ("dumb", "PlainView")])
def test_view_depends_on_terminal_type(term: str, kind: str) -> None:
    main, side = pty.openpty()
    code = "from ps.launch.job.terminal import open_view; v = open_view(False); "
    code += "v.line('worker 0', 'hi'); v.close(); print(v)"
    env = {**os.environ, "TERM": term, "NO_COLOR": "1"}
    subprocess.run([sys.executable, "-c", code], stdout=side, env=env, cwd=CHECKOUT, timeout=30, check=True)
    os.close(side)
    output = os.read(main, 65536).decode()
    os.close(main)
    assert "[worker 0] hi\r\n" in output and f"ps.launch.job.terminal.{kind} " in output
    assert "\x1b[36m" not in output  # no color


def test_closed_pipe_is_ignored() -> None:
    """As in `psctl run ... | head -1`, there must be no error, not even at interpreter shutdown."""
    code = (
        "from ps.launch.job.terminal import PlainView\nview = PlainView()\nview.line('worker 0', 'first')\ninput()\n"
        "for _ in range(3):\n    view.line('worker 0', 'x' * 100_000)\nview.note('still here')"
    )
    pipe = subprocess.PIPE
    with subprocess.Popen(
        [sys.executable, "-c", code], stdin=pipe, stdout=pipe, stderr=pipe, cwd=CHECKOUT, text=True
    ) as process:
        assert process.stdin and process.stdout and process.stderr
        assert process.stdout.readline() == "[worker 0] first\n"
        process.stdout.close()
        process.stdin.write("\n")
        process.stdin.close()
        assert process.stderr.read() == "ps: still here\n"
        assert process.wait(30) == 0


def test_full_disk_drops_lines_without_changing_exit_code(tmp_path: Path) -> None:
    """A file size limit emulates a disk that fills up, recovers and fills up again."""
    code = (
        "import resource as r\nfrom ps.launch.job.terminal import PlainView\nview = PlainView()\n"
        "hard = r.getrlimit(r.RLIMIT_FSIZE)[1]\nr.setrlimit(r.RLIMIT_FSIZE, (len('[worker 0] first\\n'), hard))\n"
        "for text in ('first', 'no room', 'nor now'):\n    view.line('worker 0', text)\n"
        "r.setrlimit(r.RLIMIT_FSIZE, (hard, hard))\nview.line('worker 0', 'room')\n"
        "r.setrlimit(r.RLIMIT_FSIZE, (1, hard))\nview.line('worker 0', 'full at the end')"
    )
    buffered = {name: value for name, value in os.environ.items() if name != "PYTHONUNBUFFERED"}
    with (tmp_path / "out.txt").open("wb") as out:
        command = [sys.executable, "-c", code]
        result = subprocess.run(command, stdout=out, stderr=subprocess.PIPE, cwd=CHECKOUT, env=buffered, timeout=30)
    assert (result.returncode, result.stderr) == (0, b"")
    assert (tmp_path / "out.txt").read_text() == "[worker 0] first\n[worker 0] room\n"
