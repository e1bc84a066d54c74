"""How long the compute of each clock takes: measured, and made longer where the run emulates slower workers."""

from __future__ import annotations

from ps.stragglers import slowdowns
from ps.worker.io.context import Shared


class Pace:
    """The compute of one worker: from the end of a clock to its next gradient, without what it waited in between."""

    def __init__(self, worker: Shared) -> None:
        config = worker.config
        self._worker = worker
        self._compute_s = config.compute_s
        self._slowdowns = slowdowns(config.stragglers, config.seed or 0)
        self._is_real = self._compute_s is None and not self._slowdowns.parts
        self._done = -1  # the last clock whose compute is over
        self._compute, self._loop = worker.metrics.observer("compute"), worker.metrics.observer("loop")
        self._began = self._worker.busy_s
        self._step = (self._worker.session.clock, self._worker.port.now())  # the clock at hand, and its begin
        self._ticked = False

    def computed(self) -> None:
        """The first gradient of this clock is there, or the clock ends without any: lets the rest of the time pass.

        A step takes `compute_s`, or as long as it took, times the slowdown of this worker and clock.
        """
        clock = self._worker.session.clock
        if clock == self._done:
            return
        self._done = clock
        took = max(self._worker.busy_s - self._began, 0.0)  # rounding can make it less
        rest = 0.0 if self._is_real else max(self._meant(took, clock) - took, 0.0)
        if rest:
            self._worker.port.spend(rest)
        self._compute((took + rest,))

    def slow_down(self, took: float) -> None:
        """A part of what this clock computes took so long: lets pass what a slower worker would take on top."""
        if rest := took * (self._slowdowns.of(self._worker.rank, self._worker.size, self._worker.session.clock) - 1):
            self._worker.port.spend(rest)

    def _meant(self, took: float, clock: int) -> float:
        factor = self._slowdowns.of(self._worker.rank, self._worker.size, clock)
        return (took if self._compute_s is None else self._compute_s) * factor

    def begin(self, now: float) -> None:
        """The compute of the next clock begins: after a tick, a registration, a barrier."""
        clock, began = self._step
        self._step = (self._worker.session.clock, now)
        if self._step[0] > clock:
            if self._ticked:  # the first clock begins with a registration and the first values
                self._loop((now - began,))
            self._ticked = True
            if self._worker.metrics.traces:
                self._worker.metrics.span("step", began, now)
        self._began = now - self._worker.waited_s
