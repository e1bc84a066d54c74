"""Handling of worker exits and losses: restart the worker, continue without it, or fail the job."""

from __future__ import annotations

import time
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Protocol

from ps.config import RunConfig
from ps.launch.job.exit_status import End, Failure, judge
from ps.launch.job.monitor import Watch
from ps.launch.job.terminal import View
from ps.launch.process.supervisor import GRACE_S, Exit
from ps.types import worker_peer

START_S = 30.0  # time that a restarted worker gets to rejoin
SETTLE_S = 2.0  # maximum delay between a worker's exit and the arrival of its last message


class Losses(Protocol):
    """The subset of `ControlServer` that receives reports of lost workers."""

    def worker_lost(self, rank: int, reason: str, /) -> None: ...


@dataclass
class Workers:
    """A tracker of a job's worker processes, local or remote. Not thread-safe.

    Attributes:
        is_running: Returns whether a rank's process is alive.
        try_replace: Called with a lost rank and the reason. Returns whether a replacement will start, and logs it if
            so.
    """

    config: RunConfig
    control: Losses
    watch: Watch
    view: View
    runs: Callable[[int], bool]
    again: Callable[[int, str], bool]
    grace_s: float = GRACE_S
    failure: Failure | None = None  # first fatal failure
    loss: Failure | None = None  # first worker loss that the job survived
    exits: dict[int, Exit] = field(default_factory=dict)  # latest exit per rank
    unclear: dict[int, float] = field(default_factory=dict)  # rank -> deadline for classifying its exit
    blamed_at: float = 0.0  # deadline for the culprit of a failed job to exit
    silent: dict[int, float] = field(default_factory=dict)  # lost rank with a live process -> time first noticed
    given_up: set[int] = field(default_factory=set)  # ranks whose loss has been reported

    def take(self, rank: int, exit: Exit) -> None:
        """Record a worker's exit for classification at the next poll."""
        self.exits[rank] = exit
        self.unclear[rank] = time.monotonic() + SETTLE_S

    def look(self, now: float) -> None:
        """Classify pending exits and handle a failed job. Call this after each controller poll."""
        self._report_silent_workers(now)
        for rank in list(self.unclear):
            self._classify_exit(rank, now)
        outcome = self.watch.outcome
        if outcome is not None and outcome[1]:
            self._on_failed(outcome[0], now)

    def note_loss(self, rank: int) -> None:
        """Report, once per rank, that a worker was declared lost although its process is alive."""
        if rank not in self.given_up:
            self.given_up.add(rank)
            has_lease = self.config.lease_s < float("inf")
            symptom = f"no progress for {self.config.lease_s:g} s" if has_lease else "connection closed"
            reason = f"worker {rank}: {symptom}"
            self.view.note(
                f"{reason}; {'waiting for it to return' if self.config.on_worker_loss == 'wait' else 'lost'}"
            )
            if self.config.on_worker_loss == "drop":
                self.loss = self.loss or Failure(f"{reason}; it was lost")

    def lose(self, rank: int, reason: str, exit: Exit | None = None) -> None:
        """Handle a worker that died without leaving the cluster: replace it, drop it or fail the job."""
        self.control.worker_lost(rank, reason)
        job_ended = self.watch.outcome is not None
        if not job_ended and self.again(rank, reason):
            self.silent[rank] = time.monotonic() + START_S
            return
        failure = Failure(f"worker {rank}: {reason}", exit)
        if self.config.on_worker_loss == "wait":
            self.failure = self.failure or failure  # no replacement is coming, so waiting is pointless
        else:
            if self.loss is None or self.loss.exit is None:
                self.loss = failure  # prefer a failure that includes the process's output
            others = "have finished" if job_ended else "continue without it (--on-worker-loss drop)"
            self.view.note(f"worker {rank}: {reason}; the others {others}")

    def verdict(self) -> Failure | None:
        """Return the failure to report for the job, or None on success. A dropped worker counts as a failure."""
        if self.failure is None and self.loss is not None:
            return Failure(f"{self.loss.why}; the others have finished", self.loss.exit)
        return self.failure

    def _report_silent_workers(self, now: float) -> None:
        """Report workers that the controller declared lost, for example by lease expiry, while their process lives."""
        for worker in self.watch.workers:
            rank = worker["rank"]
            if worker["state"] != "lost" or not self.runs(rank):
                self.silent.pop(rank, None)
            elif now - self.silent.setdefault(rank, now) > SETTLE_S:
                self.note_loss(rank)  # a process exit would have been noticed by now

    def _classify_exit(self, rank: int, now: float) -> None:
        """Classify an exited worker and fail the job or handle the loss as needed."""
        exit = self.exits[rank]
        state = next(worker["state"] for worker in self.watch.workers if worker["rank"] == rank)
        kind, reason = judge(exit, state, self.watch.outcome, now >= self.unclear[rank])
        if kind is End.UNCLEAR or self.failure is not None:
            return
        del self.unclear[rank]
        if kind is End.BROKEN:
            self.failure = Failure(f"worker {rank}: {reason}", exit)
        elif kind is End.LOST:
            self.lose(rank, reason, exit)

    def _on_failed(self, reason: str, now: float) -> None:
        """Record the job's failure, after giving the responsible worker time to print its traceback and exit."""
        culprit = self.watch.status["culprit"]
        rank = next((worker["rank"] for worker in self.watch.workers if worker_peer(worker["rank"]) == culprit), None)
        self.blamed_at = self.blamed_at or now + self.grace_s
        if rank is None or not self.runs(rank) or now >= self.blamed_at:
            exit = None if rank is None else self.exits.get(rank)
            lost = [worker["rank"] for worker in self.watch.workers if worker["state"] == "lost"]
            first_exit = self.loss.exit if self.loss is not None and rank in lost else exit
            self.failure = self.failure or Failure(reason, first_exit, culprit)
