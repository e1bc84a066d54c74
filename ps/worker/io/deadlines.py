"""How long one call of a worker waits. Others who are at work are waited for, and named now and then; an error is to
wait for what is silent, or for workers that all wait for each other, as the controller then says."""

from __future__ import annotations

import logging
from collections.abc import Callable

from ps.errors import DeadlineError
from ps.messages import Blocked, BlockedOnReceive
from ps.types import CONTROLLER, NOBODY, WorkerId
from ps.worker.io.context import Shared
from ps.worker.io.stall_report import Missing

log = logging.getLogger("ps")

NOTICES_MAX = 60  # times `timeout_s`: the last deadline of a call that was given none
LOOK_S = 2.0  # it is looked so often for whom the wait is, or as often as resend_s or half of timeout_s has it
ASLEEP_S = 2.0  # who wakes up so much too late was not running, and neither, perhaps, were the others
WHY_MAX = 500  # characters


class Patience:
    """One wait. timeout_s: seconds that the caller gave it; infinity: none."""

    def __init__(self, worker: Shared, who: Missing, timeout_s: float, missing: Callable[[], str]) -> None:
        self._worker, self._who, self._timeout_s, self._missing = worker, who, timeout_s, missing
        now = worker.port.now()
        self._is_given = timeout_s < float("inf")
        self._notice_s = timeout_s if self._is_given else worker.config.timeout_s
        self._deadline, self._last = now + self._notice_s, now + self._notice_s * NOTICES_MAX
        self._look_s = min(max(LOOK_S, worker.config.resend_s), self._notice_s / 2)  # who was not asked is not silent
        self._look_at = float("inf") if self._is_given else now + self._look_s
        self.until = min(self._deadline, self._look_at)  # `check` has nothing to do before
        self._answers = self._named = worker.answers  # at the last look, and when it was last named
        self._is_told = False  # the controller has heard for whom it waits

    def check(self) -> None:
        """Raises: DeadlineError naming who is missing."""
        now = self._worker.port.now()
        if now >= self._deadline:
            self._expire(now)
        if now >= self._look_at:
            self._look(now)
        self.until = min(self._deadline, self._look_at)

    def slept(self, late_s: float) -> None:
        """It should have gone on so many seconds ago: a paused machine's time counts for nobody."""
        self._deadline, self._last, self._look_at, self.until = (
            at + late_s for at in (self._deadline, self._last, self._look_at, self.until)
        )

    def end(self) -> None:
        """The wait is over."""
        if self._is_told:
            self._tell(NOBODY, "")

    def _expire(self, now: float) -> None:
        why, whom = self._who.told(self._missing)
        waited_s = self._notice_s if self._is_given else now - self._last + self._notice_s * NOTICES_MAX
        is_answered = whom == self._worker.rank or self._worker.answers > self._named
        if self._is_given or whom == NOBODY or not is_answered or now >= self._last:
            more = "" if self._is_given else "; the run's timeout_s (--timeout-s) gives it longer"
            raise DeadlineError(f"after {waited_s:.4g} s: {why}{more}")
        log.warning("worker %d has waited for %.0f s, and goes on: %s", self._worker.rank, waited_s, why)
        self._named = self._worker.answers
        self._deadline = min(now + waited_s, self._last)  # ever more seldom

    def _look(self, now: float) -> None:
        """Tells the controller for whom it waits, if it was said since the last look; then asks again."""
        worker = self._worker
        why, whom = self._who.told(self._missing)
        is_blocked = whom not in (NOBODY, worker.rank) and worker.answers > self._answers
        if is_blocked or self._is_told:
            self._tell(whom if is_blocked else NOBODY, why)
        self._is_told, self._answers, self._look_at = is_blocked, worker.answers, now + self._look_s
        worker.session.ask_again(now)

    def _tell(self, whom: int, why: str) -> None:
        worker = self._worker
        report = BlockedOnReceive if self._who.in_receive else Blocked
        worker.post(CONTROLLER, report(WorkerId(worker.rank), worker.incarnation, WorkerId(whom), why[:WHY_MAX]))
