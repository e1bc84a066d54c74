"""The vector-free two-loop recursion, compared with explicit BFGS matrices."""

from __future__ import annotations

import numpy as np
import pytest

from ps.controller.core.lbfgs.two_loop import GRADIENT, History
from ps.types import Array


class Search:
    """An L-BFGS history together with the vectors that the shards would store."""

    def __init__(self, memory: int, gradient: Array) -> None:
        self.history, self.vectors = History(memory), {GRADIENT: gradient}
        self._store_dots(GRADIENT)

    def step(self, s: Array, gradient: Array) -> None:
        """Add the correction pair for step `s`."""
        vector_ids = self.history.next_pair
        self.vectors |= zip(vector_ids, (s, gradient - self.vectors[GRADIENT]), strict=True)
        self.vectors[GRADIENT] = gradient
        self._store_dots(GRADIENT, *vector_ids)

    def _store_dots(self, *new: int) -> None:
        pairs = self.history.required_dots(new)
        self.history.update(pairs, [float(self.vectors[a] @ self.vectors[b]) for a, b in pairs])

    def direction(self) -> Array:
        terms = self.history.direction()
        return np.sum([factor * self.vectors[vector] for vector, factor in terms.items()], axis=0)


def quadratic(seed: int, size: int) -> tuple[Array, Array]:
    """Return a random Hessian with eigenvalues from 1 to 100, and a random minimum."""
    rng = np.random.default_rng(seed)
    axes, _ = np.linalg.qr(rng.standard_normal((size, size)))
    return axes * np.geomspace(1, 100, size) @ axes.T, rng.standard_normal(size)


@pytest.mark.parametrize("memory", [1, 3, 20])
@pytest.mark.parametrize("seed", range(3))
def test_direction_matches_explicit_bfgs_inverse_hessian(memory: int, seed: int) -> None:
    size, rng = 7, np.random.default_rng(seed)
    hessian, _ = quadratic(seed, size)
    point = rng.standard_normal(size)
    search, pairs = Search(memory, hessian @ point), list[tuple[Array, Array]]()
    for _ in range(8):
        s = rng.standard_normal(size)
        point = point + s
        search.step(s, hessian @ point)
        pairs.append((s, hessian @ s))
        s, y = pairs[-1]
        inverse = np.eye(size) * (s @ y) / (y @ y)
        for s, y in pairs[-memory:]:
            left = np.eye(size) - np.outer(s, y) / (s @ y)
            inverse = left @ inverse @ left.T + np.outer(s, s) / (s @ y)
        np.testing.assert_allclose(search.direction(), -inverse @ hessian @ point, rtol=1e-8, atol=1e-8)


@pytest.mark.parametrize("size", [1, 2, 6])
def test_exact_line_search_solves_n_dimensional_quadratic_in_n_steps(size: int) -> None:
    hessian, minimum = quadratic(size, size)
    point = np.zeros(size)
    search = Search(size, hessian @ (point - minimum))
    for step in range(size):
        assert np.linalg.norm(point - minimum) > 1e-6, f"converged early, after {step} steps"
        p = search.direction()
        s = p * -(p @ search.vectors[GRADIENT]) / (p @ hessian @ p)
        point = point + s
        search.step(s, hessian @ (point - minimum))
    np.testing.assert_allclose(point, minimum, atol=1e-9)


def test_pair_with_negative_curvature_is_skipped() -> None:
    search = Search(2, np.array([1.0, 2.0]))
    search.step(np.array([1.0, 0.0]), np.array([0.0, 2.0]))  # the gradient decreases along the step
    assert not search.history
    np.testing.assert_array_equal(search.direction(), [0.0, -2.0])
