"""Mathematical properties of the rotated `onebit` format. Shape letters: N elements, R rows, W columns, L block."""

from __future__ import annotations

import numpy as np
import pytest
from numpy.linalg import norm

from ps.buffer_pool import Pool
from ps.compression import Memory
from ps.errors import FrameError
from ps.types import Float32
from tests.unit.compression import oracle
from tests.unit.compression.helpers import decoded, encode, encode_first, make_codec, normal, residual

CODEC = make_codec("onebit")
LAYOUTS = {  # shape -> row width, and whether pushes have column scales
    (8, 16): (16, True),
    (9, 81): (81, True),
    (24, 100): (100, True),
    (16, 129): (129, True),
    (7, 160): (1024, False),
    (1050, 1): (1024, False),
}
each_shape = pytest.mark.parametrize("shape", LAYOUTS, ids=str)


def gradient(kind: str, shape: tuple[int, int], seed: int = 0) -> Float32:
    random = np.random.default_rng(seed)
    grad_RW = random.standard_t(2, shape) if kind == "heavy-tailed" else random.standard_normal(shape)
    if kind == "sparse":
        grad_RW *= random.random(shape) < 0.03
    elif kind == "uneven columns":
        grad_RW *= np.logspace(-3, 3, shape[1])
    elif kind == "constant":
        grad_RW.fill(0.3)
    return grad_RW.astype(np.float32).ravel()


each_kind = pytest.mark.parametrize("kind", ["normal", "heavy-tailed", "sparse", "uneven columns", "constant"])


@each_shape
def test_encoder_matches_float64_matrix_formula(shape: tuple[int, int]) -> None:
    (width, scaled), memory = LAYOUTS[shape], CODEC.memory(*shape, seed=3)
    grad_N, before_N = gradient("heavy-tailed", shape), normal(memory.size, 1).astype(np.float64)
    residual(memory)[:] = before_N
    frame = encode(CODEC, grad_N, memory)
    seed, actual_N = int.from_bytes(frame[16:20].tobytes(), "little"), decoded(CODEC, frame, memory.size)
    c_N = grad_N + before_N / 16
    energy_W = np.square(c_N).reshape(shape).sum(axis=0) if scaled else np.ones(width)
    factor_W = [oracle.column_factor(i, seed, int(127 + np.log2(energy))) for i, energy in enumerate(energy_W)]
    factor_N = np.resize(factor_W, memory.size)
    for block, length in oracle.rotated_blocks(memory.size, width):
        rotation = oracle.hadamard_matrix(length)[:, : len(block)] / np.sqrt(length)
        y_L = rotation @ (c_N[block] / factor_N[block])
        expected = rotation.T @ np.sign(y_L) * np.abs(y_L).mean() * factor_N[block]
        np.testing.assert_allclose(actual_N[block], expected, rtol=2**-8, atol=1e-12)  # the scale is a bfloat16
    np.testing.assert_allclose(residual(memory), grad_N + before_N - actual_N, rtol=1e-6, atol=1e-5)


@pytest.mark.parametrize("shape", [(16, 128), (1, 2048)])
def test_mean_over_rotations_is_nearly_unbiased_without_a_residual(shape: tuple[int, int]) -> None:
    grad_N = gradient("normal", shape)
    frames = [encode(CODEC, grad_N, Memory(*shape, None, seed)) for seed in range(1000)]
    mean_N = np.mean([decoded(CODEC, frame, grad_N.size) for frame in frames], axis=0)
    assert mean_N @ grad_N / (grad_N @ grad_N) == pytest.approx(1, abs=0.02)
    assert norm(mean_N - grad_N) < 0.05 * norm(grad_N)  # sampling noise is 0.024; plain signs give 0.6


@each_shape
@each_kind
def test_every_pull_frame_shrinks_view_error(kind: str, shape: tuple[int, int]) -> None:
    w_N, memory, (width, scaled) = gradient(kind, shape), Memory(*shape, None), LAYOUTS[shape]
    view_N, frame = np.zeros_like(w_N), np.empty(CODEC.bytes_max(*shape), np.uint8)
    for _ in range(20):
        before = norm(w_N - view_N)
        length = CODEC.move(w_N, view_N, memory, frame, Pool())
        assert length == frame.size - width * scaled
        CODEC.check(frame[:length], *shape)
        assert norm(w_N - view_N) < before
    assert norm(w_N - view_N) < 0.01 * norm(w_N)


