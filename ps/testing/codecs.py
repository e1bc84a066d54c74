"""The conformance check for compression codecs, for use in tests: `check_codec(MyCodec(ratio=0.1))`."""

from __future__ import annotations

from functools import partial

import numpy as np

from ps.buffer_pool import Pool
from ps.compression.base import Codec, Memory, codec_id_error
from ps.errors import FrameError
from ps.types import Float32, UInt8

SHAPES = ((0, 1), (1, 1), (1, 7), (24, 40), (1, 1003))
STEPS = 12


def check_codec(codec: Codec, *, conserves: bool = True) -> None:
    """Check that a compression codec satisfies the `Codec` contract.

    Its ID must not be reserved. For several slice shapes, and gradients with zeros, subnormal and huge numbers:

    - A frame fits in `bytes_max`, passes `check` and decodes to finite numbers.
    - `decode_add` adds float32(weight) times the result of `decode`.
    - Encoding is deterministic and leaves the gradient unchanged.
    - `mean` and `move` are bitwise identical to their reference implementations in `Codec`.
    - `check` rejects a frame that is truncated or has the wrong shape.
    - With error feedback, the delivered frames plus the residual sum to the input, also after refunds.

    Args:
        codec: The codec to check.
        conserves: Pass False to skip the last rule, for a codec that deliberately discards part of the gradient or adds
            to it, for example through momentum.

    Raises:
        AssertionError: The codec violates a rule. The message names it.
    """
    if invalid := codec_id_error(codec):
        raise AssertionError(f"{codec}: {invalid}")
    for rows, columns in SHAPES:
        for kind, grad_N in _gradients(rows * columns).items():
            _check_frame(codec, rows, columns, grad_N, f"{codec}, {rows} x {columns}, {kind}")
        _check_determinism(codec, rows, columns)
        if conserves and codec.error_feedback:
            _check_conservation(codec, rows, columns)
        _check_mean(codec, rows, columns)
        if codec.PULLS is None:
            _check_move(codec, rows, columns)


def _gradients(n: int) -> dict[str, Float32]:
    normal = np.random.default_rng(n).standard_normal(n).astype(np.float32)
    return {
        "zeros": np.zeros(n, np.float32),
        "normal": normal,
        "subnormal": normal * np.float32(1e-40),
        "huge": normal * np.float32(1e36),
        "one huge": np.where(np.arange(n) == n // 2, np.float32(-3e38), np.float32(0)),
    }


def _encode(codec: Codec, grad_N: Float32, memory: Memory) -> UInt8:
    frame = np.zeros(codec.bytes_max(memory.rows, memory.columns), np.uint8)
    length = codec.encode(grad_N, memory, frame)
    assert 0 <= length <= frame.size, f"{codec}: expected at most bytes_max = {frame.size} bytes, got {length}"
    return frame[:length]


def _check_frame(codec: Codec, rows: int, columns: int, grad_N: Float32, label: str) -> None:
    original = grad_N.copy()
    grad_N.flags.writeable = False
    frame = _encode(codec, grad_N, codec.memory(rows, columns))
    assert grad_N.tobytes() == original.tobytes(), f"{label}: encode modified the gradient"
    codec.check(frame, rows, columns)
    decoded_N, out_N = np.empty_like(original), np.ones_like(original)
    codec.decode(frame, decoded_N)
    assert np.isfinite(decoded_N).all(), f"{label}: decodes to NaN or Inf"
    if np.abs(decoded_N).max(initial=0) < 1e38:
        codec.decode_add(frame, out_N, 0.3)
        expected_N = np.float32(1) + np.float32(0.3) * decoded_N
        assert out_N.tobytes() == expected_N.tobytes(), f"{label}: decode_add is not out + float32(weight) * decode"
    for invalid, shape in ((frame[:-1], (rows, columns)), (frame, (rows + 1, columns + 1))):
        try:
            codec.check(invalid, *shape)
        except FrameError:
            continue
        raise AssertionError(
            f"{label}: check accepts an invalid {invalid.size}-byte frame for shape {shape[0]} x {shape[1]}"
        )


def _check_determinism(codec: Codec, rows: int, columns: int) -> None:
    runs = []
    for _ in range(2):
        memory = codec.memory(rows, columns, seed=5)
        grads = (np.random.default_rng(step).standard_normal(rows * columns) for step in range(3))
        runs.append([_encode(codec, grad.astype(np.float32), memory).tobytes() for grad in grads])
        assert memory.encoded == 3, f"{codec}: expected memory.encoded to count 3 frames, got {memory.encoded}"
    assert runs[0] == runs[1], f"{codec}, {rows} x {columns}: encoding is not deterministic for a fixed seed"


def _check_mean(codec: Codec, rows: int, columns: int) -> None:
    """Check that a codec's own `mean` is bitwise identical to the reference `Codec.mean`."""
    grads = [np.random.default_rng(seed).standard_normal(rows * columns).astype(np.float32) for seed in range(3)]
    frames = [_encode(codec, grad, codec.memory(rows, columns)) for grad in grads]
    actual_N, expected_N = np.ones_like(grads[0]), np.zeros_like(grads[0])
    codec.mean(frames, (0.3, 1.0, 7.0), 8.3, actual_N)
    Codec.mean(codec, frames, (0.3, 1.0, 7.0), 8.3, expected_N)
    same = actual_N.tobytes() == expected_N.tobytes()
    assert same, f"{codec}, {rows} x {columns}: mean is not the weighted mean of the decoded frames"


def _check_move(codec: Codec, rows: int, columns: int) -> None:
    """Check that a pull codec's `move` is bitwise identical to the reference `Codec.move` and rejects NaN."""
    label, rng = f"{codec}, {rows} x {columns}", np.random.default_rng(7)
    w_N, before_N = rng.standard_normal((2, rows * columns)).astype(np.float32)
    moved, frame = [], np.zeros(codec.bytes_max(rows, columns), np.uint8)
    for move in (codec.move, partial(Codec.move, codec)):
        view_N = before_N.copy()
        length = move(w_N, view_N, Memory(rows, columns, None), frame, Pool())
        moved.append((length, frame[:length].tobytes(), view_N.tobytes()))
    assert moved[0] == moved[1], f"{label}: move is not equivalent to encoding the difference and adding it to the view"
    w_N[:1] = np.nan
    length = codec.move(w_N, before_N, Memory(rows, columns, None), frame, Pool())
    assert not w_N.size or length is None, f"{label}: move must return None for NaN values"


def _check_conservation(codec: Codec, rows: int, columns: int) -> None:
    memory, n = codec.memory(rows, columns), rows * columns
    sent_N, input_N, out_N = np.zeros(n), np.zeros(n), np.empty(n, np.float32)
    for step in range(STEPS):
        grad_N = np.random.default_rng(step).standard_normal(n).astype(np.float32)
        input_N += grad_N
        frame = _encode(codec, grad_N, memory)
        if step % 3 == 2:
            codec.refund(frame, memory)
            continue
        codec.decode(frame, out_N)
        sent_N += out_N
    assert memory.residual_N is not None, f"{codec}: error feedback without a residual"
    lost = float(np.abs(sent_N + memory.residual_N - input_N).max(initial=0))
    assert lost < 1e-5 * STEPS, f"{codec}, {rows} x {columns}: sent + residual differs from the input by {lost:.1e}"
