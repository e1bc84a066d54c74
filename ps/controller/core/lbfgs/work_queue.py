"""One pass over the data, cut into portions that workers get one by one: each counts once, whoever was first."""

from __future__ import annotations

import math

COPIES = 2  # workers that may compute one portion at the same time


class Portions:
    """Portions of `rows` examples, the last one of what is left."""

    def __init__(self, examples: int, rows: int) -> None:
        self.examples, self.rows = examples, rows
        self.count = -(-examples // rows)
        self._next = 0  # nobody has got this one, nor any behind it
        self._held: dict[int, list[int]] = {}  # that are not done, in the order of dealing: who computes them
        self._losses: dict[int, float] = {}
        self.loss: float | None = None  # the sum over all examples, once it is known

    def span(self, portion: int) -> tuple[int, int]:
        """Its rows."""
        return portion * self.rows, min((portion + 1) * self.rows, self.examples)

    def deal(self, rank: int, is_idle: bool) -> int:
        """One for this worker: that nobody computes, else, where it is idle, one that another has long had; -1: there
        is none."""
        portion = next((portion for portion, ranks in self._held.items() if not ranks), -1)
        if portion < 0 and self._next < self.count:
            portion, self._next = self._next, self._next + 1
        if portion < 0 and is_idle:
            others = (one for one, ranks in self._held.items() if len(ranks) < COPIES and rank not in ranks)
            portion = next(others, -1)
        if portion >= 0:
            self._held.setdefault(portion, []).append(rank)
        return portion

    def done(self, portion: int, loss: float) -> list[int]:
        """Its gradients are on the shards. Gives the workers that have it, for the last time."""
        if portion not in self._held:
            return []
        self._losses[portion] = loss
        if loss == math.inf:
            self.loss = loss
        elif len(self._losses) == self.count:
            self.loss = sum(self._losses[one] for one in range(self.count))  # in this order, whoever was first
        return self._held.pop(portion)

    def give_back(self, rank: int) -> None:
        """The worker is gone, or starts again."""
        for ranks in self._held.values():
            if rank in ranks:
                ranks.remove(rank)

    def awaited(self, rank: int) -> int:
        """For whom this worker waits: another that has had a portion the longest; -1: nobody else has any."""
        return next((other for ranks in self._held.values() for other in ranks if other != rank), -1)
