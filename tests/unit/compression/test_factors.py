"""Validation of user-supplied `Factors` and of factored gradient frames."""

from __future__ import annotations

import struct
from typing import Any

import ml_dtypes
import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st

from ps.compression import factors
from ps.compression.factors import Factors
from ps.errors import ConfigError, FrameError
from ps.keyspace import Parameter
from ps.types import Float32, UInt8

M, N = 6, 5
WEIGHTS = Parameter("w", (M, N), "float32")


def normal(*shape: int, seed: int = 0) -> Float32:
    return np.random.default_rng(seed).standard_normal(shape).astype(np.float32)


def random_factors(k: int = 3) -> Factors:
    return Factors(normal(k, M, seed=1), normal(k, N, seed=2))


# ---- user input ----


def test_product_is_sum_of_outer_products() -> None:
    gradient = random_factors()
    assert gradient.k == 3
    np.testing.assert_allclose(
        gradient.product(), sum(np.outer(gradient.u[k], gradient.v[k]) for k in range(3)), rtol=1e-5
    )
    assert random_factors(0).product().tobytes() == np.zeros((M, N), np.float32).tobytes()


@pytest.mark.parametrize("dtype", [np.float16, np.float64, np.int8, ml_dtypes.bfloat16, ">f4"])
def test_real_dtypes_are_converted_to_master_dtype(dtype: Any) -> None:
    u, v = np.arange(2 * M).reshape(2, M).astype(dtype), np.arange(2 * N).reshape(2, N).astype(dtype)
    fitted = Factors(u.tolist(), v).fitted(WEIGHTS)  # type: ignore[arg-type]
    assert fitted.u.dtype == fitted.v.dtype == np.float32
    assert (fitted.u == np.arange(2 * M).reshape(2, M)).all() and fitted.v.flags.c_contiguous
    assert Factors(u.T.copy().T, v).fitted(Parameter("w", (M, N), "float64")).u.dtype == np.float64


@pytest.mark.parametrize(
    ("u", "v"), [((3, N), (3, M)), ((3, M), (2, N)), ((M,), (N,)), ((3, M, 1), (3, N)), ((3, M), (3, N + 1))]
)
def test_shape_mismatch_error_lists_both_shapes(u: tuple[int, ...], v: tuple[int, ...]) -> None:
    with pytest.raises(ConfigError) as error:
        Factors(np.zeros(u), np.zeros(v)).fitted(WEIGHTS)
    assert str(error.value) == f"push of 'w': expected factors of shapes (K, {M}) and (K, {N}), got {u} and {v}"


@pytest.mark.parametrize("shape", [(), (M * N,), (M, N, 1)])
def test_factors_for_non_matrix_are_rejected(shape: tuple[int, ...]) -> None:
    with pytest.raises(ConfigError, match=r"push of 'w': expected an array, not factors: its shape is \("):
        random_factors().fitted(Parameter("w", shape, "float32"))


def test_complex_factors_are_rejected() -> None:
    with pytest.raises(ConfigError, match=r"push of 'w': expected factors of real numbers, got dtype complex64"):
        Factors(np.zeros((2, M), np.complex64), np.zeros((2, N))).fitted(WEIGHTS)


@pytest.mark.parametrize("bad", [np.nan, np.inf, -np.inf, 3e38])
@pytest.mark.parametrize("attribute", ["u", "v"])
def test_non_finite_or_overflowing_factors_are_unsafe(bad: float, attribute: str) -> None:
    assert random_factors().is_safe and random_factors(0).is_safe
    gradient = random_factors()
    getattr(gradient, attribute)[1, 2] = bad
    assert not gradient.is_safe


# ---- frames ---------------------------------------------------------------------------------------------------------


def make_frame(k: int = 3, first: int = 1, last: int = 5) -> tuple[UInt8, Float32]:
    return factors.encode(random_factors(k), first, last), factors.shared_buffer(random_factors(k))


