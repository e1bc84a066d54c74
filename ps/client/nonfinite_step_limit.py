"""The divergence policy: count the steps that a worker skips for NaN or Inf, and fail the job if they do not stop."""

from __future__ import annotations

import logging
from collections.abc import Iterable, Mapping

from ps.checkpoint.numbered_checkpoints import CheckpointSeries
from ps.checkpoint.store import CheckpointStore
from ps.errors import ConfigError, DivergenceError
from ps.worker.runtime import Worker

log = logging.getLogger("ps")

FINAL_SKIPS_MAX = 10  # a run that ends with this many skipped steps has diverged; fewer can be a loss scaler's


class DivergenceGuard:
    """A worker's record of accepted and skipped steps.

    A clock is skipped if a parameter's update was dropped and not replaced by a finite one before the tick. A clock
    without any update counts as neither. An update is accepted once it is known to be finite, even if a server later
    discards it as late.
    """

    def __init__(self, worker: Worker) -> None:
        self._worker = worker
        self._accepted_clock = 0  # the worker's clock just after its last accepted step
        self._skipped_in_a_row = 0
        self._has_update = False  # in this clock
        self._dropped: set[str] = set()  # parameters whose update was dropped in this clock
        self._is_skipped = False  # the script skipped this clock's whole step
        self._cause = ""  # of the latest skip
        self._warnings = 0  # including the suppressed ones

    def state(self) -> dict[str, int]:
        """Return the entry for this worker's checkpoint file. See `ps.checkpoint.divergence_marks`."""
        return {"accepted_clock": self._accepted_clock, "skipped_in_a_row": self._skipped_in_a_row}

    def load_state(self, state: Mapping[str, int]) -> None:
        """Continue from the result of `state`."""
        self._accepted_clock, self._skipped_in_a_row = state["accepted_clock"], state["skipped_in_a_row"]

    def accept(self, names: Iterable[str]) -> None:
        """Record a finite update of these parameters."""
        self._has_update = True
        if self._dropped:
            self._dropped.difference_update(names)

    def drop(self, names: Iterable[str], cause: str) -> None:
        """Record that an update of these parameters was dropped."""
        self._dropped.update(names)
        self._cause = cause
        self._warn("push", "dropped")

    def skip(self, cause: str, warn: bool) -> None:
        """Record that the script has skipped this clock's step."""
        self._is_skipped, self._cause = True, cause
        if warn:
            self._warn("step", "skipped")

    def end_clock(self) -> None:
        """Count the clock that is about to end. Raise DivergenceError if it is one skipped step too many."""
        has_update, self._has_update = self._has_update, False
        if self._dropped or self._is_skipped:
            self._dropped, self._is_skipped = set(), False
            self._skipped_in_a_row += 1
            self._worker.metrics.count("skipped_steps")
            if 0 < self._worker.config.max_skipped_steps <= self._skipped_in_a_row:
                raise self._diverge("the limit of --max-skipped-steps")
        elif has_update:
            self._accepted_clock, self._skipped_in_a_row = self._worker.session.clock + 1, 0

    def end_training(self) -> None:
        """Warn if training ends with several skipped steps, or raise DivergenceError if there are many."""
        worker, skipped = self._worker, self._skipped_in_a_row
        if skipped < 2 or worker.is_leaving:  # a single skip is no trend
            return
        if worker.config.max_skipped_steps and skipped >= FINAL_SKIPS_MAX:
            raise self._diverge("until training ended")
        log.warning("worker %d: Training ended with %d skipped steps in a row%s.", worker.rank, skipped, self._why)

    @property
    def _why(self) -> str:
        return f" ({self._cause})" if self._cause else ""  # unknown just after a resume

    def _warn(self, subject: str, verb: str) -> None:
        """Log the 1st, 2nd, 4th, 8th and so on of this worker's warnings."""
        self._warnings += 1
        worker, count = self._worker, self._warnings
        if count.bit_count() == 1:
            tally = f" ({count} so far; the next warning comes at {2 * count})" if count > 1 else ""
            log.warning(
                "worker %d: %s at clock %d %s: %s%s",
                worker.rank,
                subject,
                worker.session.clock,
                verb,
                self._cause,
                tally,
            )

    def _diverge(self, extent: str) -> DivergenceError:
        """Mark the checkpoints that are not worth resuming, and return the error that fails the job."""
        return DivergenceError(
            f"Training has diverged: worker {self._worker.rank} skipped {self._skipped_in_a_row} steps in a row"
            f"{self._why}, {extent}. {self._mark_checkpoints()}"
        )

    def _mark_checkpoints(self) -> str:
        """Mark the checkpoints after the last healthy one as diverged, and return advice on how to continue."""
        worker, location = self._worker, self._worker.config.checkpoint_dir
        if location is None:
            return "Start again with a lower learning rate, and set --checkpoint-dir to be able to roll back."
        try:
            series = CheckpointSeries(CheckpointStore(location))
            healthy = series.last_healthy({worker.rank: self._accepted_clock})
            series.mark_diverged(0 if healthy is None else healthy.number, worker.session.clock)
        except (OSError, ConfigError) as error:
            return f"Resume from an earlier checkpoint with a lower learning rate. They could not be checked: {error}"
        if healthy is None:
            return f"No checkpoint in {location} is healthy. Start again with --resume never and a lower learning rate."
        return (
            f"The last healthy checkpoint is {healthy.number} (clock {healthy.clock}) in {location}. Lower the "
            f"learning rate in the script or in --optimizer, and run again with --resume {healthy.number}."
        )
