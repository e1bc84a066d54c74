"""Evaluation in a background thread, so that the evaluating worker does not become a straggler."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from concurrent.futures import Future, ThreadPoolExecutor

Metrics = Mapping[str, float]
LAG_S = 0.5  # delay from the start of an evaluation to logging its result; training blocks if it takes longer


class BackgroundEvaluator:
    """A periodic evaluator. Results are released after a fixed LAG_S, which keeps simulated runs deterministic."""

    def __init__(self, every_s: float) -> None:
        if every_s < LAG_S:
            raise SystemExit(f"--every: expected >= {LAG_S} seconds, got {every_s}")
        self._every_s, self._next_s, self._release_s = every_s, 0.0, 0.0
        self._thread = ThreadPoolExecutor(1)
        self._running: Future[Metrics] | None = None

    def poll(self, now_s: float) -> Metrics | None:
        """Return the pending evaluation's metrics if they are due, otherwise None. Call this on every step."""
        if self._running is None or now_s < self._release_s:
            return None
        metrics, self._running = self._running.result(), None
        return metrics

    def is_due(self, now_s: float) -> bool:
        """Return whether the next evaluation should start now."""
        return self._running is None and now_s >= self._next_s

    def submit(self, now_s: float, evaluate: Callable[[], Metrics]) -> None:
        """Start `evaluate` in the background. It must use a copy of the parameters that training does not modify."""
        self._next_s, self._release_s = now_s + self._every_s, now_s + LAG_S
        self._running = self._thread.submit(evaluate)
