"""Early detection of training-loop mistakes, such as a missing `tick` or `pull`."""

from __future__ import annotations

import logging

from ps.errors import ConfigError
from ps.worker.io.context import WorkerContext

log = logging.getLogger("ps")

REMEDY = "Call client.tick() after each step, or use client.push_pull(grads), which pushes, ticks and pulls."


class LoopChecker:
    """A tracker of the script's calls since the last tick, which warns or raises when one is missing."""

    def __init__(self, worker: WorkerContext) -> None:
        self._worker = worker
        session = worker.session
        # With synchronous aggregation and no local steps, pushes have no visible effect until the tick.
        self._needs_tick = session.is_synchronous and not session.cadence.steps_locally
        self._by_version = session.by_version
        self._pushes = 0
        self._first_name = ""  # first parameter pushed in this clock
        self._pulled_after_push = False  # the script pulled after a push in this clock
        self._has_pulled = True  # the script has pulled since the last tick
        self._warned: set[str] = set()

    @property
    def has_pushed(self) -> bool:
        """Whether the script has pushed in the current clock."""
        return self._pushes > 0

    def on_push(self, name: str) -> None:
        """Record a push whose first parameter is `name`, and warn once if a `tick` or `pull` appears to be missing."""
        self._pushes += 1
        self._first_name = self._first_name or name
        if self._pulled_after_push and name == self._first_name and not self._worker.has_ticked:
            self._warn_once(
                "client.tick() was never called, so synchronization and learning-rate schedules cannot advance", REMEDY
            )
        if self._by_version and not self._has_pulled:
            self._warn_once(
                "No parameters were pulled since the last tick, so this clock's pushes will be rejected as stale",
                "Call client.pull() before each gradient computation.",
            )

    def on_tick(self) -> None:
        """Reset the tracking for a new clock."""
        self._pushes, self._first_name, self._pulled_after_push, self._has_pulled = 0, "", False, False

    def on_fetch(self) -> None:
        """Record that parameters were requested for the next gradient."""
        self._has_pulled = True

    def on_pull(self) -> None:
        """Record a pull by the script, and warn once if its result cannot include this clock's pushes."""
        self._pulled_after_push = self._pushes > 0
        if self._pulled_after_push and self._needs_tick:
            self._warn_once(
                "The pulled values do not include this clock's pushes, which are applied only after a tick", REMEDY
            )

    def check_window(self, is_full: bool) -> None:
        """Raise ConfigError if the push window is full, because only the script's own tick could free it."""
        if is_full:
            raise ConfigError(
                f"push: Too many pushes without client.tick() ({self._pushes} in clock {self._worker.session.clock}). "
                f"{REMEDY} If the gradients belong to one step, sum them before pushing."
            )

    def needs_final_tick(self) -> bool:
        """Return whether the script ended with pushes that need one more tick to be applied.

        Raises:
            ConfigError: The script pushed repeatedly but never called `tick`, so nothing was trained.
        """
        worker = self._worker
        if not (self._pushes and self._needs_tick):
            return False
        if self._pushes > 1 and not worker.has_ticked and worker.stopped is None:
            raise ConfigError(
                f"close: The script pushed {self._pushes} times but never called client.tick(), so nothing was "
                f"trained. {REMEDY}"
            )
        return True

    def _warn_once(self, problem: str, remedy: str) -> None:
        if remedy not in self._warned:
            self._warned.add(remedy)
            log.warning("Worker %d, clock %d: %s. %s", self._worker.rank, self._worker.session.clock, problem, remedy)
