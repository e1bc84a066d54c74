"""What a run looks like from outside: the launcher tells it everything, the page and Prometheus ask it."""

from __future__ import annotations

import threading
import time
from collections import deque
from collections.abc import Iterable, Iterator, Mapping
from contextlib import suppress
from typing import Any

from ps.errors import FrameError
from ps.launch.dashboard.series import Course
from ps.launch.job.terminal import View
from ps.launch.sinks import Sink, Started
from ps.launch.stop_rules import Report
from ps.metrics import Snapshot, moved_bytes, series
from ps.types import server_peer, worker_peer

LOOKS_S = 2.0  # a page looks every second
SEEN_S = 0.7
EVENTS_MAX = 500
NAMES_MAX = 100  # of logged values; later ones have no curve
SHOWN = ("consistency", "optimizer", "compression", "push_compression", "pull_compression", "replicas", "stragglers")
# What `Figures` counts from a worker's start is shown per second.
RATES = {"ps/pushed_mb": "MB/s pushed", "ps/pulled_mb": "MB/s pulled"}
PLAIN = {"ps/clocks_per_s": "clocks/s", "ps/staleness_p95": "staleness, 95th percentile", "ps/lr": "learning rate"}
OURS = {*RATES.values(), *PLAIN.values()}


class Board(Sink):
    """One run, or its restarts one after another. Told by the launcher's threads, asked by that of the HTTP server."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._run: dict[str, Any] = {}
        self._status: Mapping[str, Any] = {}
        self._seconds = 0.0
        self._share: float | None = None  # of --stop-after
        self._heard_at = time.monotonic()  # the launcher's last look
        self._events: deque[tuple[float, str]] = deque(maxlen=EVENTS_MAX)  # seconds since 1970
        self._courses: dict[str, Course] = {}
        self._before: dict[tuple[str, int], tuple[float, float]] = {}  # of RATES: seconds and sum, by name and rank
        self._asked_at = float("-inf")  # by a page
        self._has_told_end = threading.Event()
        self._seen: dict[str, Snapshot] = {}
        self._seen_until = float("-inf")
        self._kept: tuple[int, float] | None = None  # number of the last checkpoint, and when it was seen

    # ---- the launcher tells -----------------------------------------------------------------------------------------

    def start(self, run: Started) -> None:
        config = {name: value for name in SHOWN if (value := run.config.get(name)) not in (None, 1)}
        told = {"name": run.name, "script": run.script, "args": list(run.args), "config": config}
        with self._lock:
            self._run = told
            self._has_told_end.clear()
            self._courses.clear()
            self._before.clear()

    def submitted(self, script: str, args: tuple[str, ...], by: str) -> None:
        with self._lock:
            self._run |= {"script": script, "args": list(args)}

    def logged(self, reports: Iterable[Report]) -> None:
        with self._lock:
            rates: dict[tuple[str, float], tuple[int, float]] = {}
            for report in reports:
                if report.name in RATES:
                    about = RATES[report.name], report.seconds
                    clock, rate = rates.get(about, (0, 0.0))
                    rates[about] = max(clock, report.clock), rate + self._rate(report)
                elif not report.name.startswith("ps/"):
                    self._add(report.name, report.seconds, report.clock, report.value)
                elif report.name in PLAIN:
                    self._add(PLAIN[report.name], report.seconds, report.clock, report.value)
            for (name, seconds), (clock, rate) in rates.items():
                self._add(name, seconds, clock, rate)

    def end(self, outcome: Mapping[str, Any]) -> None:
        with self._lock:
            self._run["interrupted"] = outcome.get("interrupted", False)
            self._run |= {"outcome": outcome["reason"], "exit_code": outcome["exit_code"]}
            self._seen_until = float("-inf")  # who asks now gets the last of all

    def event(self, text: str) -> None:
        """Words of the launcher: who was lost, what has taken its place, what is saved."""
        with self._lock:
            self._events.append((time.time(), text))

    def look(self, status: Mapping[str, Any], seconds: float, share: float | None) -> None:
        """What the launcher sees, several times a second. Nobody changes `status` afterwards."""
        made = status.get("checkpoint")
        with self._lock:
            self._status, self._seconds, self._share = status, seconds, share
            self._heard_at = time.monotonic()
            if made is not None and (self._kept is None or self._kept[0] != made["number"]):
                self._kept = made["number"], time.monotonic()

    def _rate(self, report: Report) -> float:
        about = report.name, report.rank
        seconds, value = self._before.get(about, (report.seconds, report.value))
        self._before[about] = report.seconds, report.value
        return max(report.value - value, 0.0) / (report.seconds - seconds) if report.seconds > seconds else 0.0

    def _add(self, name: str, seconds: float, clock: int, value: float) -> None:
        if name in self._courses or len(self._courses) < NAMES_MAX:
            self._courses.setdefault(name, Course()).add(seconds, clock, value)

    # ---- others ask -------------------------------------------------------------------------------------------------

    @property
    def idle_s(self) -> float:
        """Seconds since the launcher has looked."""
        return time.monotonic() - self._heard_at

    @property
    def status(self) -> Mapping[str, Any]:
        """As of its last look; empty before the first."""
        return self._status

    @property
    def has_failed(self) -> bool:
        """The job has, or what comes after it, as saving the values. An interrupted run has not."""
        return bool(self._run.get("exit_code", self._status["failed"])) and not self.was_interrupted

    @property
    def was_interrupted(self) -> bool:
        """By a person or a scheduler."""
        return bool(self._run.get("interrupted", self._status.get("interrupted")))

    @property
    def seconds(self) -> float:
        """Since the start of the run."""
        return self._seconds

    @property
    def checkpoint_age_s(self) -> float | None:
        """None before the first one."""
        return None if self._kept is None else time.monotonic() - self._kept[1]

    def seen(self) -> dict[str, Snapshot]:
        """What workers and servers have told of themselves, read once for all who ask at a time: a thousand of them
        take a tenth of a second. What does not hold is left out: it is a peer's."""
        if time.monotonic() >= self._seen_until:
            self._seen = {}
            for peer, plain in self._status.get("metrics", {}).items():
                with suppress(FrameError):
                    self._seen[peer] = Snapshot.from_dict(plain)
            self._seen_until = time.monotonic() + SEEN_S
        return self._seen

    def courses(self) -> dict[str, list[list[float]]]:
        """The curves by name, those of the script first: see `Course.rows`."""
        with self._lock:
            names = sorted(self._courses, key=OURS.__contains__)
            return {name: self._courses[name].rows() for name in names}

    @property
    def is_over(self) -> bool:
        """The run has ended, and no other has begun: this process may end without that, and the next one goes on."""
        return "outcome" in self._run

    def let_end_be_seen(self) -> None:
        """Before this process ends: who looks at the page hears of it."""
        if time.monotonic() - self._asked_at < LOOKS_S:
            self._has_told_end.wait(LOOKS_S)

    def now(self) -> dict[str, Any]:
        """Who is there, how far they are, who waits for whom."""
        with self._lock:
            self._asked_at = time.monotonic()
            run, status, events = dict(self._run), self._status, list(self._events)
            if "outcome" in run:
                self._has_told_end.set()
            told = {"seconds": self._seconds, "share": self._share}
        if not status:
            return run | told | {"events": events, "workers": [], "servers": [], "waits": []}
        seen = self.seen()
        return run | told | {
            "stopped": status["stopped"],
            "failed": self.has_failed,
            "workers": [one | _of_worker(seen.get(worker_peer(one["rank"]))) for one in status["workers"]],
            "servers": [one | _of_server(seen.get(server_peer(one["shard"]))) for one in status["servers"]],
            "waits": list(_waits(seen)),
            "events": events,
        }  # fmt: skip


