"""Output of a standalone controller: mirrors messages to `psctl submit` and reports processes yet to join."""

from __future__ import annotations

import time
from collections.abc import Mapping
from typing import Any, Protocol

from ps.launch.job.terminal import RunView, format_progress

PROGRESS_EVERY_S = 1.0  # interval between progress lines sent to `psctl submit`
MISSING_EVERY_S = 10.0  # interval between reminders about processes that have not joined


class SubmitterChannel(Protocol):
    """The subset of `ControlServer` that sends messages to `psctl submit` clients."""

    def notify_submitter(self, text: str, progress: bool = False) -> None: ...


class SubmitterView:
    """A view wrapper that also sends launcher messages and progress to the job's submitter."""

    def __init__(self, submitters: SubmitterChannel, view: RunView) -> None:
        self._view = view
        self._submitters, self._sent_at, self._sent = submitters, 0.0, ""

    def line(self, name: str, text: str) -> None:
        self._view.line(name, text)

    def note(self, text: str) -> None:
        self.note_locally(text)
        self._submitters.notify_submitter(text)

    def info(self, text: str) -> None:
        self._view.info(text)
        self._submitters.notify_submitter(text)

    def note_locally(self, text: str) -> None:
        """Print a message on the controller's terminal only."""
        self._view.note(text)

    def update(self, status: Mapping[str, Any], seconds: float, share: float | None) -> None:
        self._view.update(status, seconds, share)
        if seconds - self._sent_at >= PROGRESS_EVERY_S:
            self._sent_at = seconds
            self.send_progress(status, seconds, share)

    def close(self) -> None:
        self._view.close()

    def send_progress(self, status: Mapping[str, Any], seconds: float, share: float | None = None) -> None:
        """Send a progress line to the submitter if the clocks or metrics have changed."""
        text = format_progress(status, seconds, share)
        content = text.partition(", ")[2]  # drop the elapsed time
        if content != self._sent and any(worker["state"] != "expected" for worker in status["workers"]):
            self._sent = content
            self._submitters.notify_submitter(text, progress=True)


class MissingPeerReporter:
    """A reporter of servers and workers that have not joined yet. `hint` is appended to each reminder."""

    def __init__(self, hint: str = "") -> None:
        self._hint, self._reported_at = hint, time.monotonic()
        self._complete = False
        self._reported_missing = False

    def report(self, status: dict[str, Any], now: float, view: RunView) -> None:
        """Periodically list the missing processes, and announce once when all have joined."""
        stopped = status["stopped"] is not None
        if self._complete or (stopped and not self._reported_missing):
            return
        names = [f"server {server['shard']}" for server in status["servers"] if server["state"] == "expected"]
        names += [f"worker {worker['rank']}" for worker in status["workers"] if worker["state"] == "expected"]
        if not names:
            self._complete = True
            view.note("All servers and workers have joined.")
        elif now - self._reported_at >= MISSING_EVERY_S and not stopped:
            self._reported_at, self._reported_missing = now, True
            agents = len(status.get("agents", ())) if status.get("submitted") is None else 0
            idle = f"; idle agents waiting for psctl submit: {agents}" if agents else ""
            view.note(f"Waiting for {', '.join(names)}{idle}{self._hint}")
