"""The L-BFGS two-loop recursion, computed on coefficients from a table of dot products.

This is vector-free L-BFGS (Chen, Wang and Zhou, NIPS 2014). Vectors are identified by integer ids; the shards store
them and compute the resulting linear combinations.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Iterable, Sequence

GRADIENT = 4  # id of the gradient vector
CURVATURE_MIN = 1e-10  # a pair is kept only if s.y / y.y exceeds this

Pairs = tuple[tuple[int, int], ...]


class History:
    """The dot products among the gradient and the latest curvature pairs (step s, gradient change y)."""

    def __init__(self, memory: int) -> None:
        self._memory = memory
        self._free = deque((5 + 2 * slot, 6 + 2 * slot) for slot in range(memory + 1))
        self._pairs: deque[tuple[int, int]] = deque()  # oldest first
        self._dots: dict[tuple[int, int], float] = {}

    def __bool__(self) -> bool:
        return bool(self._pairs)

    @property
    def next_pair(self) -> tuple[int, int]:
        """The vector ids in which to store the next curvature pair."""
        return self._free[0]

    def clear(self) -> None:
        """Discard all curvature pairs."""
        self._free.extend(self._pairs)
        self._pairs.clear()

    def required_dots(self, new: Sequence[int]) -> Pairs:
        """Return the dot products needed for new vectors: with each other and with all stored pairs."""
        old = [vector for pair in self._pairs for vector in pair]
        among = [(a, b) for index, a in enumerate(new) for b in new[index:]]
        return *among, *((a, b) for a in new for b in old)

    def update(self, pairs: Pairs, dots: Iterable[float]) -> None:
        """Store dot products, and add the new curvature pair to the history if its curvature is positive."""
        self._dots.update({(min(pair), max(pair)): dot for pair, dot in zip(pairs, dots, strict=True)})
        s, y = self.next_pair
        if (y, y) in pairs and self.dot(s, y) > CURVATURE_MIN * self.dot(y, y):
            self._pairs.append(self._free.popleft())
            if len(self._pairs) > self._memory:
                self._free.append(self._pairs.popleft())

    def dot(self, a: int, b: int) -> float:
        """Return the stored dot product of two vectors."""
        return self._dots[min(a, b), max(a, b)]

    def dot_combination(self, vector: int, terms: dict[int, float]) -> float:
        """Return the dot product of a vector with a linear combination, given as coefficients by vector id."""
        return sum(factor * self.dot(vector, other) for other, factor in terms.items())

    def direction(self) -> dict[int, float]:
        """Return the search direction -Hg as coefficients by vector id, where H approximates the inverse Hessian."""
        terms, alphas = {GRADIENT: 1.0}, list[float]()
        for s, y in reversed(self._pairs):
            alphas.append(self.dot_combination(s, terms) / self.dot(s, y))
            terms[y] = -alphas[-1]
        if self._pairs:
            s, y = self._pairs[-1]
            scale = self.dot(s, y) / self.dot(y, y)
            terms = {vector: scale * factor for vector, factor in terms.items()}
        for s, y in self._pairs:
            terms[s] = alphas.pop() - self.dot_combination(y, terms) / self.dot(s, y)
        return {vector: -factor for vector, factor in terms.items()}
