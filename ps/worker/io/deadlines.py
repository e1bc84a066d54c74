"""Deadlines for a worker's blocking calls.

An explicit timeout is absolute. Without one, time counts from the last progress of a transfer, and a call keeps waiting
for live workers and periodically logs which one blocks it. It fails if a peer is unresponsive outside a network outage,
or if the controller detects a deadlock.
"""

from __future__ import annotations

import logging
from collections.abc import Callable

from ps.errors import DeadlineError
from ps.messages import Blocked, BlockedOnReceive
from ps.types import CONTROLLER, NO_WORKER, WorkerId
from ps.worker.io.context import WorkerContext
from ps.worker.io.outage import OutageDetector
from ps.worker.io.stall_report import StallReporter
from ps.worker.io.transfer_report import TransferReporter, describe_transfers

log = logging.getLogger("ps")

POLL_S = 2.0  # interval between checks for the blocking worker; raised to resend_s, capped at timeout_s / 2
SUSPENDED_S = 2.0  # waking this late means that the process, and possibly the whole job, was suspended
DESCRIPTION_CHARS_MAX = 500  # maximum length of a stall description sent to the controller, in characters


class IdleTimeout(float):
    """A timeout that counts from the last progress of a transfer, but is not extended for live workers."""


class WaitDeadline:
    """The deadline of one blocking call. `timeout_s` is the caller's explicit timeout, or infinity if there is none."""

    def __init__(
        self,
        worker: WorkerContext,
        stalls: StallReporter,
        timeout_s: float,
        describe: Callable[[], str],
        outages: OutageDetector | None = None,
    ) -> None:
        self._outages = outages
        self._worker, self._stalls, self._timeout_s, self._describe = worker, stalls, timeout_s, describe
        self._counted_from = now = worker.driver.now()
        self._is_explicit = timeout_s < float("inf")
        self._first_timeout_s = timeout_s if self._is_explicit else worker.config.timeout_s
        self._deadline, self._hard_deadline = now + self._first_timeout_s, now + worker.config.outage_s
        # poll a peer at least once before declaring it unresponsive
        self._poll_s = min(max(POLL_S, worker.config.resend_s), self._first_timeout_s / 2)
        self._poll_at = float("inf") if self._is_explicit else now + self._poll_s
        self._follows_progress = not self._is_explicit or isinstance(timeout_s, IdleTimeout)
        self._transfers = TransferReporter(now)
        self.next_check_at = min(self._deadline, self._poll_at, self._transfers.due_at)  # when `check` must run next
        # reply counts at the last poll and the last warning
        self._replies_at_poll = self._replies_at_warning = worker.status_replies
        self._is_reported = False  # the controller has been told that this worker is blocked

    def check(self) -> None:
        """Run any due status poll, and raise DeadlineError describing the stall if the wait has timed out."""
        worker, now = self._worker, self._worker.driver.now()
        progress_at = worker.session.progress_at
        if self._follows_progress and progress_at > self._counted_from:
            self._counted_from = progress_at
            self._deadline = max(self._deadline, progress_at + self._first_timeout_s)
            self._hard_deadline = max(self._hard_deadline, progress_at + worker.config.outage_s)
        if now >= self._deadline:
            self._expire(now)
        if now >= self._poll_at:
            self._poll(now)
        self._transfers.report(now, progress_at, f"worker {worker.rank}", lambda: describe_transfers(worker.session))
        self.next_check_at = min(self._deadline, self._poll_at, self._transfers.due_at)

    def extend(self, late_s: float) -> None:
        """Extend all deadlines by `late_s`, so that time spent suspended does not count toward a timeout."""
        self._deadline, self._hard_deadline, self._poll_at, self.next_check_at = (
            at + late_s for at in (self._deadline, self._hard_deadline, self._poll_at, self.next_check_at)
        )

    def end(self) -> None:
        """Tell the controller that the wait is over, if it was reported as blocked."""
        if self._is_reported:
            self._report(NO_WORKER, "")

    def _expire(self, now: float) -> None:
        description, blocker = self._stalls.diagnose(self._describe)
        waited_s = (
            self._first_timeout_s if self._is_explicit else now - self._hard_deadline + self._worker.config.outage_s
        )
        is_answered = blocker == self._worker.rank or self._worker.status_replies > self._replies_at_warning
        is_outage = self._outages is not None and self._outages.is_outage(now - self._first_timeout_s)
        waits_for_worker = not self._is_explicit and blocker != NO_WORKER and is_answered
        if not (waits_for_worker or (is_outage and self._follows_progress)) or now >= self._hard_deadline:
            hint = "" if self._is_explicit else ". To wait longer, increase timeout_s (--timeout-s)."
            raise DeadlineError(f"Timed out after {waited_s:.4g} s: {description}{hint}")
        log.warning("Worker %d is still waiting after %.0f s: %s", self._worker.rank, waited_s, description)
        self._replies_at_warning = self._worker.status_replies
        self._deadline = min(now + waited_s, self._hard_deadline)  # warn with exponential backoff

    def _poll(self, now: float) -> None:
        """Tell the controller which worker blocks this one, if a fresh reply names one, and query pending pulls."""
        worker = self._worker
        description, blocker = self._stalls.diagnose(self._describe)
        is_blocked = blocker not in (NO_WORKER, worker.rank) and worker.status_replies > self._replies_at_poll
        is_blocked = is_blocked and not self._stalls.in_flush
        if is_blocked or self._is_reported:
            self._report(blocker if is_blocked else NO_WORKER, description)
        self._is_reported, self._replies_at_poll, self._poll_at = is_blocked, worker.status_replies, now + self._poll_s
        if self._outages is not None:
            self._outages.report_silent_servers(self._counted_from, self._poll_s)
        worker.session.retry_pulls(now)

    def _report(self, blocker: int, description: str) -> None:
        worker = self._worker
        report = BlockedOnReceive if self._stalls.in_receive else Blocked
        worker.post(
            CONTROLLER,
            report(WorkerId(worker.rank), worker.incarnation, WorkerId(blocker), description[:DESCRIPTION_CHARS_MAX]),
        )
