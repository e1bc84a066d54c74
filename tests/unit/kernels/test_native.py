"""Native element-wise kernels match the NumPy reference bitwise on every target that this machine supports."""

from __future__ import annotations

import copy
from collections.abc import Callable, Iterator
from typing import Any

import numpy as np
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from ps.errors import ConfigError
from ps.kernels import dcasgd, dispatch, optimizers, sum_scale_finite
from ps.types import Float

native = dispatch._native
pytestmark = pytest.mark.skipif(native is None, reason="the native kernels are not built: `make native`")

LENGTHS = st.one_of(st.integers(0, 70), st.sampled_from([4095, 4096, 4097, 33000]))
DTYPES = st.sampled_from([np.float32, np.float64])
DECAY = st.sampled_from([0.0, 0.01])
REAL = st.floats(1e-6, 10.0)
FRACTION = st.floats(0.0, 0.999)


@pytest.fixture(params=native.available() if native is not None else [])
def target(request: pytest.FixtureRequest) -> Iterator[str]:
    """Select each native target in turn, and restore the original afterward."""
    before = native.in_use()
    native.use(request.param)
    yield request.param
    native.use(before)


def random_values(n: int, dtype: type[np.floating[Any]], seed: int) -> Float:
    """Return random values of many magnitudes, mixed with signed zeros, subnormals and extreme values."""
    rng = np.random.default_rng(seed)
    info = np.finfo(dtype)
    x = (rng.standard_normal(n) * 10.0 ** rng.integers(-6, 4, n)).astype(dtype)
    special = np.array([0.0, -0.0, info.tiny, -info.smallest_subnormal, info.max, -info.max, 1.0], dtype)
    chosen = rng.random(n) < 0.1
    x[chosen] = rng.choice(special, int(chosen.sum()))
    return x


def assert_matches_reference(reference: Callable[..., Any], *args: Any) -> None:
    """Run both implementations on copies and assert bitwise equal results and arrays, treating all NaNs as equal."""
    reference_args, native_args = copy.deepcopy(args), copy.deepcopy(args)
    expected, got = reference(*reference_args), getattr(native, reference.__name__)(*native_args)
    assert expected == got
    for expected_array, actual_array in zip(reference_args, native_args, strict=True):
        if isinstance(expected_array, np.ndarray):
            nan = np.isnan(expected_array)
            assert np.array_equal(nan, np.isnan(actual_array))
            assert expected_array[~nan].tobytes() == actual_array[~nan].tobytes(), reference.__name__


@settings(max_examples=60, deadline=None)
@given(n=LENGTHS, dtype=DTYPES, seed=st.integers(0, 1 << 30), lr=REAL, wd=DECAY, decay=FRACTION, eps=st.just(1e-8))
def check_updates(
    n: int, dtype: type[np.floating[Any]], seed: int, lr: float, wd: float, decay: float, eps: float
) -> None:
    w, g, a = (random_values(n, dtype, seed + i) for i in range(3))
    square, out = np.abs(random_values(n, dtype, seed + 3)), np.zeros(n, dtype)
    assert_matches_reference(optimizers.add, w, g, out)
    assert_matches_reference(optimizers.sgd, w, g, out, lr, wd)
    assert_matches_reference(optimizers.momentum, w, g, a, out, lr, wd, decay)
    assert_matches_reference(optimizers.nesterov, w, g, a, out, lr, wd, decay)
    assert_matches_reference(optimizers.adagrad, w, g, square, out, lr, wd, eps)
    assert_matches_reference(optimizers.rmsprop, w, g, square, out, lr, wd, decay, eps)
    for decoupled in (False, True):
        assert_matches_reference(
            optimizers.adam, w, g, a, square, out, lr, wd, decoupled, decay, 0.999, eps, 1.0 - decay, 0.001
        )
    assert_matches_reference(optimizers.ftrl_start, w, a, decay, lr)
    assert_matches_reference(optimizers.ftrl, w, g, a, square, out, lr, wd, decay, lr)
    assert_matches_reference(dcasgd.compensate, w, g, a, out, lr)
    assert_matches_reference(dcasgd.compensate_adaptive, w, g, a, square, out, lr, decay, 1e-3)


@settings(max_examples=60, deadline=None)
@given(n=LENGTHS, dtype=DTYPES, seed=st.integers(0, 1 << 30), count=st.integers(1, 5), bad=st.integers(-1, 1 << 20))
def check_basic(n: int, dtype: type[np.floating[Any]], seed: int, count: int, bad: int) -> None:
    grads = [random_values(n, dtype, seed + i) for i in range(count)]
    out = np.zeros(n, dtype)
    for total in (1.0, 3.7):
        assert_matches_reference(
            sum_scale_finite.weighted_sum, grads, [1.0 + 0.3 * i for i in range(count)], total, out
        )
    assert_matches_reference(sum_scale_finite.scale_into, grads[0], 0.3, out)
    assert_matches_reference(sum_scale_finite.divide, grads[0], 3.0, out)
    if bad >= 0 and n:
        grads[0][bad % n] = (np.nan, np.inf, -np.inf)[bad % 3]
    assert_matches_reference(sum_scale_finite.all_finite, grads[0])


def test_optimizer_kernels_match_reference(target: str) -> None:
    check_updates()


def test_basic_kernels_match_reference(target: str) -> None:
    check_basic()


def test_output_may_alias_weights(target: str) -> None:
    w, g = random_values(5000, np.float32, 1), random_values(5000, np.float32, 2)
    expected = np.empty_like(w)
    optimizers.sgd(w, g, expected, 0.1, 0.01)
    native.sgd(w, g, w, 0.1, 0.01)
    assert w.tobytes() == expected.tobytes()


def test_mismatched_length_or_dtype_is_rejected(target: str) -> None:
    with pytest.raises(ValueError, match="same length"):
        native.sgd(np.ones(3), np.ones(4), np.ones(3), 0.1, 0.0)
    with pytest.raises(TypeError):
        native.sgd(np.ones(3, np.float32), np.ones(3), np.ones(3), 0.1, 0.0)


def test_unknown_backend_error_lists_choices(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("PS_KERNELS", "avx1024")
    with pytest.raises(ConfigError, match=r"PS_KERNELS: expected one of .*numpy.*, got 'avx1024'"):
        dispatch._choose()


@pytest.mark.parametrize("name", ["numpy", "twin"])
def test_numpy_and_its_alias_select_the_reference_kernels(monkeypatch: pytest.MonkeyPatch, name: str) -> None:
    monkeypatch.setenv("PS_KERNELS", name)
    assert dispatch._choose() == dispatch.NUMPY_BACKEND