@pytest.mark.parametrize("k", [0, 1, 3])
def test_frame_layout_and_round_trip(k: int) -> None:
    frame, v = make_frame(k)
    assert frame.nbytes == 16 + 4 * k * 4 and v.nbytes == 4 * k * N
    assert frame[:16].tobytes() == struct.pack("<BBHIQ", 11, 1, 0, k, 4 * N)
    assert frame[16:].tobytes() == random_factors(k).u[:, 1:5].tobytes()
    factors.check(frame, v.view(np.uint8), 4, N)
    out = np.zeros(4 * N, np.float32)
    factors.decode_add(frame, v.view(np.uint8), out, 2.0)
    np.testing.assert_allclose(out.reshape(4, N), 2 * random_factors(k).product()[1:5], rtol=1e-5, atol=1e-6)


def test_shared_factor_is_copied() -> None:
    gradient = random_factors()
    v = factors.shared_buffer(gradient)
    gradient.v.fill(np.nan)
    assert np.isfinite(v).all()


@pytest.mark.parametrize(
    ("offset", "patch", "text"),
    [
        (0, b"\x01", "codec: expected 11, got 1"),
        (1, b"\x02", "version: expected 1, got 2"),
        (4, struct.pack("<I", 2), "length: expected 48, got 64"),
        (4, struct.pack("<I", 6), "K: expected at most 5, got 6"),
        (4, struct.pack("<I", 2**32 - 1), "K: expected at most 5, got 4294967295"),
        (8, struct.pack("<Q", 21), "n: expected 20, got 21"),
        (16, struct.pack("<f", np.nan), r"U^T V: expected finite, got up to nan"),
        (16, struct.pack("<f", np.inf), r"U^T V: expected finite, got up to inf"),
        (16, struct.pack("<f", 3.4e38), r"U^T V: expected finite, got up to"),
    ],
)
def test_invalid_field_is_named_in_error(offset: int, patch: bytes, text: str) -> None:
    frame, v = make_frame()
    frame[offset : offset + len(patch)] = np.frombuffer(patch, np.uint8)
    with pytest.raises(FrameError) as error:
        factors.check(frame, v, 4, N)
    assert f"factors frame: {text}" in str(error.value)


def test_missing_or_wrong_size_buffers_are_rejected() -> None:
    frame, v = make_frame()
    with pytest.raises(FrameError, match="shared buffer: expected one, got none"):
        factors.check(frame, None, 4, N)
    for other in (v[:-1], np.empty(0, np.float32), v.view(np.uint8)[:-1], np.append(v, v)):
        with pytest.raises(FrameError, match=f"length of V: expected 60, got {other.nbytes}"):
            factors.check(frame, other, 4, N)
    with pytest.raises(FrameError, match="length: expected at least 16, got 15"):
        factors.check(frame[:15], v, 4, N)


def validation_error(frame: UInt8, v: UInt8) -> str:
    try:
        factors.check(frame, v, 4, N)
    except FrameError as error:
        return str(error)
    return ""


@given(
    edits=st.lists(st.tuples(st.integers(0, 400), st.integers(0, 255)), max_size=6),
    size_change=st.integers(-9, 9), in_v=st.booleans(), k=st.integers(0, 5),
)  # fmt: skip
def test_mutated_frames_are_rejected_or_decode_to_finite_values(
    edits: list[tuple[int, int]], size_change: int, in_v: bool, k: int
) -> None:
    frame, v = make_frame(k)
    buffers = [frame.copy(), v.view(np.uint8).copy()]
    for offset, byte in edits:
        if buffers[in_v].size:
            buffers[in_v][offset % buffers[in_v].size] = byte
    if size_change < 0:
        buffers[in_v] = buffers[in_v][:size_change]
    elif size_change > 5:
        buffers[in_v] = np.append(buffers[in_v], np.zeros(size_change, np.uint8))
    if text := validation_error(*buffers):
        assert "expected" in text and "got" in text
        return
    out = np.zeros(4 * N, np.float32)
    factors.decode_add(buffers[0], buffers[1], out, 1.0)
    assert np.isfinite(out).all()
