"""What a controller says, to its own terminal and to who has submitted its job; and who is still missing."""

from __future__ import annotations

import time
from collections.abc import Mapping
from typing import Any, Protocol

from ps.launch.job.terminal import View, summary

FOLLOW_EVERY_S = 1.0  # between two lines of progress for who follows
MISSING_EVERY_S = 10.0  # who is not there yet is named so often


class Followers(Protocol):
    """What is needed of `ps.controller.rpc.service.ControlServer`."""

    def tell_followers(self, text: str, progress: bool = False) -> None: ...


class Followed:
    """A view of this terminal's whose words go to who has submitted the job, too, with more progress."""

    def __init__(self, followers: Followers, view: View) -> None:
        self._view = view
        self._followers, self._sent_at, self._sent = followers, 0.0, ""

    def line(self, name: str, text: str) -> None:
        self._view.line(name, text)

    def note(self, text: str) -> None:
        self.here(text)
        self._followers.tell_followers(text)

    def news(self, text: str) -> None:
        self._view.news(text)
        self._followers.tell_followers(text)

    def here(self, text: str) -> None:
        """What who follows knows already."""
        self._view.note(text)

    def update(self, status: Mapping[str, Any], seconds: float, share: float | None) -> None:
        self._view.update(status, seconds, share)
        if seconds - self._sent_at >= FOLLOW_EVERY_S:
            self._sent_at = seconds
            self.progress(status, seconds, share)

    def close(self) -> None:
        self._view.close()

    def progress(self, status: Mapping[str, Any], seconds: float, share: float | None = None) -> None:
        """Clocks and logged values, to who follows, unless nothing of it is new."""
        text = summary(status, seconds, share)
        news = text.partition(", ")[2]  # without the time
        if news != self._sent and any(worker["state"] != "expected" for worker in status["workers"]):
            self._sent = news
            self._followers.tell_followers(text, progress=True)


class Missing:
    """Names who is not there yet, until all have been. hint: how to start them, where one would not guess."""

    def __init__(self, hint: str = "") -> None:
        self._hint, self._told_at = hint, time.monotonic()
        self._complete = False
        self._said = False  # that somebody is missing

    def tell(self, status: dict[str, Any], now: float, view: View) -> None:
        """A line every MISSING_EVERY_S, and one when all are there."""
        stopped = status["stopped"] is not None
        if self._complete or (stopped and not self._said):
            return
        names = [f"server {one['shard']}" for one in status["servers"] if one["state"] == "expected"]
        names += [f"worker {one['rank']}" for one in status["workers"] if one["state"] == "expected"]
        if not names:
            self._complete = True
            view.note("all servers and workers are there")
        elif now - self._told_at >= MISSING_EVERY_S and not stopped:
            self._told_at, self._said = now, True
            agents = len(status.get("agents", ())) if status.get("submitted") is None else 0
            idle = f"; agents that wait for a job (psctl submit): {agents}" if agents else ""
            view.note(f"waiting for {', '.join(names)}{idle}{self._hint}")
