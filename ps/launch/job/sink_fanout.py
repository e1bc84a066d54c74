"""Delivery of a run's config, metrics and outcome to all of its sinks, and creation of its log directory."""

from __future__ import annotations

import time
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import Any

from ps.launch.sinks import Sink, Started
from ps.launch.sinks.queued import QueuedSink, SinkCall
from ps.launch.stop_rules import MetricReport

CLOSE_S = 5.0  # time limit for flushing the sinks at the end of a run


def run_name(job: bytes) -> str:
    """Return a unique run name made of the current time and a prefix of the job id."""
    return f"{time.strftime('%Y%m%d-%H%M%S')}-{job.hex()[:6]}"


def make_log_dir(parent: str, name: str, warn: Callable[[str], None]) -> Path | None:
    """Create and return the log directory `parent/name`. On failure, warn and return None."""
    path = Path(parent) / name
    try:
        path.mkdir(parents=True)
    except OSError as error:
        warn(f"Log files are disabled. Cannot create {path}: {error.strerror or error}. Use another --log-dir.")
        return None
    return path


class SinkFanout:
    """A dispatcher that feeds all sinks asynchronously. A failing or slow sink causes only a warning."""

    def __init__(self, sinks: Mapping[str, Sink], warn: Callable[[str], None]) -> None:
        self._queues, self._warn = [QueuedSink(name, sink) for name, sink in sinks.items()], warn

    def start(self, run: Started) -> None:
        self._broadcast(lambda sink: sink.start(run))

    def submitted(self, script: str, args: Sequence[str], by: str) -> None:
        self._broadcast(lambda sink: sink.submitted(script, tuple(args), by))

    def logged(self, reports: Sequence[MetricReport]) -> None:
        if reports:
            self._broadcast(lambda sink: sink.logged(reports), len(reports))
        self._emit_warnings()

    def end(self, **outcome: Any) -> None:
        """Send the outcome and wait a bounded time for all sinks to flush."""
        self._broadcast(lambda sink: sink.end(outcome), last=True)
        deadline = time.monotonic() + CLOSE_S
        for queue in self._queues:
            queue.close(deadline)
        self._emit_warnings()

    def _broadcast(self, call: SinkCall, values: int = 0, last: bool = False) -> None:
        for queue in self._queues:
            queue.put(call, values, last)

    def _emit_warnings(self) -> None:
        for queue in self._queues:
            for text in queue.take_warnings():
                self._warn(text)
