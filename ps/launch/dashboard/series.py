"""Metric time series that cover a whole run in bounded memory by downsampling."""

from __future__ import annotations

import math
from dataclasses import dataclass, field

POINTS_MAX = 400
INITIAL_BUCKET_S = 0.25


@dataclass(slots=True)
class TimeBucket:
    """Aggregate of the values that all workers logged for one metric in one time bucket."""

    start: float  # seconds since the start of the run
    clock: int  # highest clock in the bucket
    n: int
    sum: float
    min: float
    max: float

    def add(self, other: TimeBucket) -> None:
        self.clock = max(self.clock, other.clock)
        self.n, self.sum = self.n + other.n, self.sum + other.sum
        self.min, self.max = min(self.min, other.min), max(self.max, other.max)


@dataclass(slots=True)
class TimeSeries:
    """The time series of one metric. When it is full, the bucket width doubles and adjacent buckets merge."""

    span_s: float = INITIAL_BUCKET_S
    points: list[TimeBucket] = field(default_factory=list)

    def add(self, seconds: float, clock: int, value: float) -> None:
        """Add a value to the series. A value that arrives out of order is counted in the newest bucket."""
        new = TimeBucket(self._bucket_start(seconds), clock, 1, value, value, value)
        if self.points and new.start <= self.points[-1].start:
            self.points[-1].add(new)
            return
        self.points.append(new)
        while len(self.points) > POINTS_MAX:
            self.span_s *= 2
            old, self.points = self.points, []
            for point in old:
                point.start = self._bucket_start(point.start)
                if self.points and point.start == self.points[-1].start:
                    self.points[-1].add(point)
                else:
                    self.points.append(point)

    def _bucket_start(self, seconds: float) -> float:
        return math.floor(seconds / self.span_s) * self.span_s

    def rows(self) -> list[list[float]]:
        """Return [seconds, clock, mean, min, max] for each bucket."""
        return [[point.start, point.clock, point.sum / point.n, point.min, point.max] for point in self.points]
