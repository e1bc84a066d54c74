"""Native codec kernels match the NumPy reference bitwise on every target, and reject out-of-bounds access."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from typing import Any

import numpy as np
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from ps.kernels import dispatch, factors, hadamard, half_precision, lowrank, onebit, quantize, sparse, threshold
from ps.types import Array, Float32, UInt8

native = dispatch._native
pytestmark = pytest.mark.skipif(native is None, reason="the native kernels are not built: `make native`")

LENGTHS = st.one_of(st.integers(0, 100), st.sampled_from([511, 512, 513, 1025, 4099, 33000]))
GROUPS = st.one_of(st.integers(1, 70), st.sampled_from([512, 1000, 40000]))
SEEDS = st.integers(0, 1 << 30)
WEIGHTS = st.sampled_from([1.0, -1.0, 0.3, 0.0, -0.0, 1e30])
MODES = st.sampled_from(["plain", "mixed", "tiny", "same", "zero"])
OFFSETS = st.integers(0, 5)  # byte offsets, because a frame body may be unaligned
TARGETS = native.available() if native is not None else []


@pytest.fixture(params=TARGETS)
def target(request: pytest.FixtureRequest) -> Iterator[str]:
    """Select each native target in turn, and restore the original afterward."""
    before = native.in_use()
    native.use(request.param)
    yield request.param
    native.use(before)


def random_values(n: int, seed: int, mode: str) -> Float32:
    """Return random values whose pairwise sums are finite. Mode "mixed" adds signed zeros and extreme values."""
    rng = np.random.default_rng(seed)
    if mode in ("same", "zero"):
        return rng.choice(np.array([0.0, -0.0] if mode == "zero" else [0.75, -0.75, 0.0], np.float32), n)
    if mode == "tiny":
        return (rng.integers(-300, 300, n) * 2.0**-149).astype(np.float32)
    x = rng.standard_normal(n).astype(np.float32)
    if mode == "mixed":
        x *= (10.0 ** rng.integers(-6, 4, n)).astype(np.float32)
        info = np.finfo(np.float32)
        special = np.array(
            [0.0, -0.0, info.tiny, -info.smallest_subnormal, info.max / 2, -info.max / 2, 1.0], np.float32
        )
        chosen = rng.random(n) < 0.1
        x[chosen] = rng.choice(special, int(chosen.sum()))
    return x


def dirty_buffer(size: int, offset: int) -> UInt8:
    """Return `size` nonzero filler bytes that start `offset` bytes into an allocation."""
    return np.full(size + offset, 0xA5, np.uint8)[offset:]


def copy_unaligned(value: Any) -> Any:
    """Copy an array, or each array in a list, preserving its misalignment."""
    if isinstance(value, list):
        return [copy_unaligned(item) for item in value]
    if not isinstance(value, np.ndarray):
        return value
    shift = value.ctypes.data % 64
    buffer = np.empty(value.nbytes + 128, np.uint8)
    start = (shift - buffer.ctypes.data) % 64
    result = buffer[start : start + value.nbytes].view(value.dtype)
    result[:] = value
    return result


def assert_matches_reference(reference: Callable[..., Any], *args: Any) -> list[Any]:
    """Assert that both implementations give bitwise equal results and arrays, and return the updated arguments."""
    reference_args, native_args = [copy_unaligned(a) for a in args], [copy_unaligned(a) for a in args]
    expected, got = reference(*reference_args), getattr(native, reference.__name__)(*native_args)
    assert expected == got
    for expected_array, actual_array in zip(reference_args, native_args, strict=True):
        if isinstance(expected_array, np.ndarray):
            assert expected_array.tobytes() == actual_array.tobytes(), reference.__name__
    return native_args


@given(n=LENGTHS, group=GROUPS, seed=SEEDS, mode=MODES, weight=WEIGHTS, offset=OFFSETS, feedback=st.booleans())
def check_bits(n: int, group: int, seed: int, mode: str, weight: float, offset: int, feedback: bool) -> None:
    g, out = random_values(n, seed, mode), random_values(n, seed + 2, mode)
    e = random_values(n, seed + 1, mode) if feedback else None
    records = -(-n // group)
    for mean in (False, True):
        buffer = dirty_buffer(records * (8 + 4 * onebit.words(group)), offset)
        *_, frame = assert_matches_reference(onebit.onebit_encode, g, e, group, mean, buffer)
        assert_matches_reference(onebit.onebit_decode_add, frame, group, out, weight)
    *_, frame = assert_matches_reference(
        onebit.sign_encode, g, e, group, dirty_buffer(records * (4 + 4 * onebit.words(group)), offset)
    )
    assert_matches_reference(onebit.sign_decode_add, frame, group, out, weight)


@given(
    n=LENGTHS, group=GROUPS, seed=SEEDS, mode=MODES, offset=OFFSETS, mean=st.booleans(),
    weights=st.lists(WEIGHTS, max_size=5), total=st.sampled_from([1.0, 3.0, -0.3, 0.0]),
)  # fmt: skip
def check_fused(
    n: int, group: int, seed: int, mode: str, offset: int, mean: bool, weights: list[float], total: float
) -> None:
    size = -(-n // group) * (8 + 4 * onebit.words(group))
    frames = [dirty_buffer(size, offset) for _ in weights]
    for k, frame in enumerate(frames):
        onebit.onebit_encode(random_values(n, seed + k, mode), None, group, mean, frame)
    *_, out = assert_matches_reference(
        onebit.onebit_mean, frames, weights, total, group, np.full(n, np.nan, np.float32)
    )
    with np.errstate(all="ignore"):  # the unfused equivalent
        expected = np.zeros(n, np.float32)
        for frame, weight in zip(frames, weights, strict=True):
            onebit.onebit_decode_add(frame, group, expected, weight)
        expected = expected / np.float32(total)
    assert out.tobytes() == expected.tobytes()

    w, view = random_values(n, seed, mode), random_values(n, seed + 9, mode)
    _, new_view, *_, records = assert_matches_reference(
        onebit.onebit_move, w, view, group, mean, dirty_buffer(size, offset)
    )
    onebit.onebit_encode(w - view, None, group, mean, unfused := dirty_buffer(size, 0))
    onebit.onebit_decode_add(unfused, group, view, 1.0)
    assert new_view.tobytes() == view.tobytes() and records.tobytes() == unfused.tobytes()
    assert_matches_reference(onebit.onebit_finite, records, group)


@settings(max_examples=60, deadline=None)
@given(
    n=LENGTHS.filter(bool), group=GROUPS, seed=SEEDS, offset=OFFSETS, mean=st.booleans(), position=SEEDS,
    bad=st.sampled_from([(np.nan, 0.0), (0.0, -np.inf), (np.inf, np.inf), (3e38, -3e38), (-np.nan, np.inf)]),
)  # fmt: skip
def check_not_finite(
    n: int, group: int, seed: int, offset: int, mean: bool, position: int, bad: tuple[float, float]
) -> None:
    w, view = random_values(n, seed, "plain"), random_values(n, seed + 1, "plain")
    w[position % n], view[position % n] = bad
    size = -(-n // group) * (8 + 4 * onebit.words(group))
    for move in (onebit.onebit_move, native.onebit_move):
        assert move(w, view.copy(), group, mean, dirty_buffer(size, offset)) is False
    records = dirty_buffer(size, offset)
    onebit.onebit_encode(random_values(n, seed, "plain"), None, group, mean, records)
    assert native.onebit_finite(records, group) is True
    level = position % (2 * -(-n // group))
    records.reshape(-1, 8 + 4 * onebit.words(group))[level // 2, level % 2 * 4 :][:4].view(np.float32)[0] = np.sum(bad)
    assert_matches_reference(onebit.onebit_finite, records, group)


@given(n=LENGTHS, block=GROUPS, seed=SEEDS, mode=MODES, weight=WEIGHTS, offset=OFFSETS, feedback=st.booleans())
def check_blocks(n: int, block: int, seed: int, mode: str, weight: float, offset: int, feedback: bool) -> None:
    g, out = random_values(n, seed, mode), random_values(n, seed + 2, mode)
    e = random_values(n, seed + 1, mode) if feedback else None
    blocks = -(-n // block)
    *_, frame = assert_matches_reference(quantize.int8_encode, g, e, block, dirty_buffer(4 * blocks + n, offset))
    assert_matches_reference(quantize.int8_decode_add, frame, block, out, weight)
    *_, frame = assert_matches_reference(
        half_precision.half_encode, g, e, block, dirty_buffer(4 * blocks + 2 * n, offset)
    )
    assert_matches_reference(half_precision.half_decode_add, frame, block, out, weight)
    assert_matches_reference(half_precision.bits_max, frame[4 * blocks :].view(np.float16))
    *_, frame = assert_matches_reference(half_precision.bfloat_encode, g, e, dirty_buffer(2 * n, offset))
    assert_matches_reference(half_precision.bfloat_decode_add, frame, out, weight)
    assert_matches_reference(half_precision.bits_max, frame.view(np.uint16))


@given(
    n=LENGTHS, bucket=GROUPS.map(lambda size: 8 * size), levels=st.integers(1, 127), l2=st.booleans(), seed=SEEDS,
    mode=MODES, weight=WEIGHTS, offset=OFFSETS, feedback=st.booleans(),
)  # fmt: skip
def check_qsgd(
    n: int, bucket: int, levels: int, l2: bool, seed: int, mode: str, weight: float, offset: int, feedback: bool
) -> None:
    g, out = random_values(n, seed, mode), random_values(n, seed + 2, mode)
    e = random_values(n, seed + 1, mode) if feedback else None
    size = 4 * -(-n // bucket) + -(-n * quantize.bits_per_code(levels) // 8)
    *_, frame = assert_matches_reference(
        quantize.qsgd_encode, g, e, bucket, levels, l2, seed, dirty_buffer(size, offset)
    )
    assert_matches_reference(quantize.qsgd_decode_add, frame, bucket, levels, out, weight)
    assert_matches_reference(quantize.qsgd_code_max, frame, n, bucket, levels)


@given(
    n=LENGTHS, seed=SEEDS, mode=MODES, weight=WEIGHTS, offset=OFFSETS, t=st.sampled_from([1e-8, 0.5, 0.75, 3.0, 1e30])
)
def check_threshold(n: int, seed: int, mode: str, weight: float, offset: int, t: float) -> None:
    g, e, out = (random_values(n, seed + i, mode) for i in range(3))
    _, e, _ = assert_matches_reference(threshold.threshold_count, g, e, t)
    sent = int(np.count_nonzero(np.abs(e) >= np.float32(t)))
    _, _, frame = assert_matches_reference(threshold.threshold_sparse, e, t, dirty_buffer(4 * sent, offset))
    assert_matches_reference(threshold.threshold_sparse_add, frame, t, out, weight)
    _, _, frame = assert_matches_reference(threshold.threshold_dense, e, t, dirty_buffer(-(-n // 4), offset))
    assert_matches_reference(threshold.threshold_dense_add, frame, t, out, weight)
    assert_matches_reference(threshold.threshold_dense_fault, frame, n)
    noise = np.random.default_rng(seed).integers(0, 256, frame.size).astype(np.uint8)
    assert_matches_reference(threshold.threshold_dense_fault, noise, n)
    assert_matches_reference(threshold.threshold_dense_fault, noise & 0x55, n)
    assert_matches_reference(threshold.threshold_dense_add, noise, t, out, weight)
    assert_matches_reference(threshold.threshold_clip, e, t)


@given(n=LENGTHS, seed=SEEDS, mode=MODES, weight=WEIGHTS, offset=OFFSETS, ratio=st.sampled_from([0.0, 0.01, 0.3, 1.0]))
def check_sparse(n: int, seed: int, mode: str, weight: float, offset: int, ratio: float) -> None:
    x, e, out = (random_values(n, seed + i, mode) for i in range(3))
    assert_matches_reference(sparse.accumulate, x, e)
    assert_matches_reference(sparse.momentum_accumulate, x, e, out, 0.9)
    unaligned = dirty_buffer(4 * n, offset).view(np.float32)
    unaligned[:] = x
    assert_matches_reference(lowrank.scaled_add, unaligned, out, weight)
    index = np.zeros(int(np.ceil(ratio * n)), np.uint32)
    _, index = assert_matches_reference(sparse.largest, x, index)
    *_, value = assert_matches_reference(sparse.gather, x, index, np.zeros(index.size, np.float32))
    assert_matches_reference(sparse.clear, index, out)
    unaligned = dirty_buffer(4 * index.size, offset).view(np.float32)
    unaligned[:] = value
    assert_matches_reference(sparse.scatter_add, index, unaligned, out, weight)
    *_, bitmap = assert_matches_reference(sparse.bitmap_encode, index, n, dirty_buffer(-(-n // 8), offset))
    assert_matches_reference(sparse.bitmap_count, bitmap)
    assert_matches_reference(sparse.bitmap_decode, bitmap, np.zeros_like(index))
    check_varints(index, n, offset)


@given(k=st.integers(0, 6), m=st.integers(0, 9), n=st.integers(0, 70), seed=SEEDS, mode=MODES, weight=WEIGHTS)
def check_factors(k: int, m: int, n: int, seed: int, mode: str, weight: float) -> None:
    u, v = (np.clip(random_values(k * size, seed + size, mode), -1e15, 1e15).reshape(k, size) for size in (m, n))
    out = random_values(m * n, seed, mode)
    expected, got = out.copy(), out.copy()
    factors.factors_add(u, v, expected, weight)
    native.factors_add(u, v, got, weight)
    assert expected.tobytes() == got.tobytes()


def check_varints(index: Array, n: int, offset: int) -> None:
    assert_matches_reference(sparse.varint_bytes, index)
    _, code = assert_matches_reference(sparse.varint_encode, index, dirty_buffer(sparse.varint_bytes(index), offset))
    assert_matches_reference(sparse.varint_decode, code, np.zeros_like(index))
    for k in (index.size, index.size + 1):
        assert_matches_reference(sparse.varint_fault, code, k, n)
        assert_matches_reference(sparse.varint_fault, code, k, max(n - 1, 0))


@given(code=st.binary(max_size=40), small_gaps=st.booleans(), k=st.integers(0, 12), n=st.integers(0, 1 << 20))
def check_malformed_varints(code: bytes, small_gaps: bool, k: int, n: int) -> None:
    raw = np.frombuffer(code, np.uint8)
    raw = raw & np.uint8(0x83) if small_gaps else raw
    count = int(np.count_nonzero(raw < 0x80))
    assert_matches_reference(sparse.varint_fault, raw, k, n)
    assert_matches_reference(sparse.varint_fault, raw, count, n)
    assert_matches_reference(sparse.varint_decode, raw, np.zeros(count, np.uint32))


def test_one_bit_kernels_match_reference(target: str) -> None:
    check_bits()


def test_fused_one_bit_kernels_match_reference_and_unfused_steps(target: str) -> None:
    check_fused()


@pytest.mark.filterwarnings("ignore:overflow encountered")
def test_one_bit_kernels_detect_non_finite_values(target: str) -> None:
    check_not_finite()


def test_int8_and_16_bit_kernels_match_reference(target: str) -> None:
    check_blocks()


def test_qsgd_kernels_match_reference(target: str) -> None:
    check_qsgd()


def test_threshold_kernels_match_reference(target: str) -> None:
    check_threshold()


def test_sparse_kernels_match_reference(target: str) -> None:
    check_sparse()


def test_factor_product_matches_reference(target: str) -> None:
    check_factors()


def test_malformed_varint_handling_matches_reference(target: str) -> None:
    check_malformed_varints()


def test_varints_of_every_length_match_reference(target: str) -> None:
    index = np.cumsum(np.array([0, 127, 128, 16384, 1 << 21, 1 << 28, 1 << 31]) + 1, dtype=np.uint64) - 1
    check_varints(index.astype(np.uint32), 1 << 32, 3)


@pytest.mark.parametrize("k", [1, 700, 65537, 99_999, 100_000])
@pytest.mark.parametrize("kind", ["normal", "many equal", "few large at the front", "ascending"])
def test_top_k_of_large_array_matches_reference(target: str, k: int, kind: str) -> None:
    x = np.random.default_rng(k).standard_normal(100_000).astype(np.float32)  # large enough for the sampling path
    if kind == "many equal":
        x = np.round(x)
    elif kind == "few large at the front":
        x[:2000] *= 1e6
    elif kind == "ascending":
        x.sort()
    assert_matches_reference(sparse.largest, x, np.zeros(k, np.uint32))


def test_float16_rounding_matches_reference_for_all_values_and_ties(target: str) -> None:
    half = np.arange(0, 0x7800, dtype=np.uint16).view(np.float16).astype(np.float32)
    upper = np.nextafter(half, np.float32(np.inf))
    between = (half[:-1] + half[1:]) / 2  # exact ties
    g = np.concatenate([half, upper, between, np.nextafter(between, np.float32(0))])
    g = np.concatenate([g, -g])
    assert_matches_reference(half_precision.half_encode, g, g / 3, g.size, np.zeros(4 + 2 * g.size, np.uint8))
    *_, frame = assert_matches_reference(
        half_precision.half_encode, g, None, g.size, np.zeros(4 + 2 * g.size, np.uint8)
    )
    assert_matches_reference(half_precision.half_decode_add, frame, g.size, g, 1.0)
    all_halves = np.concatenate([frame[:4], np.arange(0x7C00, dtype=np.uint16).view(np.uint8)])
    assert_matches_reference(half_precision.half_decode_add, all_halves, g.size, np.ones(0x7C00, np.float32), 1.0)


def test_very_large_group_matches_reference(target: str) -> None:
    g = random_values(1 << 20, 1, "mixed")
    assert_matches_reference(
        onebit.onebit_encode, g, g[::-1].copy(), g.size + 5, True, np.zeros(8 + 4 * onebit.words(g.size + 5), np.uint8)
    )


def zero_bytes(bytes_: int) -> UInt8:
    return np.zeros(bytes_, np.uint8)


G = np.ones(40, np.float32)
INVALID_CALLS: dict[str, tuple[Any, ...]] = {  # kernel name -> arguments with one invalid size
    "onebit_encode": (G, None, 40, False, zero_bytes(15)),
    "onebit_decode_add": (zero_bytes(15), 40, G.copy(), 1.0),
    "onebit_mean": ([zero_bytes(16), zero_bytes(15)], [1.0, 1.0], 2.0, 40, G.copy()),
    "onebit_move": (G, G[1:].copy(), 40, False, zero_bytes(16)),
    "onebit_finite": (zero_bytes(17), 40),
    "sign_encode": (G, G[1:].copy(), 40, zero_bytes(12)),
    "sign_decode_add": (zero_bytes(11), 40, G.copy(), 1.0),
    "int8_encode": (G, None, 20, zero_bytes(47)),
    "int8_decode_add": (zero_bytes(47), 20, G.copy(), 1.0),
    "qsgd_encode": (G, None, 20, 7, False, 1, zero_bytes(28)),  # the bucket size is not a multiple of 8
    "qsgd_decode_add": (zero_bytes(23), 40, 7, G.copy(), 1.0),
    "qsgd_code_max": (zero_bytes(23), 40, 40, 7),
    "half_encode": (G, None, 40, zero_bytes(83)),
    "half_decode_add": (zero_bytes(83), 40, G.copy(), 1.0),
    "bfloat_encode": (G, None, zero_bytes(79)),
    "bfloat_decode_add": (zero_bytes(79), G.copy(), 1.0),
    "bits_max": (zero_bytes(80),),
    "accumulate": (G, G[1:].copy()),
    "momentum_accumulate": (G, G.copy(), G[1:].copy(), 0.9),
    "scaled_add": (G, G[1:].copy(), 1.0),
    "factors_add": (G.reshape(1, 40), G[:2].reshape(1, 2), np.ones(79, np.float32), 1.0),
    "triad": (G, G, G[1:].copy(), 1.0),
    "threshold_count": (G, G[1:].copy(), 0.5),
    "threshold_sparse": (G.copy(), 0.5, zero_bytes(156)),
    "threshold_dense": (G.copy(), 0.5, zero_bytes(9)),
    "threshold_sparse_add": (zero_bytes(3), 0.5, G.copy(), 1.0),
    "threshold_dense_add": (zero_bytes(9), 0.5, G.copy(), 1.0),
    "threshold_dense_fault": (zero_bytes(9), 40),
    "largest": (G, np.zeros(41, np.uint32)),
    "gather": (G, np.zeros(3, np.uint32), np.zeros(2, np.float32)),
    "scatter_add": (np.zeros(3, np.uint32), np.zeros(2, np.float32), G.copy(), 1.0),
    "bitmap_encode": (np.zeros(3, np.uint32), 40, zero_bytes(4)),
    "bitmap_decode": (np.full(1, 7, np.uint8), np.zeros(2, np.uint32)),
    "varint_encode": (np.full(2, 300, np.uint32), zero_bytes(3)),
    "varint_decode": (np.zeros(3, np.uint8), np.zeros(2, np.uint32)),
}


@pytest.mark.parametrize("name", INVALID_CALLS)
def test_wrong_buffer_length_is_rejected(target: str, name: str) -> None:
    with pytest.raises(ValueError):
        getattr(native, name)(*INVALID_CALLS[name])


def test_frame_and_weight_counts_must_match(target: str) -> None:
    with pytest.raises(ValueError, match="one weight per frame"):
        native.onebit_mean([zero_bytes(16)], [1.0, 1.0], 2.0, 40, G.copy())


@pytest.mark.parametrize("group", [0, 1 << 31])
def test_out_of_range_group_size_is_rejected(target: str, group: int) -> None:
    with pytest.raises(ValueError, match="group"):
        native.onebit_decode_add(zero_bytes(0), group, np.zeros(0, np.float32), 1.0)
    with pytest.raises(ValueError, match="group"):
        native.onebit_finite(zero_bytes(0), group)


@pytest.mark.parametrize("indices", [[8], [1, 1 << 31], [0xFFFFFFFF]])
def test_out_of_range_index_is_rejected_without_stray_write(target: str, indices: list[int]) -> None:
    index, padded = np.array(indices, np.uint32), np.ones(24, np.float32)
    inside, value = padded[8:16], np.ones(len(indices), np.float32)
    calls: dict[str, tuple[Any, ...]] = {
        "scatter_add": (index, value, inside, 1.0),
        "clear": (index, inside),
        "gather": (inside, index, value),
        "bitmap_encode": (index, 8, np.zeros(1, np.uint8)),
    }
    for name, args in calls.items():
        with pytest.raises(IndexError):
            getattr(native, name)(*args)
    assert (padded[:8] == 1).all() and (padded[16:] == 1).all()


@pytest.mark.parametrize("number", [0, 9, -9, -(1 << 31), (1 << 31) - 1])
def test_out_of_range_threshold_index_is_rejected(target: str, number: int) -> None:
    padded = np.ones(24, np.float32)
    with pytest.raises(IndexError):
        native.threshold_sparse_add(np.array([number], np.int32).view(np.uint8), 0.5, padded[8:16], 1.0)
    assert (padded == 1).all()


def test_read_only_frames_are_accepted_as_input_only(target: str) -> None:
    frame, index = np.zeros(16, np.uint8), np.zeros(1, np.uint32)
    for array in (frame, index):
        array.setflags(write=False)
    native.onebit_decode_add(frame, 40, G.copy(), 1.0)
    native.scatter_add(index, frame[:4].view(np.float32), G.copy(), 1.0)
    with pytest.raises((TypeError, ValueError, BufferError)):
        native.onebit_encode(G, None, 40, False, frame)


@pytest.mark.parametrize("mode", ["plain", "mixed", "tiny", "same", "zero", "small", "huge"])
@pytest.mark.parametrize("scaled", [False, True])
def test_hadamard_kernels_match_reference(target: str, scaled: bool, mode: str) -> None:
    def values(n: int, seed: int) -> Float32:
        factors = {"small": 2.0**-50 if scaled else 2.0**-97, "huge": 2.0**124}  # near the limits of the scales
        return random_values(n, seed, mode) * np.float32(factors.get(mode, 1))

    for case, width in enumerate([5, 1, 7, 15, 16, 17, 30, 32, 33, 63, 64, 65, 82, 99, 128, 204, 1024]):
        n, seed = case % 9 * width + (width if scaled else case * 11 % width), 2**32 - 1 - case * 123456789
        size, grad, out = hadamard.hadamard_bytes(n, width, scaled), values(n, case), values(n, case + 1)
        assert native.hadamard_bytes(n, width, scaled) == size
        frames = []
        for residual in (None, values(n, case + 2)):
            body = dirty_buffer(size, case % 4)
            *_, body = assert_matches_reference(hadamard.hadamard_encode, grad, residual, width, scaled, seed, body)
            assert hadamard.hadamard_valid(body, n, width, scaled) and native.hadamard_valid(body, n, width, scaled)
            frames.append((body, width, scaled, seed))
            assert_matches_reference(hadamard.hadamard_decode_add, *frames[-1], out, [1.0, -0.3, 0.0][case % 3])
        body = dirty_buffer(hadamard.hadamard_bytes(n, width, False), case % 4)
        *_, body = assert_matches_reference(hadamard.hadamard_move, grad, out, width, case, body)
        frames.append((body, width, False, case))
        assert_matches_reference(hadamard.hadamard_mean, frames, [1.0, 0.3, -2.0], [1.0, 2.3][case % 2], out)


@pytest.mark.parametrize("value", [np.inf, -np.inf, np.nan])
@pytest.mark.parametrize("position", [0, 69, 139])
def test_hadamard_kernels_report_non_finite_input(target: str, position: int, value: float) -> None:
    grad = random_values(140, 0, "plain")
    grad[position] = value
    for backend in (hadamard, native):
        for scaled in (True, False):
            body = dirty_buffer(hadamard.hadamard_bytes(140, 70, scaled), 1)
            backend.hadamard_encode(grad, None, 70, scaled, 1, body)
            assert not backend.hadamard_valid(body, 140, 70, scaled)
        assert not backend.hadamard_move(grad, np.zeros_like(grad), 70, 1, body)


@pytest.mark.parametrize(("width", "size", "text"), [(64, 9, "length"), (64, 11, "length"), (0, 10, "width")])
def test_hadamard_kernels_reject_wrong_layout(width: int, size: int, text: str) -> None:
    x, body = np.zeros(64, np.float32), np.zeros(size, np.uint8)
    for kernel, *args in (
        (native.hadamard_encode, x, None, width, False, 0, body),
        (native.hadamard_decode_add, body, width, False, 0, x, 1.0),
        (native.hadamard_mean, [(body, width, False, 0)], [1.0], 1.0, x),
        (native.hadamard_move, x, x.copy(), width, 0, body),
        (native.hadamard_valid, body, 64, width, False),
    ):
        with pytest.raises(ValueError, match=text):
            kernel(*args)
