"""Tests for the live and plain console views."""

from __future__ import annotations

import errno
import io
from typing import Any

import pytest
from rich.console import Console

from ps.launch.job.terminal import LiveView, PlainView, format_progress, open_view, render_table


def status(clocks: list[int], stopped: str | None = None, **logged: float) -> dict[str, Any]:
    workers = [
        {"rank": rank, "state": "running", "clock": clock, "logged": logged} for rank, clock in enumerate(clocks)
    ]
    return {"workers": workers, "servers": [{"shard": 0, "address": "", "state": "running"}], "stopped": stopped}


def test_summary() -> None:
    assert format_progress(status([40, 44], loss=0.31234), 12.3, None) == "12 s, clocks 40 to 44, loss=0.3123"
    assert format_progress(status([7, 7]), 0.2, 0.25) == "0 s, clock 7, 25% done"
    one_lost = status([0, 7, 7])
    one_lost["workers"][0]["state"] = "lost"
    assert format_progress(one_lost, 1, None) == "1 s, clock 7, lost: worker 0"


def test_summary_truncates_long_metric_list() -> None:
    many = {f"norm/{layer}": 1.0 for layer in range(300)}
    text = format_progress(status([7], loss=0.5, **many), 1, None)
    assert text.startswith("1 s, clock 7, loss=0.5, norm/0=1, ") and text.endswith(", norm/6=1, 293 more")


class ClosedTerminal(io.StringIO):
    """A terminal that is closed after the first write."""

    def write(self, text: str) -> int:
        if self.tell():
            raise OSError(errno.EIO, "Input/output error")
        return super().write(text)


def test_live_view_ignores_closed_terminal() -> None:
    """SIGHUP, not a failed write, decides whether the run stops."""
    view = LiveView(Console(file=ClosedTerminal(), force_terminal=True, width=80, height=24))
    for _ in range(2):
        view.line("worker 1", "a line")
        view.note("words")
        view.update(status([3, 5], loss=0.5), 61.0, 0.5)
    view.close()


def test_plain_lines(capsys: pytest.CaptureFixture[str]) -> None:
    view = open_view(quiet=False)
    assert isinstance(view, PlainView)  # no terminal here
    view.line("worker 2", "hello [red]")
    for seconds in (1.0, 4.9, 5.0, 9.0):
        view.update(status([3]), seconds, None)
    captured = capsys.readouterr()
    assert captured.out == "[worker 2] hello [red]\n" and captured.err == "ps: 5 s, clock 3\n"


def test_quiet_suppresses_progress_but_not_warnings(capsys: pytest.CaptureFixture[str]) -> None:
    view = open_view(quiet=True)
    view.update(status([3]), 99.0, None)
    view.note("a warning")
    assert capsys.readouterr().err == "ps: a warning\n"


def test_live_prints_lines_above_its_table() -> None:
    screen = io.StringIO()
    view = LiveView(Console(file=screen, force_terminal=True, width=80, height=24, highlight=False, color_system=None))
    view.update(status([3, 5], loss=0.5), 61.0, 0.5)
    view.line("worker 1", "[bold]not markup[/] " + "x" * 100)
    view.note("words")
    view.close()
    output = screen.getvalue()
    assert "[worker 1] [bold]not markup[/] " + "x" * 100 + "\n" in output and "ps: words\n" in output
    assert "clock 5" in output and "loss=0.5" in output and "1:01" in output and "50%" in output


def test_table_of_many_workers_shows_the_slowest() -> None:
    console = Console(file=io.StringIO(), width=80)
    console.print(render_table(status(list(range(100, 0, -1)), stopped="all is over\nreally"), 5.0, None, rows=3))
    assert isinstance(console.file, io.StringIO)
    output = console.file.getvalue()
    assert "worker 99" in output and "worker 0 " not in output and "97 more" in output
    assert "all is over" in output and "really" not in output
