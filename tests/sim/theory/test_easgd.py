"""Elastic averaging (EASGD) on f = x^2 / 2: its conservation law, and its stability in alpha and learning rate.

Elements are independent, so one run tests one learning rate per element. Link latency is negligible.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import numpy as np
import pytest

from ps.client.client import Client
from tests.sim.theory.helpers import F64, simulate

Step = Callable[[int, int, F64], F64]  # rank, round, w_k -> w_k after a local step


def run_exchanges(
    step: Step, size: int, rounds: int, workers: int, alpha: float, simultaneous: bool = False
) -> tuple[Any, F64]:
    """Return the workers' values w_k by rank and round, and the center w after each commit, starting from ones.

    Workers exchange with the center after every step, either in turn or simultaneously.
    """
    center = []

    def train(client: Client) -> list[F64]:
        client.register({"x": np.ones(size)})
        client.pull()
        client.barrier()
        client.spend(0 if simultaneous else client.rank)
        rows = []
        for number in range(rounds):
            client.step_to({"x": step(client.rank, number, client.pull()["x"])})
            client.tick()
            rows.append(client.pull()["x"])
            client.spend(client.size)
        return rows

    results = simulate(
        train,
        lambda _, values_N: center.append(values_N.copy()),
        consistency=f"easgd:alpha={alpha},every=1",
        optimizer="add",
        workers=workers,
    )
    return np.array(results), np.array(center)


@pytest.mark.parametrize("simultaneous", [False, True])
@pytest.mark.parametrize("workers", [1, 3, 8])
def test_exchange_conserves_sum_of_workers_and_center(workers: int, simultaneous: bool) -> None:
    """The check is exact: it uses integers, alpha = 1/2, and fewer exchanges than a float64 has bits."""
    change_TWN = np.random.default_rng(workers).integers(-9, 9, (4, workers, 20)).astype(np.float64)
    x_WTN, w_CN = run_exchanges(lambda rank, t, x_N: x_N + change_TWN[t, rank], 20, 4, workers, 0.5, simultaneous)
    for t in range(4):
        total_N = x_WTN[:, t].sum(0) + w_CN[(t + 1) * workers - 1]
        assert (total_N == workers + 1 + change_TWN[: t + 1].sum((0, 1))).all(), f"round {t}"


@pytest.mark.parametrize("simultaneous", [False, True])
@pytest.mark.parametrize("workers", [1, 3, 8])
def test_workers_converge_to_mean_without_local_steps(workers: int, simultaneous: bool) -> None:
    starts_WN = np.random.default_rng(workers).standard_normal((workers, 20))
    x_WTN, w_CN = run_exchanges(lambda k, t, x_N: x_N if t else starts_WN[k], 20, 120, workers, 0.1, simultaneous)
    w_TN = w_CN[workers - 1 :: workers]
    distance_T = abs(x_WTN - w_TN).max((0, 2))
    assert (np.diff(distance_T[:40]) < 0).all(), distance_T
    mean_N = (starts_WN.sum(0) + 1) / (workers + 1)
    np.testing.assert_allclose(np.vstack([x_WTN[:, -1], w_TN[-1:]]), np.tile(mean_N, (workers + 1, 1)), atol=1e-4)


@pytest.mark.parametrize("alpha", [0.25, 0.5])
@pytest.mark.parametrize("workers", [1, 3, 8])
def test_round_robin_is_stable_up_to_published_limit(workers: int, alpha: float) -> None:
    """The limit is alpha <= (4 - 2 lr) / (4 - lr), solved for lr. The paper takes the gradient before the exchange."""
    lr_N = 4 * (1 - alpha) / (2 - alpha) * np.array([0.3, 0.97, 1.03])
    before = {rank: np.ones(3) for rank in range(workers)}

    def paper(rank: int, number: int, x_N: F64) -> F64:
        before[rank] = x_N - lr_N * before[rank]
        return before[rank]

    def step(rank: int, number: int, x_N: F64) -> F64:
        return x_N - lr_N * x_N

    x_WTN, _ = run_exchanges(paper, 3, 200, workers, alpha)
    size_TN = abs(x_WTN).max(0)
    growth_N = size_TN[-40:].max(0) / size_TN[-80:-40].max(0)
    assert growth_N[0] < growth_N[1] < 0.5 and growth_N[2] > 2, f"grown in 40 rounds by {growth_N}"
    # Taking the gradient after the exchange, as scripts do, is stable even beyond the limit.
    x_WTN, _ = run_exchanges(step, 3, 100, workers, alpha)
    assert (abs(x_WTN[:, -1]) < 1e-6).all(), x_WTN[:, -1]


@pytest.mark.parametrize("workers", [1, 3, 8])
def test_simultaneous_exchange_is_stable_up_to_two_over_workers_plus_one(workers: int) -> None:
    """This is the worst case of concurrency: every worker measures its distance from the same center."""
    limit = 2 / (workers + 1)

    def step(rank: int, number: int, x_N: F64) -> F64:
        return x_N if number else np.full(1, 2.0)

    growth = []
    for alpha in (0.9 / workers, 0.98 * limit, 1.02 * limit)[: 2 if workers == 1 else 3]:
        x_WTN, w_CN = run_exchanges(step, 1, 100, workers, alpha, simultaneous=True)
        distance_T = abs(x_WTN[0, :, 0] - w_CN[workers - 1 :: workers, 0])
        growth.append(distance_T[-1] / distance_T[0])
    assert max(growth[:2]) < 0.1 and all(factor > 10 for factor in growth[2:]), f"grown by {growth}"
