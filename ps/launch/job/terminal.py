"""Console output of a run: a live table on a terminal, or plain lines otherwise."""

from __future__ import annotations

import os
import sys
import threading
from collections.abc import Mapping
from contextlib import suppress
from itertools import islice
from typing import TYPE_CHECKING, Any, Protocol

if TYPE_CHECKING:
    from rich.console import Console, RenderableType

PLAIN_EVERY_S = 5.0  # interval between progress lines
BAR_WIDTH = 30  # progress bar width in characters
METRICS_SHOWN = 8  # maximum number of metrics displayed; run.jsonl has all of them


class RunView(Protocol):
    """A display for a run's output. It is called from both the main thread and the output reader thread."""

    def line(self, name: str, text: str) -> None:
        """Show a line of output from child process `name`."""

    def note(self, text: str) -> None:
        """Show a launcher message, even with `--quiet`."""

    def info(self, text: str) -> None:
        """Show an informational launcher message, unless `--quiet` is set."""

    def update(self, status: Mapping[str, Any], seconds: float, share: float | None) -> None:
        """Refresh the progress display. `share` is the fraction of `--stop-after` reached, or None if unset."""

    def close(self) -> None:
        """Restore the terminal."""


class PlainView:
    """A line-based view: child output goes to stdout, and launcher messages and periodic progress go to stderr."""

    def __init__(self, quiet: bool = False, every_s: float = PLAIN_EVERY_S) -> None:
        self._quiet, self._every_s = quiet, every_s
        self._printed_at = 0.0
        self._lock = threading.Lock()

    def line(self, name: str, text: str) -> None:
        self._write(sys.stdout, f"[{name}] {text}")

    def note(self, text: str) -> None:
        self._write(sys.stderr, f"ps: {text}")

    def info(self, text: str) -> None:
        if not self._quiet:
            self.note(text)

    def update(self, status: Mapping[str, Any], seconds: float, share: float | None) -> None:
        if not self._quiet and seconds - self._printed_at >= self._every_s:
            self._printed_at = seconds
            self._write(sys.stderr, f"ps: {format_progress(status, seconds, share)}")

    def close(self) -> None:
        pass

    def _write(self, file: Any, text: str) -> None:
        with self._lock:
            write_line(file, text)


def write_line(file: Any, text: str) -> None:
    """Print a line, dropping it on I/O errors so that a closed pipe or full disk cannot end the run."""
    with suppress(OSError):
        try:
            try:
                print(text, file=file, flush=True)
            except UnicodeEncodeError:
                print(text.encode("ascii", "backslashreplace").decode(), file=file, flush=True)
        except BlockingIOError:
            pass  # the rest stays buffered and is flushed with the next line
        except OSError:
            _discard_buffer(file)


def _discard_buffer(file: Any) -> None:
    """Discard the buffer of an unwritable file. Otherwise Python retries at shutdown and exits with code 120."""
    original_fd, null_fd = os.dup(file.fileno()), os.open(os.devnull, os.O_WRONLY)
    try:
        os.dup2(null_fd, file.fileno())
        file.flush()
    finally:
        os.dup2(original_fd, file.fileno())  # the file may become writable again
        os.close(original_fd)
        os.close(null_fd)


class LiveView:
    """A view with a status table pinned below the scrolling output. Writes to a closed terminal are ignored."""

    def __init__(self, console: Console) -> None:
        from rich.live import Live as RichLive

        self._console = console
        self._live = RichLive(console=console, auto_refresh=False, transient=True)
        self._live.start()

    def line(self, name: str, text: str) -> None:
        from rich.text import Text  # already loaded by the console

        prefix = Text(f"[{name}] ", style="cyan" if name.startswith("worker") else "magenta")
        with suppress(OSError):
            self._console.print(prefix + Text.from_ansi(text), soft_wrap=True)

    def note(self, text: str) -> None:
        with suppress(OSError):
            self._console.print(f"ps: {text}", style="yellow", markup=False, highlight=False, soft_wrap=True)

    def info(self, text: str) -> None:
        self.note(text)

    def update(self, status: Mapping[str, Any], seconds: float, share: float | None) -> None:
        with suppress(OSError):
            self._live.update(render_table(status, seconds, share, rows=max(4, self._console.height - 8)), refresh=True)

    def close(self) -> None:
        with suppress(OSError):
            self._live.stop()


