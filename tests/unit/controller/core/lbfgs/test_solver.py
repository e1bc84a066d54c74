"""The L-BFGS line search on non-convex, flat and nearly solved problems."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import astuple

import numpy as np
import pytest

from ps.controller.core.lbfgs.solver import LbfgsSolver
from ps.messages import POINT, SUM, VALUES
from ps.types import Array


def solve(objective: Callable[[Array], tuple[float, Array]], start: Array, steps: int = 100) -> LbfgsSolver:
    """Run the solver to completion, doing the work of the shards and workers in NumPy."""
    solver, vectors = LbfgsSolver(1, steps, 10, 1e-6), {VALUES: start}
    request = solver.start()
    while request is not None:
        previous = None
        for target, factor, source in map(astuple, request.terms):
            vectors[target] = factor * vectors[source] + (vectors[target] if target == previous else 0)
            previous = target
        if request.is_pass:
            loss, vectors[SUM] = objective(vectors[POINT])
            request = solver.advance([float(loss)])
        else:
            request = solver.advance([float(vectors[a] @ vectors[b]) for a, b in request.dots])
    return solver


@pytest.mark.parametrize(("seed", "rating_scale"), [(0, 1), (2, 1), (6, 100)])
def test_matrix_factorization_escapes_saddle_point(seed: int, rating_scale: float) -> None:
    rng = np.random.default_rng(seed)
    ratings = rating_scale * rng.standard_normal((200, 3)) @ rng.standard_normal((3, 200))

    def objective(w: Array) -> tuple[float, Array]:
        users, items = w.reshape(2, 200, 3)
        error = users @ items.T - ratings
        return (error**2).mean() / 2, np.concatenate([error @ items, error.T @ users]).ravel() / error.size

    solver = solve(objective, 0.01 * rng.standard_normal(1200))
    assert solver.loss < 1e-6 and solver.passes <= 50  # SciPy's L-BFGS-B needs 25 to 28 evaluations


def test_steps_grow_in_linear_region_of_huber_loss() -> None:
    def huber(w: Array) -> tuple[float, Array]:
        return np.where(abs(w) < 1, w * w / 2, abs(w) - 0.5).mean(), np.clip(w, -1, 1) / w.size

    assert solve(huber, np.linspace(50, 200, 20)).loss < 1e-6


def test_warm_start_needs_no_backtracking() -> None:
    solver = solve(lambda w: (w @ w / 2, w), np.full(4, 1e-5))
    assert (solver.loss, solver.passes) == (0.0, 2)


def test_step_length_stays_finite_on_unbounded_loss() -> None:
    solver = solve(lambda w: (w.sum(), np.ones_like(w)), np.zeros(2), steps=1000)
    assert solver.steps == 1000 and np.isfinite(solver.loss)
