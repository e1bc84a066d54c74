"""Deterministic small-sample statistics: confidence intervals for paired differences, and bands around curves."""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass

import numpy as np
from numpy.typing import NDArray

Floats = NDArray[np.float64]
Curve = tuple[Floats, Floats]  # non-decreasing x, and y; both have shape (points,)

BOOTSTRAP_MIN_PAIRS = 10  # with fewer pairs, there are too few distinct resamples and intervals are too narrow
SIGN_TEST_MIN_PAIRS = 6  # with fewer pairs, no distribution-free test can reach the 5% level
RESAMPLES = 10_000
DEGENERATE_ERROR_RATIO = 0.1  # a resample is degenerate if its standard error is below this fraction of the sample's
MAX_DEGENERATE_FRACTION = 0.001  # with a larger fraction of degenerate resamples, the bootstrap loses a tail
BAND_POINTS = 300
_T_975 = (12.706, 4.303, 3.182, 2.776, 2.571, 2.447, 2.365, 2.306)  # Student's t, 1 to 8 degrees of freedom


@dataclass(frozen=True)
class Interval:
    """A mean difference over `n` pairs with its 95% confidence interval. The bounds are NaN if undefined."""

    mean: float
    low: float
    high: float
    n: int

    def scaled(self, scale: float) -> Interval:
        """Return the interval for `scale` times the difference."""
        low, high = sorted((scale * self.low, scale * self.high))
        return Interval(scale * self.mean, low, high, self.n)


def paired_interval(left: Mapping[int, float], right: Mapping[int, float]) -> Interval | None:
    """Return the mean of left - right over common seeds with its confidence interval, or None without common seeds.

    Up to 9 pairs use Student's t, which assumes normally distributed differences. From 10 pairs on, the
    distribution-free studentized bootstrap is used (Efron and Tibshirani, An Introduction to the Bootstrap, 1993,
    section 12.5); percentile intervals are too narrow at these sizes. If most differences are nearly equal, many
    resamples have no variance and Student's t is used instead.

    A single pair has no interval. Identical differences, common with rounded values, give no variance estimate: the
    interval has zero width from 6 pairs on (a sign test rejects at 2 / 2^6 = 3%) and is undefined below that.
    """
    seeds = sorted(left.keys() & right.keys())
    if not seeds:
        return None
    diff_N = np.array([left[seed] - right[seed] for seed in seeds])
    n, mean = len(diff_N), float(diff_N.mean())
    error = 0.0 if n == 1 else float(diff_N.std(ddof=1)) / math.sqrt(n)
    if error <= 1e-12 * abs(mean):  # all differences are equal up to rounding
        bound = mean if n >= SIGN_TEST_MIN_PAIRS else math.nan
        return Interval(mean, bound, bound, n)
    quantiles = _bootstrap_t(diff_N, error) if n >= BOOTSTRAP_MIN_PAIRS else None
    low, high = (-_t_975(n - 1), _t_975(n - 1)) if quantiles is None else quantiles
    return Interval(mean, mean - high * error, mean - low * error, n)


def _bootstrap_t(diff_N: Floats, error: float) -> tuple[float, float] | None:
    """Return the 2.5% and 97.5% quantiles of the bootstrap t statistic, or None if too many resamples are degenerate.

    The statistic is (resample mean - mean) / resample standard error. `error` is the standard error of the mean.
    """
    n = len(diff_N)
    resamples_RN = diff_N[np.random.default_rng(0).integers(n, size=(RESAMPLES, n))]
    error_R = resamples_RN.std(axis=1, ddof=1) / math.sqrt(n)
    usable_R = error_R >= DEGENERATE_ERROR_RATIO * error
    if usable_R.mean() < 1 - MAX_DEGENERATE_FRACTION:
        return None
    t_R = (resamples_RN.mean(axis=1) - diff_N.mean())[usable_R] / error_R[usable_R]
    low, high = np.quantile(t_R, (0.025, 0.975))
    return float(low), float(high)


def _t_975(df: int) -> float:
    """Return the 97.5% quantile of Student's t distribution, to three decimals.

    From 9 degrees of freedom on, this expands around the normal quantile (Abramowitz and Stegun, 1964, 26.7.5).
    """
    if df <= len(_T_975):
        return _T_975[df - 1]
    z = 1.959964
    first, second = (z**3 + z) / 4, (5 * z**5 + 16 * z**3 + 3 * z) / 96
    return z + first / df + second / df**2 + (3 * z**7 + 19 * z**5 + 17 * z**3 - 15 * z) / 384 / df**3


@dataclass(frozen=True)
class Ranking:
    """The arm with the best mean and its lead over every other arm. A positive lead favors the leader."""

    leader: str
    leads: Mapping[str, Interval | None]  # by arm, closest first; None without common seeds

    @property
    def beaten(self) -> list[str]:
        """The arms that are significantly worse than the leader, each at 95% confidence."""
        return [arm for arm, lead in self.leads.items() if lead is not None and lead.low > 0]

    @property
    def won(self) -> bool:
        """Whether the leader is significantly better than every other arm.

        All comparisons must hold, so the false positive rate is at most 5% without a multiple-comparison correction (an
        intersection-union test: Berger, Technometrics 1982).
        """
        return bool(self.leads) and len(self.beaten) == len(self.leads)


def rank_arms(values: Mapping[str, Mapping[int, float]], best: str) -> Ranking | None:
    """Find the best arm and compare it with the others. Return None if no arm has a value.

    Arms with values for more seeds rank first, so an arm cannot win by often missing the target.

    Args:
        values: The metric by arm and seed.
        best: "max" or "min".
    """
    sign = 1.0 if best == "max" else -1.0
    means = {
        arm: (len(by_seed), sign * float(np.mean([*by_seed.values()]))) for arm, by_seed in values.items() if by_seed
    }
    if not means:
        return None
    leader = max(means, key=lambda arm: means[arm])
    leads = {arm: paired_interval(values[leader], values[arm]) for arm in values if arm != leader}
    signed = {arm: None if lead is None else lead.scaled(sign) for arm, lead in leads.items()}
    order = sorted(signed, key=lambda arm: math.inf if (lead := signed[arm]) is None else lead.mean)
    return Ranking(leader, {arm: signed[arm] for arm in order})


def band(curves: Sequence[Curve]) -> tuple[Floats, Floats, Floats, Floats]:
    """Return x and the pointwise minimum, median and maximum of step curves, with at most BAND_POINTS points.

    The band starts once all curves have started. A curve that has ended keeps its last value.
    """
    start = max(x_N[0] for x_N, _ in curves)
    x_N = np.unique(np.concatenate([x_N for x_N, _ in curves]))
    x_N = x_N[x_N >= start]
    x_N = x_N[np.linspace(0, len(x_N) - 1, min(len(x_N), BAND_POINTS)).round().astype(int)]
    y_CN = np.array([y[np.searchsorted(x, x_N, side="right") - 1] for x, y in curves])
    return x_N, y_CN.min(axis=0), np.median(y_CN, axis=0), y_CN.max(axis=0)