def open_view(quiet: bool) -> RunView:
    """Return the live view if stdout is a capable terminal and `quiet` is false, otherwise the plain view."""
    if quiet or not sys.stdout.isatty() or os.environ.get("TERM", "dumb") in ("dumb", "unknown"):
        return PlainView(quiet)
    from rich.console import Console  # imported lazily: takes 40 ms; honors NO_COLOR

    return LiveView(Console(highlight=False))


def format_progress(status: Mapping[str, Any], seconds: float, share: float | None) -> str:
    """Format a progress line such as `12 s, clocks 40 to 44, loss=0.31`, with metrics averaged over workers."""
    clocks = [worker["clock"] for worker in status["workers"] if worker["state"] != "lost"] or [0]
    span = f"clock {clocks[0]}" if min(clocks) == max(clocks) else f"clocks {min(clocks)} to {max(clocks)}"
    lost = [str(worker["rank"]) for worker in status["workers"] if worker["state"] == "lost"]
    fields = [f"{seconds:.0f} s", span]
    fields += [f"{share:.0%} done"] if share is not None else []
    fields += format_metrics(mean_metrics(status))
    fields += [f"lost: worker {', '.join(lost)}"] if lost else []
    return ", ".join(fields)


def describe_data(status: Mapping[str, Any]) -> list[str]:
    """Return the summary of each dataset's examples over the whole job, and any warnings about them."""
    lines = [
        f"Dataset {data['name']!r}: {data['trained']:,} examples trained, {data['skipped']:,} skipped, "
        f"{data['repeated']:,} repeated" + (f", {data['remaining']:,} remaining." if data["remaining"] else ".")
        for data in status.get("data", ())
    ]
    return [*lines, *status.get("data_warnings", ())]


def format_metrics(values: Mapping[str, float]) -> list[str]:
    """Format the first few metrics as `name=value`, followed by a count of any omitted ones."""
    texts = [f"{name}={value:.4g}" for name, value in islice(values.items(), METRICS_SHOWN)]
    return texts + ([f"{len(values) - METRICS_SHOWN} more"] if len(values) > METRICS_SHOWN else [])


def mean_metrics(status: Mapping[str, Any]) -> dict[str, float]:
    """Average the latest value of each metric over the workers that logged it."""
    values: dict[str, list[float]] = {}
    for worker in status["workers"]:
        for name, value in worker["logged"].items():
            values.setdefault(name, []).append(value)
    return {name: sum(samples) / len(samples) for name, samples in values.items()}


def render_table(status: Mapping[str, Any], seconds: float, share: float | None, rows: int) -> RenderableType:
    """Render the live status table. If there are more than `rows` workers, show only the slowest."""
    from rich.console import Group
    from rich.table import Table
    from rich.text import Text

    title = f"{int(seconds) // 60}:{int(seconds) % 60:02d}"
    if share is not None:
        title += f"  {'━' * round(BAR_WIDTH * share)}{'╌' * (BAR_WIDTH - round(BAR_WIDTH * share))} {share:.0%}"
    if status["stopped"]:
        title += f"  {str(status['stopped']).partition(chr(10))[0]}"
    grid = Table("", "", "", "", box=None, show_header=False, pad_edge=False, padding=(0, 2, 0, 0))
    workers = list(status["workers"])
    if len(workers) > rows:
        workers = sorted(workers, key=lambda worker: int(worker["clock"]))[:rows]
    for worker in workers:
        logged = "  ".join(format_metrics(worker["logged"]))
        grid.add_row(f"worker {worker['rank']}", worker["state"], f"clock {worker['clock']}", logged)
    if len(workers) < len(status["workers"]):
        grid.add_row("...", "", "", f"{len(status['workers']) - len(workers)} more (slowest shown)")
    states: dict[str, int] = {}
    for server in status["servers"]:
        states[server["state"]] = states.get(server["state"], 0) + 1
    grid.add_row("servers", ", ".join(f"{count} {state}" for state, count in states.items()), "", "")
    return Group(Text(title, style="bold", no_wrap=True, overflow="ellipsis"), grid)
