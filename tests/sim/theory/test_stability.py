"""The largest stable learning rate of delayed gradient descent, with and without heavy-ball momentum.

The loss is f = lambda x^2 / 2, and a = lr * lambda. Elements are independent, so one run with a curvature per element
tests a whole grid of `a`. P equally fast asynchronous workers give a delay of exactly P - 1 commits, and each steps by
lr / P.
"""

from __future__ import annotations

import math

import numpy as np
import pytest
from numpy.typing import NDArray

from ps.types import Float
from tests.sim.theory.helpers import F64, round_robin

TAUS = (0, 1, 2, 3, 4, 8, 16, 32)  # delays in commits
LIMITS = {  # momentum -> smallest unstable a, by delay
    0.0: (2, 1, 0.61803, 0.44504, 0.34730, 0.18454, 0.09516, 0.04833),
    0.5: (3, 0.5, 0.28078, 0.19927, 0.15585, 0.08505, 0.04525, 0.02350),
    0.9: (3.8, 0.1, 0.05125, 0.03478, 0.02650, 0.01394, 0.00749, 0.00406),
    -0.5: (1, 1.5, 1.0, 0.71581, 0.55308, 0.28687, 0.14553, 0.07322),
}
# largest non-oscillating a without momentum, by delay
CRITICAL = (1, 0.25, 0.14815, 0.10547, 0.08192, 0.04330, 0.02230, 0.01132)
CELLS = [(tau, mu, limit) for mu, row in LIMITS.items() for tau, limit in zip(TAUS, row, strict=True)]
LIMIT_CASES = [  # a checkerboard half runs by default, and the rest in `make soak`
    pytest.param(*cell, marks=() if (position + position // len(TAUS)) % 2 == 0 else pytest.mark.soak)
    for position, cell in enumerate(CELLS)
]
GRID = 1 + 0.0025 * np.arange(-8, 9)  # values of a relative to the limit, within 2%
GAIN = 0.1  # required log growth at 0.5% above the limit, which gives 0.05 at 0.25%


def roots(a: float, tau: int, mu: float) -> NDArray[np.complex128]:
    """Return the characteristic roots of x[t+1] = x[t] + mu (x[t] - x[t-1]) - a x[t-tau], largest first."""
    polynomial = np.zeros(max(tau + 1, 2) + 1)
    polynomial[:3] = 1, -(1 + mu), mu
    polynomial[tau + 1] += a
    solutions = np.roots(polynomial).astype(np.complex128)
    return solutions[np.argsort(-abs(solutions))]


def optimizer(lr: float, mu: float) -> str:
    return f"momentum:lr={lr!r},decay={mu}" if mu else f"sgd:lr={lr!r}"


def window_and_distance(tau: int, mu: float, limit: float) -> tuple[int, int]:
    """Return an averaging window (four periods) and a window spacing that makes growth measurable, in commits."""
    largest = roots(1.005 * limit, tau, mu)[0]
    period = 2 * math.pi / abs(np.angle(largest))
    window = max(100, math.ceil(4 * period))
    return window, max(window, math.ceil(GAIN / math.log(abs(largest))))


def growth(x_TN: F64, window: int, distance: int) -> F64:
    """Return the log ratio of the RMS in the last window to the RMS in the window `distance` commits earlier."""
    late, early = x_TN[-window:], x_TN[-window - distance : len(x_TN) - distance]
    rate_N: F64 = 0.5 * np.log((late**2).mean(axis=0) / (early**2).mean(axis=0))
    return rate_N


def format_grid(position_N: Float, number_N: Float) -> str:
    return ", ".join(f"{position:.4f}: {number:.3g}" for position, number in zip(position_N, number_N, strict=True))


def settling(tau: int) -> int:
    """Return the number of commits after which the largest roots dominate."""
    return max(50, 8 * (tau + 1))


@pytest.mark.parametrize(("tau", "mu", "limit"), CELLS)
def test_tabulated_limit_is_where_root_leaves_unit_circle(tau: int, mu: float, limit: float) -> None:
    inside, outside = abs(roots(0.998 * limit, tau, mu)[0]), abs(roots(1.002 * limit, tau, mu)[0])
    assert inside < 1 < outside, f"largest root at 0.998 and 1.002 of {limit}: {inside}, {outside}"
    if not mu:
        exact = 2 * math.sin(math.pi / (2 * (2 * tau + 1)))
        assert limit == pytest.approx(exact, rel=2e-4)


@pytest.mark.parametrize(("tau", "mu", "limit"), LIMIT_CASES)
def test_measured_stability_limit_matches_table(tau: int, mu: float, limit: float) -> None:
    window, distance = window_and_distance(tau, mu, limit)
    a_N = limit * np.append(GRID, (-0.02, 0.02))  # stable iff 0 < a < limit, so also test both sides of 0
    workers = tau + 1
    x_TN = round_robin(
        lambda x_N: a_N * x_N,
        np.ones(a_N.size),
        settling(tau) + window + distance,
        workers,
        optimizer(workers, mu),
    )
    growth_N = growth(x_TN, window, distance)
    details = f"growth of log|x| by a / limit: {format_grid(a_N / limit, growth_N)}"
    stable_N = growth_N < 0
    assert stable_N[-2:].tolist() == [False, True], details
    first = int(np.argmin(stable_N))  # unstable
    assert 0 < first < GRID.size and not stable_N[first : GRID.size].any(), details
    pair = slice(first - 1, first + 1)
    measured = float(np.interp(0.0, growth_N[pair], a_N[pair]))
    assert measured == pytest.approx(limit, rel=0.0025), details


@pytest.mark.parametrize(("tau", "critical"), list(zip(TAUS, CRITICAL, strict=True)))
def test_measured_oscillation_threshold_matches_table(tau: int, critical: float) -> None:
    exact = tau**tau / (tau + 1) ** (tau + 1)
    assert critical == pytest.approx(exact, rel=5e-4)
    grid = 1 + 0.005 * np.arange(-4, 5)
    a_N = np.append(critical * grid, exact)
    first_crossing = math.pi / abs(np.angle(roots(1.005 * critical, tau, 0.0)[0]))
    workers = tau + 1
    x_TN = round_robin(
        lambda x_N: a_N * x_N,
        np.ones(a_N.size),
        math.ceil(1.3 * first_crossing) + 3 * workers,
        workers,
        optimizer(workers, 0.0),
    )
    lowest_N = x_TN.min(axis=0)
    details = f"lowest x, from 1, by a / critical: {format_grid(a_N / critical, lowest_N)}"
    crosses_N = lowest_N < 0
    first = int(np.argmax(crosses_N))
    assert first > 0 and crosses_N[first:-1].all() and not crosses_N[-1], details
    measured = critical * (grid[first - 1] + grid[first]) / 2
    assert measured == pytest.approx(critical, rel=0.01), details
    x_T = x_TN[:, -1]
    if not tau:
        assert x_T[1] == 0.0  # converges in one step
        return
    square_T = x_T[1:-1] ** 2 - x_T[:-2] * x_T[2:]  # of x = (A + B t) r^t: B^2 r^(2t)
    rate = (square_T[-1] / square_T[-1 - workers]) ** (0.5 / workers)
    assert rate == pytest.approx(tau / workers, rel=1e-3)


def test_bisecting_lr_finds_stability_limit() -> None:
    tau, mu, limit = 2, 0.9, LIMITS[0.9][2]
    window, distance = window_and_distance(tau, mu, limit)
    low, high = 0.5 * limit, 2.0 * limit
    while high > 1.01 * low:
        lr = (low + high) / 2
        spec = optimizer((tau + 1) * lr, mu)
        steps = settling(tau) + window + distance
        x_TN = round_robin(lambda x_N: x_N, np.ones(1), steps, tau + 1, spec)
        if growth(x_TN, window, distance)[0] < 0:
            low = lr
        else:
            high = lr
    assert (low + high) / 2 == pytest.approx(limit, rel=0.01), f"between {low} and {high}, expected {limit}"


def test_largest_curvature_determines_stability() -> None:
    tau, limit = 3, LIMITS[0.0][3]
    random = np.random.default_rng(8)
    basis, _ = np.linalg.qr(random.standard_normal((5, 5)))
    hessian = basis @ np.diag([0.1, 0.2, 0.4, 0.7, 1.0]) @ basis.T  # lambda_max = 1
    scale_G = limit * GRID
    window, distance = window_and_distance(tau, 0.0, limit)
    norm_TG = round_robin(
        lambda x_NG: scale_G * (hessian @ x_NG),
        random.standard_normal((5, 1)) * np.ones(GRID.size),
        200 + window + distance,  # small curvatures settle slowly
        tau + 1,
        optimizer(tau + 1, 0.0),
        keep=lambda x_NG: np.linalg.norm(x_NG, axis=0),
    )
    growth_G = growth(norm_TG, window, distance)
    assert ((growth_G > 0) == (GRID > 1))[GRID != 1].all(), (
        f"growth of log|x| by a / limit: {format_grid(GRID, growth_G)}"
    )
