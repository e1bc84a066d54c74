"""The fixed point of each consistency model when worker k has its own loss, f_k = a_k (x - b_k)^2 / 2."""

from __future__ import annotations

import math
from collections.abc import Sequence
from typing import Any

import numpy as np
import pytest

from ps.client.client import Client
from ps.server.core.log_records import Commit
from tests.sim.theory.helpers import F64, simulate

WORKERS = 3
PROBLEMS = 50  # independent draws of all a_k and b_k, one per element
SPEEDS = (1, 2, 5)  # clocks per virtual second, by rank
RATES = (0.08, 0.04)


def losses() -> tuple[F64, F64]:
    """Return the curvatures a and optima b, by worker and problem."""
    random = np.random.default_rng(85)
    return random.uniform(0.3, 1.5, (WORKERS, PROBLEMS)), random.standard_normal((WORKERS, PROBLEMS))


A_WN, B_WN = losses()


def weighted_optimum(weight_W: Sequence[int]) -> F64:
    """Return the minimizer of the sum of weight_k * f_k."""
    weight_WN = np.array(weight_W, np.float64)[:, None] * A_WN
    best: F64 = (weight_WN * B_WN).sum(axis=0) / weight_WN.sum(axis=0)
    return best


EQUAL_N = weighted_optimum((1, 1, 1))
BY_SPEED_N = weighted_optimum(SPEEDS)


def measure_fixed_point(clock_W: Sequence[int], averaged: int, **options: Any) -> F64:
    """Run each worker for its number of clocks and return the mean values over the last `averaged` commits."""
    rows = []

    def train(client: Client) -> None:
        a_N, b_N = A_WN[client.rank], B_WN[client.rank]
        client.register({"x": np.zeros(PROBLEMS)})
        for _ in range(clock_W[client.rank]):
            x_N = client.pull()["x"]
            client.spend(1.0 / SPEEDS[client.rank])
            client.push({"x": a_N * (x_N - b_N)})
            client.tick()
        client.barrier()  # an early exit would raise the others' 1/live learning rate

    def on_commit(commit: Commit, values_N: F64) -> None:
        rows.append(values_N.copy())

    simulate(train, on_commit, workers=WORKERS, **options)
    mean_N: F64 = np.mean(rows[-averaged:], axis=0)
    return mean_N


def max_error(measured_N: F64, expected_N: F64) -> float:
    return float(abs(measured_N - expected_N).max())


@pytest.mark.parametrize("every", [1, 4, 16])
def test_local_sgd_converges_to_predicted_biased_fixed_point(every: int) -> None:
    lr = 0.1
    contraction_WN = 1 - (1 - lr * A_WN) ** every
    expected_N = (contraction_WN * B_WN).sum(axis=0) / contraction_WN.sum(axis=0)
    clocks = every * math.ceil(30 / contraction_WN.mean(axis=0).min())  # until the initial error has decayed to e^-30
    consistency = f"local:every={every},local_lr={lr}"
    measured_N = measure_fixed_point([clocks] * WORKERS, 1, consistency=consistency, optimizer="sgd:lr=1")
    assert max_error(measured_N, expected_N) < 1e-10, f"{measured_N}, expected {expected_N}"
    bias = max_error(expected_N, EQUAL_N)
    assert bias < 1e-10 if every == 1 else bias > 0.05, f"every={every}: {bias} from the true optimum"


def test_bsp_converges_to_true_optimum_at_any_worker_speeds() -> None:
    measured_N = measure_fixed_point([300] * WORKERS, 1, consistency="bsp", optimizer="sgd:lr=0.2")
    assert max_error(measured_N, EQUAL_N) < 1e-10, f"{measured_N}, expected {EQUAL_N}"


@pytest.mark.parametrize("staleness", [0, 3])
def test_ssp_converges_to_true_optimum_at_any_worker_speeds(staleness: int) -> None:
    errors = []
    for lr in RATES:
        clocks = math.ceil(12 / (lr * A_WN.mean(axis=0).min()))
        consistency = f"ssp:staleness={staleness}"
        measured_N = measure_fixed_point(
            [clocks] * WORKERS, 30 * WORKERS, consistency=consistency, optimizer=f"sgd:lr={lr}"
        )
        errors.append(max_error(measured_N, EQUAL_N))
        assert max_error(measured_N, BY_SPEED_N) > 0.5, f"lr {lr}: {measured_N}"
    assert_error_scales_with_lr(errors)


def test_async_weights_workers_by_speed() -> None:
    errors = []
    for lr in RATES:
        seconds = math.ceil(12 * WORKERS / (lr * A_WN.min() * sum(SPEEDS)))
        clock_W = [seconds * speed for speed in SPEEDS]
        measured_N = measure_fixed_point(clock_W, 10 * sum(SPEEDS), consistency="async", optimizer=f"sgd:lr={lr}")
        errors.append(max_error(measured_N, BY_SPEED_N))
        assert max_error(measured_N, EQUAL_N) > 0.5, f"lr {lr}: {measured_N}"
    assert_error_scales_with_lr(errors)


def assert_error_scales_with_lr(errors: list[float]) -> None:
    """Check that the error is O(lr): individual commits orbit the fixed point at a distance proportional to lr."""
    details = f"differences from the fixed point at rates {RATES}: {errors}"
    assert all(error < lr for error, lr in zip(errors, RATES, strict=True)), details
    assert errors[1] < 0.6 * errors[0], details
