"""Handling of worker exits and losses: restart the worker, continue without it, or fail the job."""

from __future__ import annotations

import signal
import time
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Protocol

from ps.config import RunConfig
from ps.launch.job.exit_status import ExitKind, Failure, classify_exit
from ps.launch.job.metrics_polling import JobMonitor
from ps.launch.job.terminal import RunView
from ps.launch.process.supervisor import GRACE_S, ProcessExit
from ps.types import worker_peer

REJOIN_S = 30.0  # time that a restarted worker gets to rejoin
SETTLE_S = 2.0  # maximum delay between a worker's exit and the arrival of its last message


def leaves_on_sigterm(config: RunConfig) -> bool:
    """Return whether this job's workers answer SIGTERM by leaving gracefully."""
    return config.checkpoint_dir is not None or bool(config.workers_max)


class LossReceiver(Protocol):
    """The subset of `ControlServer` that receives reports of lost workers."""

    def worker_lost(self, rank: int, reason: str, /) -> None: ...


@dataclass
class WorkerTracker:
    """A tracker of a job's worker processes, local or remote. Not thread-safe.

    Attributes:
        is_running: Returns whether a rank's process is alive.
        try_replace: Called with a lost rank and the reason. Returns whether a replacement will start, and logs it if
            so.
    """

    config: RunConfig
    control: LossReceiver
    monitor: JobMonitor
    view: RunView
    is_running: Callable[[int], bool]
    try_replace: Callable[[int, str], bool]
    grace_s: float = GRACE_S
    failure: Failure | None = None  # first fatal failure
    loss: Failure | None = None  # first worker loss that the job survived
    exits: dict[int, ProcessExit] = field(default_factory=dict)  # latest exit per rank
    pending_exits: dict[int, float] = field(default_factory=dict)  # rank -> deadline for classifying its exit
    culprit_deadline: float = 0.0  # deadline for the culprit of a failed job to exit
    silent_since: dict[int, float] = field(default_factory=dict)  # lost rank with a live process -> time first noticed
    reported_lost: set[int] = field(default_factory=set)  # ranks whose loss has been reported

    def on_start(self, rank: int) -> None:
        """Give a new process time to join before its rank is reported as lost."""
        self.silent_since[rank] = time.monotonic() + REJOIN_S

    def forgive_silence(self, rank: int) -> None:
        """Take back `report_loss` for a worker that is being replaced."""
        if self.reported_lost == {rank} and self.loss is not None and self.loss.exit is None:
            self.loss = None
        self.reported_lost.discard(rank)

    def on_exit(self, rank: int, exit: ProcessExit) -> None:
        """Record a worker's exit for classification at the next poll."""
        self.exits[rank] = exit
        self.pending_exits[rank] = time.monotonic() + SETTLE_S

    def poll(self, now: float) -> None:
        """Classify pending exits and handle a failed job. Call this after each controller poll."""
        self._report_silent_workers(now)
        for rank in list(self.pending_exits):
            self._classify_exit(rank, now)
        outcome = self.monitor.outcome
        if outcome is not None and outcome[1]:
            self._on_failed(outcome[0], now)

    def report_loss(self, rank: int) -> None:
        """Report, once per rank, that a worker was declared lost although its process is alive."""
        if rank not in self.reported_lost:
            self.reported_lost.add(rank)
            has_lease = self.config.lease_s < float("inf")
            symptom = f"no progress for {self.config.lease_s:g} s" if has_lease else "connection closed"
            reason = f"worker {rank}: {symptom}"
            self.view.note(
                f"{reason}; {'waiting for it to return' if self.config.on_worker_loss == 'wait' else 'lost'}"
            )
            if self.config.on_worker_loss == "drop":
                self.loss = self.loss or Failure(f"{reason}; it was lost")

    def on_loss(self, rank: int, reason: str, exit: ProcessExit | None = None) -> None:
        """Handle a worker that died without leaving the cluster: replace it, drop it or fail the job."""
        self.control.worker_lost(rank, reason)
        job_ended = self.monitor.outcome is not None
        if not job_ended and self.try_replace(rank, reason):
            self.on_start(rank)
            return
        failure = Failure(f"worker {rank}: {reason}", exit)
        if self.config.on_worker_loss == "wait":
            self.failure = self.failure or failure  # no replacement is coming, so waiting is pointless
        else:
            if self.loss is None or self.loss.exit is None:
                self.loss = failure  # prefer a failure that includes the process's output
            others = "have finished" if job_ended else "continue without it (--on-worker-loss drop)"
            self.view.note(f"worker {rank}: {reason}; the others {others}")

    def final_failure(self) -> Failure | None:
        """Return the failure to report for the job, or None on success.

        A dropped worker counts as a failure, unless the job has a worker range.
        """
        if self.failure is None and self.loss is not None and not self.config.workers_max:
            return Failure(f"{self.loss.reason}; the others have finished", self.loss.exit)
        return self.failure

    def _report_silent_workers(self, now: float) -> None:
        """Report workers that the controller declared lost, for example by lease expiry, while their process lives."""
        for worker in self.monitor.workers:
            rank = worker["rank"]
            if worker["state"] != "lost" or not self.is_running(rank):
                self.silent_since.pop(rank, None)
            elif now - self.silent_since.setdefault(rank, now) > SETTLE_S:
                self.report_loss(rank)  # a process exit would have been noticed by now

    def _classify_exit(self, rank: int, now: float) -> None:
        """Classify an exited worker and fail the job or handle the loss as needed."""
        exit = self.exits[rank]
        state = self.monitor.worker_state(rank)
        if state == "done" and not self.monitor.final_checkpoint.is_finished():
            return  # the job is ending anyway, and its outcome may explain the exit code
        kind, reason = classify_exit(exit, state, self.monitor.outcome, now >= self.pending_exits[rank])
        if kind is ExitKind.UNDECIDED or self.failure is not None:
            return
        del self.pending_exits[rank]
        if kind is ExitKind.SCRIPT_ERROR:
            self.failure = Failure(f"worker {rank}: {reason}", exit)
        elif kind is ExitKind.LOST:
            is_preempted = leaves_on_sigterm(self.config) and exit.shell_code == 128 + signal.SIGTERM
            self.on_loss(rank, "stopped by SIGTERM" if is_preempted else reason, exit)

    def _on_failed(self, reason: str, now: float) -> None:
        """Record the job's failure, after giving the responsible worker time to print its traceback and exit."""
        culprit = self.monitor.status["culprit"]
        rank = next((worker["rank"] for worker in self.monitor.workers if worker_peer(worker["rank"]) == culprit), None)
        self.culprit_deadline = self.culprit_deadline or now + self.grace_s
        if rank is None or not self.is_running(rank) or now >= self.culprit_deadline:
            exit = None if rank is None else self.exits.get(rank)
            lost = [worker["rank"] for worker in self.monitor.workers if worker["state"] == "lost"]
            first_exit = self.loss.exit if self.loss is not None and rank in lost else exit
            self.failure = self.failure or Failure(reason, first_exit, culprit)
