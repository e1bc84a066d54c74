"""Tests of the confidence intervals against closed forms and their empirical coverage."""

from __future__ import annotations

import math
from typing import Any

import numpy as np
import pytest

from ps.experiments.statistics import Interval, band, paired_interval, rank_arms


def by_seed(values: object) -> dict[int, float]:
    return dict(enumerate(np.asarray(values, np.float64).tolist()))


def interval(diffs: object) -> Interval:
    actual = paired_interval(by_seed(diffs), by_seed(np.zeros(len(np.asarray(diffs)))))
    assert actual is not None
    return actual


def t_mass(t: float, df: int) -> float:
    """Integrate Student's density from -t to t with Simpson's rule."""
    x = np.linspace(-t, t, 20_001)
    density = (1 + x**2 / df) ** (-(df + 1) / 2) * math.gamma((df + 1) / 2)
    density /= math.gamma(df / 2) * math.sqrt(df * math.pi)
    weights = np.ones(len(x))
    weights[1:-1:2], weights[2:-1:2] = 4, 2
    return float((weights * density).sum() * (x[1] - x[0]) / 3)


def assert_t_interval(diff_N: np.ndarray[Any, Any]) -> None:
    n, actual = len(diff_N), interval(diff_N)
    assert actual.mean == pytest.approx(diff_N.mean()) and actual.n == n
    t = (actual.high - actual.mean) / (diff_N.std(ddof=1) / math.sqrt(n))
    assert actual.mean - actual.low == pytest.approx(actual.high - actual.mean)
    assert t_mass(t, n - 1) == pytest.approx(0.95, abs=5e-5)


@pytest.mark.parametrize("n", range(2, 10))
def test_up_to_nine_pairs_use_t_interval(n: int) -> None:
    assert_t_interval(np.random.default_rng(n).normal(2, 1, n))


@pytest.mark.parametrize(
    ("usual", "n", "jitter", "other"),
    [
        (0.1, 10, 0.0, -0.5),
        (0.1, 12, 0.0, 0.0),  # resamples containing only 0.1 have a standard error of 1e-17 from rounding
        (math.log(11 / 10), 12, 0.0, math.log(13 / 10)),
        (0.1, 30, 1e-6, 4.0),
    ],
)
def test_nearly_equal_differences_fall_back_to_t_interval(usual: float, n: int, jitter: float, other: float) -> None:
    noise_N = jitter * np.random.default_rng(n).normal(size=n - 1)
    assert_t_interval(np.array([*(usual + noise_N), other]))


@pytest.mark.parametrize("skewed", [False, True])
def test_bootstrap_interval_has_nominal_coverage(skewed: bool) -> None:
    rng, trials, hits = np.random.default_rng(3), 300, 0
    for _ in range(trials):
        diff_N = rng.exponential(1, 14) if skewed else rng.normal(1, 2, 14)
        actual = interval(diff_N)
        hits += actual.low <= 1 <= actual.high
    assert 0.92 <= hits / trials <= 0.98  # the percentile bootstrap: 0.91 and 0.90


def test_interval_is_deterministic() -> None:
    diff_N = np.random.default_rng(5).normal(size=12)
    assert interval(diff_N) == interval(diff_N)


def test_pairing_detects_difference_that_unpaired_test_misses() -> None:
    rng = np.random.default_rng(7)
    seed_N = rng.normal(0, 1, 5)  # seed effect shared by both arms
    left_N, right_N = seed_N + 0.1 + rng.normal(0, 0.01, 5), seed_N + rng.normal(0, 0.01, 5)
    actual = paired_interval(by_seed(left_N), by_seed(right_N))
    assert actual is not None and actual.low > 0 and actual.low < 0.1 < actual.high
    # two groups, 8 degrees of freedom
    unpaired_margin = 2.306 * math.sqrt((left_N.var(ddof=1) + right_N.var(ddof=1)) / 5)
    assert left_N.mean() - right_N.mean() - unpaired_margin < 0


def test_only_common_seeds_are_paired() -> None:
    assert paired_interval({1: 5.0, 2: 7.0, 3: 100.0}, {2: 3.0, 1: 4.0, 9: 0.0}) == paired_interval(
        {1: 1.0, 2: 4.0}, {1: 0.0, 2: 0.0}
    )
    assert paired_interval({1: 5.0}, {2: 3.0}) is None


def test_insufficient_data_has_no_interval() -> None:
    single, constant = interval([0.5]), interval([0.25] * 5)
    assert (single.mean, constant.mean) == (0.5, 0.25)
    assert all(math.isnan(end) for end in (single.low, single.high, constant.low, constant.high))
    assert interval([0.25] * 6) == Interval(0.25, 0.25, 0.25, 6)


def test_ranking_orders_arms_by_gap_to_leader() -> None:
    rng = np.random.default_rng(11)
    loss = {arm: by_seed(mean + rng.normal(0, 0.01, 4)) for arm, mean in (("c", 0.7), ("a", 0.3), ("b", 0.5))}
    ranking = rank_arms(loss, "min")
    assert ranking is not None and ranking.leader == "a" and ranking.won
    assert list(ranking.leads) == ["b", "c"] == ranking.beaten
    lead = ranking.leads["b"]
    assert lead is not None and lead.low < 0.2 < lead.high and lead.low > 0
    other = rank_arms({arm: {seed: -value for seed, value in values.items()} for arm, values in loss.items()}, "max")
    assert other == ranking


@pytest.mark.parametrize(("arms", "seeds"), [(2, 3), (3, 5), (5, 9)])
def test_false_winner_rate_is_at_most_five_percent(arms: int, seeds: int) -> None:
    rng, trials = np.random.default_rng(13), 400
    actual = [
        rank_arms({str(arm): by_seed(rng.normal(size=seeds)) for arm in range(arms)}, "max") for _ in range(trials)
    ]
    assert sum(ranking is not None and ranking.won for ranking in actual) / trials <= 0.08  # 0.05 + 3 sigma


def test_arm_with_fewer_seeds_cannot_lead() -> None:
    ranking = rank_arms({"often": {1: 5.0, 2: 6.0}, "once": {1: 1.0}, "never": {}}, "min")
    assert ranking is not None and ranking.leader == "often" and not ranking.won
    assert ranking.leads["never"] is None and ranking.beaten == []
    assert rank_arms({"never": {}}, "min") is None


def test_band_starts_once_all_curves_have_started() -> None:
    curves = [(np.array([1.0, 3.0]), np.array([10.0, 30.0])), (np.array([2.0, 4.0]), np.array([0.0, 40.0]))]
    x_N, low_N, median_N, high_N = band(curves)
    assert x_N.tolist() == [2.0, 3.0, 4.0]
    assert low_N.tolist() == [0.0, 0.0, 30.0]
    assert median_N.tolist() == [5.0, 15.0, 35.0]
    assert high_N.tolist() == [10.0, 30.0, 40.0]


def test_downsampled_band_keeps_endpoints() -> None:
    x = np.arange(5000.0)
    x_N, low_N, _, _ = band([(x, -x)])
    assert len(x_N) == 300 and x_N[0] == 0 and x_N[-1] == 4999 and np.array_equal(low_N, -x_N)
