"""Follows a controller: what workers log goes to the sinks, the stop rules and the view; nothing of it is lost."""

from __future__ import annotations

import time
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from difflib import get_close_matches
from typing import Any, Protocol

from ps.controller.rpc.metric_queue import Logged
from ps.launch.job.exit_status import Outcome
from ps.launch.job.sink_fanout import Journal
from ps.launch.job.system_metrics import Figures, nonfinite
from ps.launch.job.terminal import View
from ps.launch.stop_rules import EPOCH, Patience, Progress, Report, Rule, StopAfter, StopWhen, progress, reports

TICK_S = 0.2  # between looks at the controller: metrics, rules, view
BILL_BYTES_MIN = 1 << 20  # of all values
EPOCH_HINT_CLOCKS = 10  # without a logged epoch so far, --stop-after 10epochs is told to be waiting for one


LOST = {  # of the controller's status: what nobody would miss
    "dropped_logs": "calls of client.log came faster than they were taken, and are lost",
    "rejected": "messages to the controller did not hold, and were passed over",
}


class Watched(Protocol):
    """What is needed of `ps.controller.rpc.service.ControlServer`."""

    def status(self) -> dict[str, Any]: ...
    def take_logs(self) -> list[Logged]: ...
    def stop(self, reason: str, failed: bool = False) -> None: ...


LAST_S = 20.0  # of a run that was told to end: who does so often kills it after 30 s


