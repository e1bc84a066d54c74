"""`factors_add` uses a fixed summation order, so tiling and sharding do not change its result."""

from __future__ import annotations

import numpy as np
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from ps import kernels
from ps.kernels import dispatch, factors
from ps.types import Float32


def normal(*shape: int, seed: int = 0) -> Float32:
    return np.random.default_rng(seed).standard_normal(shape).astype(np.float32)


def reference(u: Float32, v: Float32, out: Float32, weight: float) -> Float32:
    """Compute `factors_add` with scalar float32 arithmetic."""
    expected = out.copy()
    for index in range(out.size) if len(u) else ():
        m, n = divmod(index, v.shape[1])
        total = u[0, m] * v[0, n]
        for k in range(1, len(u)):
            total = total + u[k, m] * v[k, n]
        expected[index] = out[index] + np.float32(weight) * total
    return expected


@pytest.mark.parametrize("tile", [1, 3, 16, 1 << 15])
@settings(max_examples=40, deadline=None)
@given(k=st.integers(0, 5), m=st.integers(1, 9), n=st.integers(1, 9), weight=st.sampled_from([1.0, -1.0, 0.3]))
def test_each_element_is_summed_in_order(tile: int, k: int, m: int, n: int, weight: float) -> None:
    u, v, out = normal(k, m, seed=1), normal(k, n, seed=2), normal(m * n, seed=3)
    expected = reference(u, v, out, weight)
    before = factors.TILE_ELEMENTS
    factors.TILE_ELEMENTS = tile
    try:
        factors.factors_add(u, v, out, weight)
    finally:
        factors.TILE_ELEMENTS = before
    assert out.tobytes() == expected.tobytes()


def test_row_ranges_match_full_product_bitwise() -> None:
    u, v, full = normal(7, 500, seed=1), normal(7, 300, seed=2), np.zeros(500 * 300, np.float32)
    kernels.factors_add(u, v, full, 0.7)
    for first, last in ((0, 1), (1, 257), (257, 500)):
        shard = np.zeros((last - first) * 300, np.float32)
        kernels.factors_add(np.ascontiguousarray(u[:, first:last]), v, shard, 0.7)
        assert shard.tobytes() == full.reshape(500, 300)[first:last].tobytes()
    np.testing.assert_allclose(full.reshape(500, 300), 0.7 * (u.T @ v), rtol=1e-5, atol=1e-5)


def test_rank_one_is_outer_product_and_rank_zero_adds_nothing() -> None:
    u, v, out = normal(1, 30, seed=1), normal(1, 20, seed=2), np.zeros(600, np.float32)
    kernels.factors_add(u, v, out, 1.0)
    assert out.tobytes() == np.outer(u[0], v[0]).tobytes()
    out.fill(-0.0)
    kernels.factors_add(u[:0], v[:0], out, 1.0)
    assert np.signbit(out).all() and not out.any()


def test_outdated_native_module_raises_import_error(monkeypatch: pytest.MonkeyPatch) -> None:
    def new_kernel(x: int) -> int:
        return x

    monkeypatch.setattr(dispatch, "ACTIVE_BACKEND", "avx2")
    with pytest.raises(ImportError, match=r"out of date: it has no new_kernel.*`make native`"):
        dispatch.kernel(new_kernel)
