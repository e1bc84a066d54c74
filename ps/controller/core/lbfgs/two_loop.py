"""The memory of L-BFGS without its vectors: their dot products, and both loops on coefficients.

Vector-free L-BFGS (Chen, Wang and Zhou, NIPS 2014). Vectors are numbers; who has them makes the sums that come out.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Iterable, Sequence

GRADIENT = 4
CURVATURE_MIN = 1e-10  # s.y over y.y of a pair that says something

Pairs = tuple[tuple[int, int], ...]


class History:
    """The last pairs of a step s and the change y of the gradient along it, and the gradient itself."""

    def __init__(self, memory: int) -> None:
        self._memory = memory
        self._free = deque((5 + 2 * slot, 6 + 2 * slot) for slot in range(memory + 1))
        self._pairs: deque[tuple[int, int]] = deque()  # oldest first
        self._dots: dict[tuple[int, int], float] = {}

    def __bool__(self) -> bool:
        return bool(self._pairs)

    @property
    def next(self) -> tuple[int, int]:
        """Where the next pair is to be put."""
        return self._free[0]

    def clear(self) -> None:
        """What was learned does not help any more."""
        self._free.extend(self._pairs)
        self._pairs.clear()

    def wanted(self, new: Sequence[int]) -> Pairs:
        """The dot products to ask for once these vectors are new: with each other, and with all others."""
        old = [vector for pair in self._pairs for vector in pair]
        among = [(a, b) for place, a in enumerate(new) for b in new[place:]]
        return *among, *((a, b) for a in new for b in old)

    def take(self, pairs: Pairs, dots: Iterable[float]) -> None:
        """They are here. The pair that is `next` joins the others where it has any curvature."""
        self._dots.update({(min(pair), max(pair)): dot for pair, dot in zip(pairs, dots, strict=True)})
        s, y = self.next
        if (y, y) in pairs and self.dot(s, y) > CURVATURE_MIN * self.dot(y, y):
            self._pairs.append(self._free.popleft())
            if len(self._pairs) > self._memory:
                self._free.append(self._pairs.popleft())

    def dot(self, a: int, b: int) -> float:
        """Of two vectors whose product is known."""
        return self._dots[min(a, b), max(a, b)]

    def with_sum(self, vector: int, terms: dict[int, float]) -> float:
        """The dot product of a vector with a sum of others, each times its coefficient."""
        return sum(factor * self.dot(vector, other) for other, factor in terms.items())

    def direction(self) -> dict[int, float]:
        """Minus the approximate inverse Hessian times the gradient, as coefficients of vectors."""
        terms, along = {GRADIENT: 1.0}, list[float]()
        for s, y in reversed(self._pairs):
            along.append(self.with_sum(s, terms) / self.dot(s, y))
            terms[y] = -along[-1]
        if self._pairs:
            s, y = self._pairs[-1]
            scale = self.dot(s, y) / self.dot(y, y)
            terms = {vector: scale * factor for vector, factor in terms.items()}
        for s, y in self._pairs:
            terms[s] = along.pop() - self.with_sum(y, terms) / self.dot(s, y)
        return {vector: -factor for vector, factor in terms.items()}