@each_shape
@pytest.mark.parametrize("kind", ["normal", "heavy-tailed", "sparse", "uneven columns"])
def test_residual_stays_bounded(kind: str, shape: tuple[int, int]) -> None:
    memory, largest = CODEC.memory(*shape), 0.0
    for step in range(200):
        grad_N = gradient(kind, shape, step)
        largest = max(largest, float(norm(grad_N)))
        encode(CODEC, grad_N, memory)
        assert norm(residual(memory)) < 3 * largest


@each_shape
@pytest.mark.parametrize("kind", ["normal", "constant"])
def test_residual_of_a_repeated_gradient_settles_at_the_fixed_point(kind: str, shape: tuple[int, int]) -> None:
    """A frame delivers 2/pi of g + r/16 on average. That equals g at r = 16 (pi/2 - 1) g."""
    memory, grad_N, multiples = CODEC.memory(*shape), gradient(kind, shape), []
    for _ in range(400):
        encode(CODEC, grad_N, memory)
        multiples.append(norm(residual(memory)) / norm(grad_N))
    assert np.mean(multiples[200:]) == pytest.approx(16 * (np.pi / 2 - 1), rel=0.1)


@pytest.mark.parametrize("kind", ["heavy-tailed", "uneven columns", "sparse"])
def test_residual_stays_bounded_for_a_repeated_gradient(kind: str) -> None:
    memory, grad_N = CODEC.memory(16, 129), gradient(kind, (16, 129))
    for _ in range(2000):
        encode(CODEC, grad_N, memory)
        assert norm(residual(memory)) < (60 if kind == "sparse" else 10) * norm(grad_N)  # 351 without dither


def test_pushes_do_not_inflate_the_second_moment() -> None:
    """Adam divides by the root of this moment, so extra noise would act as a lower learning rate."""
    memory = CODEC.memory(16, 128)
    sent = [decoded(CODEC, encode(CODEC, normal(memory.size, step), memory), memory.size) for step in range(100)]
    assert 0.6 < np.mean(np.square(sent)) < 1


def test_residual_drains_without_reaching_subnormal_numbers() -> None:
    _, memory = encode_first(CODEC, normal(16 * 80), 16)
    for _ in range(1600):
        encode(CODEC, np.zeros(memory.size, np.float32), memory)
    magnitudes = np.abs(residual(memory))
    assert magnitudes.max() < 1e-12 and magnitudes[magnitudes > 0].min() >= np.finfo(np.float32).tiny


def test_zero_rows_and_columns_decode_to_zero() -> None:
    memory, used_RW = CODEC.memory(12, 83), np.ones((12, 83), bool)
    used_RW[[0, 5, 11]] = used_RW[:, [0, 63, 64, 82]] = False
    for step in range(5):
        sent_N = decoded(CODEC, encode(CODEC, normal(memory.size, step) * used_RW.ravel(), memory), memory.size)
        assert sent_N.any() and not sent_N[~used_RW.ravel()].any()


@pytest.mark.parametrize(("rows", "prefix", "scale_bits"), [(8, 20 + 64, 0x5B80), (1, 20, 0x7B80)])
def test_largest_valid_frame_decodes_to_finite_values(rows: int, prefix: int, scale_bits: int) -> None:
    frame = encode_first(CODEC, normal(rows * 64), rows)[0].copy()
    frame[20:prefix], frame[prefix:] = 0xFF, 0
    frame[prefix : prefix + 2 * rows].view(np.uint16)[:] = scale_bits
    CODEC.check(frame, rows, 64)
    assert np.isfinite(decoded(CODEC, frame, rows * 64)).all()
    frame[prefix] += 1
    with pytest.raises(FrameError, match="block scale"):
        CODEC.check(frame, rows, 64)


def test_every_truncation_is_rejected() -> None:
    frame, _ = encode_first(CODEC, normal(8 * 16), 8)
    for length in range(frame.size):
        with pytest.raises(FrameError, match="length"):
            CODEC.check(frame[:length], 8, 16)


def test_column_scales_are_rejected_for_a_vector() -> None:
    frame, _ = encode_first(CODEC, normal(8 * 1024), 8)
    with pytest.raises(FrameError, match="flags: expected 2, got 6"):
        CODEC.check(frame, 1, 8 * 1024)


@pytest.mark.parametrize("columns", [2, 8, 10])
def test_unused_rows_of_a_narrow_embedding_receive_no_noise(columns: int) -> None:
    memory, used_N = CODEC.memory(200, columns), np.repeat(np.arange(200) % 3 == 0, columns)
    for step in range(100):
        grad_N = normal(memory.size, step) * used_N
        assert not decoded(CODEC, encode(CODEC, grad_N, memory), memory.size)[~used_N].any()
        assert norm(residual(memory)) < 3 * norm(grad_N)