@dataclass
class Watch:
    """The eyes of one run. For one thread."""

    control: Watched
    rules: list[Rule]
    view: View
    journal: Journal
    figures: Figures = field(default_factory=Figures)
    now: Callable[[], float] = time.monotonic  # seconds, those of logs; virtual in the simulator
    began: float = field(init=False)
    status: dict[str, Any] = field(default_factory=dict)  # as of the last look
    latest: dict[int, dict[str, float]] = field(default_factory=dict)  # rank -> its latest value of each name
    hinted: bool = False
    interrupted: bool = False  # set by the launcher when a signal, not a failure, ended the run
    billed: str = ""  # the memory bill that was told last
    kept: bool = False  # there is a checkpoint
    unkept: str = ""  # why there is no newer one, as was told last
    outlived: int = 0  # lost servers whose followers lead
    diverged: set[str] = field(default_factory=set)  # metrics of which was told that they are NaN or infinite

    def __post_init__(self) -> None:
        self.began = self.now()

    @property
    def seconds(self) -> float:
        """Since the start of the run."""
        return self.now() - self.began

    @property
    def outcome(self) -> Outcome | None:
        """Why the job has ended, as of the last look: before the controller has said goodbye to everybody."""
        return (self.status["stopped"], self.status["failed"]) if self.status.get("stopped") is not None else None

    @property
    def workers(self) -> list[dict[str, Any]]:
        """As of the last look."""
        workers: list[dict[str, Any]] = self.status["workers"]
        return workers

    @property
    def clocks(self) -> list[int]:
        """Of the workers, as of the last look."""
        return [worker["clock"] for worker in self.workers]

    @property
    def has_progress(self) -> bool:
        """There is something that a last checkpoint would keep: a clock, or steps of `client.minimise`."""
        return self.status["began_at"] is not None or self.status["minimises"]

    def look(self) -> Outcome | None:
        """Takes what is new, and stops the job when a rule says so. Returns: `outcome`."""
        # First the status: what a worker has logged before it was done is then among the logs.
        self.status, logs = self.control.status(), self.control.take_logs()
        self.status["interrupted"] = self.interrupted
        found = reports(logs, self.began)
        for report in found:
            self.latest.setdefault(report.rank, {})[report.name] = report.value
        for worker in self.workers:
            worker["logged"] = dict(self.latest.get(worker["rank"], {}))  # the page reads it in another thread
        self._tell_bill()
        self._tell_checkpoints()
        for event in self.status.get("events", ())[self.outlived :]:
            self.outlived += 1
            self.view.note(event)
        here = progress(self.status, self.seconds)
        figures = self.figures.reports(self.status, here.seconds)
        self.journal.logged(found + figures)
        if figures:
            self._tell_nonfinite()
        self._obey(here, found)
        shares = [rule.share(here) for rule in self.rules if isinstance(rule, StopAfter)]
        self.view.update(self.status, here.seconds, shares[0] if shares else None)
        return self.outcome

    def end(self, **outcome: Any) -> None:
        """After the last look: figures as they ended, and how the run did."""
        self.journal.logged(self.figures.reports(self.status, self.seconds, now=True))
        self._tell_unlogged()
        for counted, words in LOST.items():
            if lost := self.status.get(counted):
                self.view.note(f"{lost} {words}")
        if diverged := self._tell_nonfinite():
            outcome["nonfinite"] = diverged
        if self.interrupted:
            outcome["interrupted"] = True
        began_at = self.status["began_at"]
        began = None if began_at is None else round(began_at - self.began, 3)
        self.journal.end(seconds=round(self.seconds, 3), began=began, clocks=self.clocks, **outcome)

    def _tell_nonfinite(self) -> dict[str, list[int]]:
        """Names each metric once that is not logged any more. Returns: all that are so now, with their workers."""
        found = nonfinite(self.status)
        for name in found.keys() - self.diverged:
            self.diverged.add(name)
            who = f"worker {', '.join(map(str, found[name]))}"
            self.view.note(f"{name} is NaN or infinite at {who}: such values are not logged")
        return found

    def _tell_bill(self) -> None:
        """Whenever parameters were registered, but for those that nobody would count."""
        bill = self.status.get("memory")
        if bill is None or bill["words"] == self.billed:
            return
        if bill["values"] + sum(bill["tables"]) >= BILL_BYTES_MIN:
            self.billed = bill["words"]
            self.view.news(f"memory: {self.billed}")

    def _tell_checkpoints(self) -> None:
        """The first one, and why another could not be made."""
        made, error = self.status.get("checkpoint"), self.status.get("checkpoint_error", "")
        if made is not None and not self.kept:
            self.view.note(f"the first {in_words(made)}")
        if error and error != self.unkept:
            self.view.note(f"{error}; training goes on")
        self.kept, self.unkept = self.kept or made is not None, error

    def _obey(self, here: Progress, found: list[Report]) -> None:
        for rule in self.rules:
            reason = rule.reason(here, found)
            self._hint_at_epochs(rule, min(here.clocks, default=0))
            if reason is not None and self.outcome is None:
                self.view.news(reason)
                self.control.stop(reason)
                self.status["stopped"], self.status["failed"] = reason, False

    def _tell_unlogged(self) -> None:
        """At the end: a rule that waited for a metric that does not exist would have waited for ever."""
        logged = {name for values in self.latest.values() for name in values}
        for rule in self.rules:
            if isinstance(rule, (StopWhen, Patience)) and rule.name not in logged and max(self.clocks, default=0) > 0:
                near = get_close_matches(rule.name, logged, 1)
                meant = f"; did you mean {near[0]}?" if near else ""
                flag = "--stop-when" if isinstance(rule, StopWhen) else "--patience"
                self.view.note(f"{flag}: no worker has logged {rule.name}{meant}")

    def _hint_at_epochs(self, rule: Rule, clocks: int) -> None:
        """Nobody can know at the start whether a script logs it."""
        counts = isinstance(rule, StopAfter) and rule.unit == "epochs"
        if not counts or clocks < EPOCH_HINT_CLOCKS or self.hinted:
            return
        logged = {rank: values[EPOCH] for rank, values in self.latest.items() if EPOCH in values}
        silent = [one["rank"] for one in self.workers if one["state"] == "running" and one["rank"] not in logged]
        if not logged:
            self.hinted = True
            self.view.note("--stop-after counts what scripts log as client.log(epoch=finished); none has so far")
        elif silent and max(logged.values()) >= 2:  # else it may be about to
            self.hinted = True
            who = f"worker {', '.join(map(str, silent))} has not so far"
            self.view.note(f"--stop-after waits until every worker logs client.log(epoch=finished); {who}")


class Last:
    """The last checkpoint of a run that was told to end, from the moment when it is asked for."""

    def __init__(self, watch: Watch) -> None:
        self._watch, self._before = watch, watch.status["checkpoint"]
        self._until = watch.now() + LAST_S

    def is_over(self) -> bool:
        """It is written, or will not be."""
        is_made = self._watch.status["checkpoint"] != self._before
        return is_made or self._watch.outcome is not None or self._watch.now() >= self._until

    def words(self) -> str:
        """What has become of it."""
        made = self._watch.status["checkpoint"]
        return in_words(made) if made != self._before else "no last checkpoint was made; the one before it stays"


def in_words(checkpoint: Mapping[str, Any]) -> str:
    """One that is written."""
    size = f"{checkpoint['bytes'] / 1e6:,.1f} MB in {checkpoint['seconds']:.1f} s"
    return f"checkpoint {checkpoint['number']} is written: clock {checkpoint['clock']}, {size}"
