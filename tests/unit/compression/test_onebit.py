"""Mathematical properties of the `onebit:rotate=false` and `sign` codecs."""

from __future__ import annotations

import numpy as np
import pytest

from ps.types import Bool, Float32
from tests.unit.compression.helpers import decoded, encode, encode_first, make_codec, normal, residual

THRESHOLDS = ("zero", "mean")


def expected_bits(c_N: Float32, group: int, threshold: str) -> tuple[Float32, Bool]:
    """Return each element's expected threshold and bit, computed with NumPy's float64 mean."""
    threshold_N = np.zeros_like(c_N)
    if threshold == "mean":
        for start in range(0, c_N.size, group):
            threshold_N[start : start + group] = c_N[start : start + group].mean(dtype=np.float64)
    return threshold_N, c_N >= threshold_N


@pytest.mark.parametrize("threshold", THRESHOLDS)
@pytest.mark.parametrize("group", [1, 7, 64, 512, 70_000])
def test_levels_are_means_on_each_side_of_threshold(threshold: str, group: int) -> None:
    codec, c_N = (
        make_codec(f"onebit:rotate=false,group={group},threshold={threshold}"),
        normal(150_000 if group > 10_000 else 2000),
    )
    frame, memory = encode_first(codec, c_N)
    got_N, residual_N = decoded(codec, frame, c_N.size), residual(memory)
    threshold_N, bit_N = expected_bits(c_N, group, threshold)
    for start in range(0, c_N.size, group):
        span = slice(start, start + group)
        for side in (bit_N[span], ~bit_N[span]):
            if side.any():
                assert np.unique(got_N[span][side]).size == 1
                assert np.allclose(got_N[span][side], c_N[span][side].mean(dtype=np.float64), rtol=1e-6, atol=0)
                assert abs(residual_N[span][side].sum(dtype=np.float64)) <= 1e-6 * side.sum()  # zero-mean residual
    assert (got_N[bit_N] >= threshold_N[bit_N]).all() and (got_N[~bit_N] <= threshold_N[~bit_N]).all()


@pytest.mark.parametrize("threshold", THRESHOLDS)
def test_residual_energy_is_input_minus_sent_energy(threshold: str) -> None:
    codec, c_N = make_codec(f"onebit:rotate=false,threshold={threshold}"), normal(512 * 40)
    frame, memory = encode_first(codec, c_N)
    before, error = (float(np.square(x, dtype=np.float64).sum()) for x in (c_N, residual(memory)))
    sent = float(np.square(decoded(codec, frame, c_N.size), dtype=np.float64).sum())
    assert error == pytest.approx(before - sent, rel=1e-5) and error <= before
    assert error / before == pytest.approx(1 - 2 / np.pi, abs=0.01)  # 0.3634 for a Gaussian


@pytest.mark.parametrize("spec", ["onebit:group=33", "onebit:group=33,threshold=mean", "sign:group=33"])
def test_quantization_is_idempotent(spec: str) -> None:
    codec = make_codec(spec)
    frame, _ = encode_first(codec, normal(1000))
    again, memory = encode_first(codec, decoded(codec, frame, 1000))
    assert np.array_equal(again, frame) and not residual(memory).any()


@pytest.mark.parametrize("threshold", THRESHOLDS)
@pytest.mark.parametrize("value", [0.0, -0.0, 0.1, -0.3, 3e38, -1e-45])
def test_constant_group_is_encoded_exactly(threshold: str, value: float) -> None:
    codec = make_codec(f"onebit:group=33,threshold={threshold}")
    frame, memory = encode_first(codec, np.full(100, value, np.float32))
    assert (decoded(codec, frame, 100) == np.float32(value)).all() and not residual(memory).any()
    if value == 0:
        assert frame[16:24].tobytes() == bytes(8) and frame[24:32].tobytes() == bytes.fromhex("ffffffff01000000")


def test_underflowing_mean_is_encoded_as_positive_zero() -> None:
    frame, _ = encode_first(make_codec("onebit:threshold=mean"), np.array([-1e-45, 0, 0, 0, 5], np.float32))
    assert frame[16:20].tobytes() == bytes(4)  # v0 = +0


def test_slicing_at_group_boundaries_preserves_records() -> None:
    codec, c_N = make_codec("onebit:group=50"), normal(1000)
    whole, parts = (
        encode_first(codec, c_N)[0],
        [encode_first(codec, c_N[offset : offset + 250])[0] for offset in range(0, 1000, 250)],
    )
    assert whole[16:].tobytes() == b"".join(part[16:].tobytes() for part in parts)


def test_sign_sends_the_mean_magnitude() -> None:
    codec, c_N = make_codec("sign:group=100"), normal(250)
    frame, memory = encode_first(codec, c_N)
    scale_N = np.repeat([np.abs(c_N[offset : offset + 100]).mean(dtype=np.float64) for offset in (0, 100, 200)], 100)[
        :250
    ]
    assert np.allclose(decoded(codec, frame, 250), np.where(c_N >= 0, scale_N, -scale_N), rtol=1e-6, atol=0)
    for offset in (0, 100, 200):  # contraction: |e|^2 = |c|^2 - |c|_1^2 / n
        c, error = c_N[offset : offset + 100].astype(np.float64), residual(memory)[offset : offset + 100]
        assert np.square(error).sum() == pytest.approx(np.square(c).sum() - np.abs(c).sum() ** 2 / c.size, rel=1e-4)


@pytest.mark.parametrize(("feedback", "end"), [("false", 1.0), ("true", -1.0)])
def test_sign_converges_only_with_error_feedback(feedback: str, end: float) -> None:
    """Minimizes x / 4 on [-1, 1] with gradients of 4 (probability 1/4) or -1 (Karimireddy et al., 2019)."""
    codec, n, random = make_codec(f"sign:group=64,error_feedback={feedback}"), 64, np.random.default_rng(3)
    memory, x_N = codec.memory(n, 1), np.zeros(n, np.float32)
    for _ in range(1500):
        grad_N = np.where(random.random(n) < 0.25, 4, -1).astype(np.float32)
        x_N = np.clip(x_N - np.float32(0.01) * decoded(codec, encode(codec, grad_N, memory), n), -1, 1)
    assert np.mean(x_N) == pytest.approx(end, abs=0.15)
