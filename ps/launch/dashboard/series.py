"""How values went over a whole run, in a bounded number of points."""

from __future__ import annotations

import math
from dataclasses import dataclass, field

POINTS_MAX = 400
SPAN_S = 0.25  # of a point, at first


@dataclass(slots=True)
class Point:
    """The values of one span of time, of all workers."""

    start: float  # seconds since the start of the run
    clock: int  # the last one
    n: int
    sum: float
    min: float
    max: float

    def add(self, other: Point) -> None:
        self.clock = max(self.clock, other.clock)
        self.n, self.sum = self.n + other.n, self.sum + other.sum
        self.min, self.max = min(self.min, other.min), max(self.max, other.max)


@dataclass(slots=True)
class Course:
    """Of one name. When it has all its points, spans double and neighbours become one."""

    span_s: float = SPAN_S
    points: list[Point] = field(default_factory=list)

    def add(self, seconds: float, clock: int, value: float) -> None:
        """Values come by time; one that is late belongs to the last point."""
        new = Point(self._start(seconds), clock, 1, value, value, value)
        if self.points and new.start <= self.points[-1].start:
            self.points[-1].add(new)
            return
        self.points.append(new)
        while len(self.points) > POINTS_MAX:
            self.span_s *= 2
            old, self.points = self.points, []
            for point in old:
                point.start = self._start(point.start)
                if self.points and point.start == self.points[-1].start:
                    self.points[-1].add(point)
                else:
                    self.points.append(point)

    def _start(self, seconds: float) -> float:
        return math.floor(seconds / self.span_s) * self.span_s

    def rows(self) -> list[list[float]]:
        """[seconds, clock, mean, least, most] of each point."""
        return [[one.start, one.clock, one.sum / one.n, one.min, one.max] for one in self.points]
