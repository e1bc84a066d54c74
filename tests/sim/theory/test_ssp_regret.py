"""The average regret of SSP stays below its bound and decays as 1/sqrt(T) in the number of updates.

Ho et al., NIPS 2013, Theorem 1. Each loss is |x - b| in one dimension, with its own `b`. Elements are independent, so
one run solves one problem per element.
"""

from __future__ import annotations

import math

import numpy as np
import pytest

from ps.client.client import Client
from ps.server.core.log_records import Commit
from tests.sim.theory.helpers import F64, simulate

WORKERS = 4
PROBLEMS = 500  # of each kind
CLOCKS = 512  # per worker
COUNTS = (32, 64, 128, 256, 512)  # clocks at which regret is measured
LIPSCHITZ = 1.0  # of |x - b|
DISTANCE = math.sqrt(2.0)  # F: (x - x*)^2 / 2 <= F^2, that is |x - x*| <= 2; checked
REACH = math.sqrt(2.0) * DISTANCE


def data() -> F64:
    """Return b by worker, clock and problem. Half the problems are noise around a median, and half are coin flips.

    For coin flips, every x between the two outcomes is equally good except in hindsight, so they come closest to the
    bound.
    """
    random = np.random.default_rng(81)
    shape = (WORKERS, CLOCKS, PROBLEMS)
    noise_WCN = random.uniform(-1, 1, PROBLEMS) + random.uniform(-0.8, 0.8, shape)
    coin_WCN = random.choice((-0.6, 0.6), shape)
    return np.concatenate((noise_WCN, coin_WCN), axis=2)


def average_regret(view_WCN: F64, b_WCN: F64) -> tuple[F64, float]:
    """Return each problem's average regret against the best x in hindsight, and the largest distance from that x."""
    best_N = np.median(b_WCN, axis=(0, 1))
    regret_N: F64 = (abs(view_WCN - b_WCN) - abs(best_N - b_WCN)).mean(axis=(0, 1))
    return regret_N, float(abs(view_WCN - best_N).max())


@pytest.mark.parametrize("staleness", [0, 1, 4, 16])
def test_regret_is_bounded_and_decays_as_inverse_square_root(staleness: int) -> None:
    sigma = DISTANCE / (LIPSCHITZ * math.sqrt(2 * (staleness + 1) * WORKERS))
    lr = sigma * math.sqrt(WORKERS)  # a commit steps by lr / P / sqrt(clock + 1) = sigma / sqrt(P (clock + 1))
    b_WCN = data()
    view_WCN = np.empty_like(b_WCN)
    clock_W = [0] * WORKERS
    leads = []  # how far each reader is ahead of the slowest worker

    def train(client: Client) -> None:
        random = np.random.default_rng((81, staleness, client.rank))
        client.register({"x": np.zeros(2 * PROBLEMS)})
        for clock in range(CLOCKS):
            x_N = client.pull()["x"]
            leads.append(clock - min(clock_W))
            view_WCN[client.rank, clock] = x_N
            client.spend(random.exponential())  # the slowest worker keeps changing
            client.push({"x": np.sign(x_N - b_WCN[client.rank, clock])})
            client.tick()
            clock_W[client.rank] += 1
        client.barrier()  # an early exit would raise the others' 1/live learning rate

    def on_commit(commit: Commit, values_N: F64) -> None:
        slowest = min(clock_W)  # one ahead of the shard while that worker's tick is in flight
        expected = [sigma / math.sqrt(WORKERS * max(clock + 1, 1)) for clock in (slowest - 1, slowest)]
        assert any(math.isclose(commit.lr, rate) for rate in expected), f"rate {commit.lr}, expected one of {expected}"

    simulate(
        train,
        on_commit,
        workers=WORKERS,
        consistency=f"ssp:staleness={staleness}",
        optimizer=f"sgd:lr={lr!r}",
        schedule="inverse_sqrt",
    )
    assert max(leads) == staleness, f"largest lead of a reader: {max(leads)}, expected {staleness}"
    regrets = []
    for count in COUNTS:
        regret_N, farthest = average_regret(view_WCN[:, :count], b_WCN[:, :count])
        bound = 4 * DISTANCE * LIPSCHITZ * math.sqrt(2 * (staleness + 1) / count)  # sqrt(P T) / T, T = P * count
        assert farthest <= REACH, f"a view is {farthest} from the optimum, so the bound does not apply"
        assert regret_N.max() < bound, f"after {count} clocks: average regret {regret_N.max()}, bound {bound}"
        regrets.append((regret_N[:PROBLEMS].mean(), regret_N[PROBLEMS:].mean()))
    slopes = np.polyfit(np.log(COUNTS), np.log(regrets), 1)[0]
    assert slopes.max() <= -0.45, f"average regrets {regrets} after {COUNTS} clocks: slopes {slopes}"
