"""The work items of one L-BFGS pass over the data. Idle workers back up slow ones, and the first result counts."""

from __future__ import annotations

import math

COPIES_MAX = 2  # maximum number of workers that compute the same item concurrently


class WorkQueue:
    """A queue of work items of `rows` examples each. The last item may be smaller."""

    def __init__(self, examples: int, rows: int) -> None:
        self.examples, self.rows = examples, rows
        self.count = -(-examples // rows)
        self._next = 0  # first item that has never been assigned
        self._assigned: dict[int, list[int]] = {}  # unfinished item -> its workers, in assignment order
        self._losses: dict[int, float] = {}
        self.loss: float | None = None  # total loss, once the pass is complete

    def span(self, item: int) -> tuple[int, int]:
        """Return the start and stop row of a work item."""
        return item * self.rows, min((item + 1) * self.rows, self.examples)

    def assign(self, rank: int, is_idle: bool) -> int:
        """Assign a work item to a worker and return it, or -1 if there is none.

        Unassigned items come first. After those, an idle worker gets a backup copy of the oldest unfinished item.
        """
        item = next((item for item, ranks in self._assigned.items() if not ranks), -1)
        if item < 0 and self._next < self.count:
            item, self._next = self._next, self._next + 1
        if item < 0 and is_idle:
            others = (index for index, ranks in self._assigned.items() if len(ranks) < COPIES_MAX and rank not in ranks)
            item = next(others, -1)
        if item >= 0:
            self._assigned.setdefault(item, []).append(rank)
        return item

    def complete(self, item: int, loss: float) -> list[int]:
        """Record the loss of an item whose gradients have reached the shards, and return its workers.

        A duplicate result is ignored.
        """
        if item not in self._assigned:
            return []
        self._losses[item] = loss
        if loss == math.inf:
            self.loss = loss
        elif len(self._losses) == self.count:
            self.loss = sum(self._losses[index] for index in range(self.count))  # fixed order for determinism
        return self._assigned.pop(item)

    def release(self, rank: int) -> None:
        """Unassign all items of a worker that has left or restarted."""
        for ranks in self._assigned.values():
            if rank in ranks:
                ranks.remove(rank)

    def awaited_rank(self, rank: int) -> int:
        """Return the other worker that holds the oldest unfinished item, or -1 if there is none."""
        return next((other for ranks in self._assigned.values() for other in ranks if other != rank), -1)