def _of_worker(seen: Snapshot | None) -> dict[str, Any]:
    sent, received = (0, 0) if seen is None else moved_bytes(seen)
    return {"pushed": sent, "pulled": received}


def _of_server(seen: Snapshot | None) -> dict[str, Any]:
    if seen is None:
        return {"received": 0, "sent": 0, "commits": 0, "staleness": None}
    staleness = seen.histograms.get(series("staleness"))
    return {
        "received": seen.total("push_bytes", direction="received"),
        "sent": seen.total("pull_bytes", direction="sent"),
        "commits": seen.total("applies"),
        "staleness": None if staleness is None else staleness.percentile(95),
    }


def _waits(seen: Mapping[str, Snapshot]) -> Iterator[list[float]]:
    """[worker, for whom, seconds so far]: it waits for all servers at a time, so that of the slowest counts."""
    sums: dict[tuple[int, int], float] = {}
    for one in seen.values():
        for (name, labels), row in one.histograms.items():
            whose = dict(labels)
            pair = whose.get("worker", ""), whose.get("waited_for", "")
            if name == "gate_wait" and pair[0].isdecimal() and pair[1].isdecimal():
                ranks = int(pair[0]), int(pair[1])
                sums[ranks] = max(sums.get(ranks, 0.0), row.sum)
    return ([worker, whom, seconds] for (worker, whom), seconds in sums.items())


class Shown:
    """A view that the board sees and hears, too."""

    def __init__(self, view: View, board: Board) -> None:
        self._view, self._board = view, board

    def line(self, name: str, text: str) -> None:
        self._view.line(name, text)

    def note(self, text: str) -> None:
        self._board.event(text)
        self._view.note(text)

    def news(self, text: str) -> None:
        self._board.event(text)
        self._view.news(text)

    def update(self, status: Mapping[str, Any], seconds: float, share: float | None) -> None:
        self._board.look(status, seconds, share)
        self._view.update(status, seconds, share)

    def close(self) -> None:
        self._view.close()
