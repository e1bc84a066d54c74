"""A test problem for `client.minimize`, and a single-machine reference implementation of L-BFGS."""

from __future__ import annotations

from collections.abc import Callable

import numpy as np

from ps.types import Array

ROWS, SIZE = 240, 1030  # SIZE exceeds the minimum slice size
SHAPES = {"w": (SIZE - 6,), "b": (2, 3)}
Loss = Callable[[Array, Array], tuple[float, Array]]


def flatten(values: dict[str, Array]) -> Array:
    return np.concatenate([values[name].reshape(-1) for name in SHAPES])


def unflatten(vector: Array) -> dict[str, Array]:
    w, b = np.split(vector, [SHAPES["w"][0]])
    return {"w": w, "b": b.reshape(SHAPES["b"])}


def logistic(seed: int) -> Loss:
    """Return a lightly regularized logistic loss, summed over the given rows, with badly scaled features."""
    rng = np.random.default_rng(seed)
    x = rng.standard_normal((ROWS, SIZE)) * np.geomspace(20, 0.2, SIZE)
    signs = np.sign(x @ rng.standard_normal(SIZE) + rng.standard_normal(ROWS))

    def loss(w: Array, rows: Array) -> tuple[float, Array]:
        margin = signs[rows] * (x[rows] @ w)
        grad = -x[rows].T @ (signs[rows] / (1 + np.exp(margin))) + len(rows) * 0.1 * w
        return float(np.logaddexp(0, -margin).sum() + len(rows) * 0.05 * w @ w), grad

    return loss


def reference_lbfgs(loss: Loss, steps: int, memory: int) -> tuple[list[Array], list[float]]:
    """Run two-loop L-BFGS with backtracking. Returns all trial points and the losses of the accepted ones."""
    rows = np.arange(ROWS)
    point, pairs = np.zeros(SIZE), list[tuple[Array, Array]]()
    value, grad = (total / ROWS for total in loss(point, rows))
    trial_points, losses = [point], [value]
    for _ in range(steps):
        p, alphas = -grad, []
        for s, y in reversed(pairs):
            alphas.append(s @ p / (s @ y))
            p = p - alphas[-1] * y
        if pairs:
            s, y = pairs[-1]
            p = p * (s @ y) / (y @ y)
        for s, y in pairs:
            p = p + (alphas.pop() - y @ p / (s @ y)) * s
        length = 1.0 if pairs else min(1.0, 1 / float(np.linalg.norm(grad)))
        while True:
            trial_points.append(point + length * p)
            new, new_grad = (total / ROWS for total in loss(trial_points[-1], rows))
            if new <= value + 1e-4 * length * (grad @ p):
                break
            predicted_change = length * (grad @ p)
            length *= min(max(-predicted_change / (2 * (new - value - predicted_change)), 0.1), 0.5)
        pairs = [*pairs, (trial_points[-1] - point, new_grad - grad)][-memory:]
        point, value, grad = trial_points[-1], new, new_grad
        losses.append(value)
    return trial_points, losses
