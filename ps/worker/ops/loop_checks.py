"""The clock at hand as its script goes through it: a forgotten `tick` or `pull` is named before it has cost a run."""

from __future__ import annotations

import logging

from ps.errors import ConfigError
from ps.worker.io.context import Shared

log = logging.getLogger("ps")

REMEDY = "call client.tick() after each step, or client.push_pull(grads), which pushes, ticks and pulls"


class Unfinished:
    """What one worker has done since its last tick."""

    def __init__(self, worker: Shared) -> None:
        self._worker = worker
        session = worker.session
        # Pushes count with the end of their clock, and nothing shows them before.
        self._is_hidden = session.gathers and not session.cadence.steps_locally
        self._by_version = session.by_version
        self._pushes = 0
        self._first = ""  # parameter of these pushes
        self._has_looked = False  # the script has asked for values behind a push
        self._has_values = True  # it has asked for values since the last tick
        self._told: set[str] = set()

    @property
    def has_pushed(self) -> bool:
        """Something was pushed in this clock."""
        return self._pushes > 0

    def pushed(self, name: str) -> None:
        """One more push of this clock, of this parameter and perhaps more.

        Says once where it is a gradient of values that others have moved on from, or where the first clock goes round.
        """
        self._pushes += 1
        self._first = self._first or name
        if self._has_looked and name == self._first and not self._worker.has_ticked:
            self._tell("client.tick() was never called: others, rates and rounds go by the clocks that it ends", REMEDY)
        if self._by_version and not self._has_values:
            self._tell(
                "no values were pulled since the last clock, so its pushes are refused as late",
                "call client.pull() before each gradient",
            )

    def ticked(self) -> None:
        """The clock is finished."""
        self._pushes, self._first, self._has_looked, self._has_values = 0, "", False, False

    def fetches(self) -> None:
        """Values for the next gradient are asked for."""
        self._has_values = True

    def looked(self) -> None:
        """The script asks for values. Behind a push they should be new ones: says once where they are not."""
        self._has_looked = self._pushes > 0
        if self._has_looked and self._is_hidden:
            self._tell("its pushes of this clock are not in the values yet, they count once it is finished", REMEDY)

    def check_room(self, is_full: bool) -> None:
        """Raises: ConfigError where a push would wait for a tick that only its own script can call."""
        if is_full:
            raise ConfigError(
                f"push: expected client.tick() after the pushes of clock {self._worker.session.clock}, got "
                f"{self._pushes} without one, and no more can wait for it; {REMEDY}; add up what belongs to one step"
            )

    def counts(self) -> bool:
        """The script has ended: whether its last pushes need one more tick, without which they do not count.

        Raises: ConfigError where it has never called `tick`, so that nothing was trained.
        """
        worker = self._worker
        if not (self._pushes and self._is_hidden):
            return False
        if self._pushes > 1 and not worker.has_ticked and worker.stopped is None:
            raise ConfigError(
                f"close: expected client.tick() after each step, got {self._pushes} pushes and no tick, so nothing was "
                f"trained; {REMEDY}"
            )
        return True

    def _tell(self, what: str, remedy: str) -> None:
        if remedy not in self._told:
            self._told.add(remedy)
            log.warning("worker %d, clock %d: %s; %s", self._worker.rank, self._worker.session.clock, what, remedy)
