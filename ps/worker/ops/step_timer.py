"""Measurement of per-step compute time, and injected delays that emulate stragglers."""

from __future__ import annotations

from ps.stragglers import slowdowns
from ps.worker.io.context import WorkerContext


class StepTimer:
    """A timer for a worker's compute phase, from the end of one clock to the next gradient, excluding blocked time."""

    def __init__(self, worker: WorkerContext) -> None:
        config = worker.config
        self._worker = worker
        self._compute_s = config.compute_s
        self._slowdowns = slowdowns(config.stragglers, config.seed or 0)
        self._no_emulation = self._compute_s is None and not self._slowdowns.parts
        self._computed_clock = -1  # last clock whose compute phase has ended
        self._compute, self._loop = worker.metrics.observer("compute"), worker.metrics.observer("loop")
        self._started_busy_s = self._worker.busy_s
        self._step = (self._worker.session.clock, self._worker.driver.now())  # the current clock and its start time
        self._ticked = False

    def end_compute(self) -> None:
        """End this clock's compute phase at its first push or its tick, and sleep for any emulated remainder.

        The target duration is `compute_s`, or else the measured time, multiplied by the slowdown of this worker and
        clock.
        """
        clock = self._worker.session.clock
        if clock == self._computed_clock:
            return
        self._computed_clock = clock
        elapsed_s = max(self._worker.busy_s - self._started_busy_s, 0.0)  # rounding can make the difference negative
        delay_s = 0.0 if self._no_emulation else max(self._target_s(elapsed_s, clock) - elapsed_s, 0.0)
        if delay_s:
            self._worker.driver.spend(delay_s)
        self._compute((elapsed_s + delay_s,))

    def slow_down(self, elapsed_s: float) -> None:
        """Sleep for the extra time that an emulated straggler would need for work that took `elapsed_s`."""
        factor = self._slowdowns.of(self._worker.rank, self._worker.size, self._worker.session.clock)
        if delay_s := elapsed_s * (factor - 1):
            self._worker.driver.spend(delay_s)

    def _target_s(self, elapsed_s: float, clock: int) -> float:
        factor = self._slowdowns.of(self._worker.rank, self._worker.size, clock)
        return (elapsed_s if self._compute_s is None else self._compute_s) * factor

    def begin(self, now: float) -> None:
        """Start timing the next compute phase, after a tick, registration or barrier."""
        clock, started_at = self._step
        self._step = (self._worker.session.clock, now)
        if self._step[0] > clock:
            if self._ticked:  # skip the first clock, which includes registration and the initial pull
                self._loop((now - started_at,))
            self._ticked = True
            if self._worker.metrics.traces:
                self._worker.metrics.span("step", started_at, now)
        self._started_busy_s = now - self._worker.waited_s
