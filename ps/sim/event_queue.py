"""The event queue that drives virtual time."""

from __future__ import annotations

import heapq
from collections.abc import Callable


class Timeline:
    """A queue of events ordered by virtual time. Simultaneous events run in the order they were scheduled."""

    def __init__(self) -> None:
        self.now = 0.0
        self._heap: list[tuple[float, int, Callable[[], None]]] = []
        self._order = 0

    def at(self, time: float, do: Callable[[], None]) -> None:
        """Schedule the callback `do` at a virtual time, or as soon as possible if that time has passed."""
        self._order += 1
        heapq.heappush(self._heap, (time, self._order, do))

    @property
    def is_empty(self) -> bool:
        """Whether no events are scheduled."""
        return not self._heap

    def step(self) -> None:
        """Advance the clock to the next event and run it."""
        time, _, do = heapq.heappop(self._heap)
        if time > self.now:
            self.now = time
        do()

    def run_out(self) -> None:
        """Run events until the queue is empty."""
        heap, pop = self._heap, heapq.heappop
        while heap:
            time, _, do = pop(heap)
            if time > self.now:
                self.now = time
            do()
