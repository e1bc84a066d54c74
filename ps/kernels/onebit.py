"""Kernels of the `onebit` and `sign` codecs. See `ps.kernels.quantization_groups` for the shape suffixes."""

from __future__ import annotations

from collections.abc import Sequence

import numpy as np

from ps.kernels.quantization_groups import add_residual, lane_sums, residual_range, round_to_float32, select, tiles
from ps.types import Array, Bool, Float32, UInt8


def words(group: int) -> int:
    """Return the number of 32-bit words needed to store one bit per element of a group."""
    return -(-group // 32)


@np.errstate(all="ignore")
def onebit_encode(
    grad_N: Float32, residual_N: Float32 | None, group: int, mean_threshold: bool, records: UInt8
) -> None:
    """Quantize c = grad + residual to one bit per element and two levels per group.

    The bit is b = (c >= threshold), where the threshold is 0 or float32(lane_sums(c) / count). Level v_b is the mean of
    the elements with bit b, float32(lane_sums(masked c) / count), or 0 if there are none. Sets residual = c - v_b.

    Shapes: grad, residual (n,); records (ceil(n / group) * (8 + 4 * words(group)),), each f32 v0, f32 v1, bits.
    """
    record_C = records.reshape(-1, 8 + 4 * words(group))
    for span, groups in tiles(grad_N.size, group):
        record = record_C[groups]
        c_CR = add_residual(grad_N[span], residual_range(residual_N, span)).reshape(len(record), -1)
        bit_CR = c_CR >= (_mean(c_CR)[:, None] if mean_threshold else np.float32(0))
        ones_C = np.add.reduce(bit_CR.view(np.uint8), axis=1, dtype=np.uint32)
        high_C = _mean(c_CR * bit_CR, ones_C)
        low_C = _mean(c_CR * ~bit_CR, c_CR.shape[1] - ones_C)
        _float_field(record, 0)[:] = low_C[:, None]
        _float_field(record, 4)[:] = high_C[:, None]
        _pack_bits(record[:, 8:], bit_CR)
        if residual_N is not None:
            c_CR -= select(bit_CR, low_C, high_C)


@np.errstate(all="ignore")
def onebit_decode_add(records: UInt8, group: int, out_N: Float32, weight: float) -> None:
    """Decode the output of `onebit_encode` and accumulate it: out += float32(weight) * v_b."""
    record_C = records.reshape(-1, 8 + 4 * words(group))
    for span, groups in tiles(out_N.size, group):
        record = record_C[groups]
        level_C2 = np.float32(weight) * _float_field(record, 0, 2)
        bit_CR = _unpack_bits(record[:, 8:], (span.stop - span.start) // len(record))
        out_N[span] += select(bit_CR, level_C2[:, 0], level_C2[:, 1]).reshape(-1)


@np.errstate(all="ignore")
def onebit_mean(records: Sequence[UInt8], weights: Sequence[float], total: float, group: int, out_N: Float32) -> None:
    """Decode several 1-bit frames into their weighted mean: out = sum(float32(w_i) * decoded_i) / float32(total).

    The sum starts from +0 and runs in the given order, and each operation rounds once. The native kernel writes `out`
    once and never reads it.
    """
    out_N.fill(0.0)
    for frame, weight in zip(records, weights, strict=True):
        onebit_decode_add(frame, group, out_N, weight)
    np.divide(out_N, np.float32(total), out=out_N)


@np.errstate(all="ignore")
def onebit_move(w_N: Float32, view_N: Float32, group: int, mean_threshold: bool, records: UInt8) -> bool:
    """Encode w - view into `records` without a residual, and add the decoded difference to the view.

    The native kernel reads both arrays from memory once. Shapes: w, view (n,); records as in `onebit_encode`.

    Returns:
        False if w - view contains NaN or Inf. The view and `records` are then partially written and invalid.
    """
    record_C = records.reshape(-1, 8 + 4 * words(group))
    for span, groups in tiles(w_N.size, group):
        delta_B, tile_records = w_N[span] - view_N[span], record_C[groups].reshape(-1)
        onebit_encode(delta_B, None, group, mean_threshold, tile_records)
        if not onebit_finite(tile_records, group):  # a level is finite if and only if all its elements are
            return False
        onebit_decode_add(tile_records, group, view_N[span], 1.0)
    return True


def onebit_finite(records: UInt8, group: int) -> bool:
    """Return whether all levels v0 and v1 in the output of `onebit_encode` are finite."""
    return bool(np.isfinite(_float_field(records.reshape(-1, 8 + 4 * words(group)), 0, 2)).all())


@np.errstate(all="ignore")
def sign_encode(grad_N: Float32, residual_N: Float32 | None, group: int, records: UInt8) -> None:
    """Quantize c = grad + residual to its signs and one scale per group.

    b = (c >= 0); scale = float32(lane_sums(|c|) / count); residual = c - (scale if b else -scale).

    Shapes: grad, residual (n,); records (ceil(n / group) * (4 + 4 * words(group)),), each f32 scale, bits.
    """
    record_C = records.reshape(-1, 4 + 4 * words(group))
    for span, groups in tiles(grad_N.size, group):
        record = record_C[groups]
        c_CR = add_residual(grad_N[span], residual_range(residual_N, span)).reshape(len(record), -1)
        bit_CR = c_CR >= np.float32(0)
        scale_C = _mean(np.abs(c_CR))
        _float_field(record, 0)[:] = scale_C[:, None]
        _pack_bits(record[:, 4:], bit_CR)
        if residual_N is not None:
            c_CR -= select(bit_CR, -scale_C, scale_C)


@np.errstate(all="ignore")
def sign_decode_add(records: UInt8, group: int, out_N: Float32, weight: float) -> None:
    """Decode the output of `sign_encode` and accumulate it: out += float32(weight) * (scale if b else -scale)."""
    record_C = records.reshape(-1, 4 + 4 * words(group))
    for span, groups in tiles(out_N.size, group):
        record = record_C[groups]
        scale_C = np.float32(weight) * _float_field(record, 0)[:, 0]
        bit_CR = _unpack_bits(record[:, 4:], (span.stop - span.start) // len(record))
        out_N[span] += select(bit_CR, -scale_C, scale_C).reshape(-1)


def _mean(x_CR: Float32, count_C: Array | None = None) -> Float32:
    count = x_CR.shape[1] if count_C is None else np.maximum(count_C, 1)
    return round_to_float32(lane_sums(x_CR) / count)


def _float_field(record: UInt8, offset: int, count: int = 1) -> Float32:
    return record[:, offset : offset + 4 * count].view(np.float32)


def _pack_bits(field: UInt8, bit_CR: Bool) -> None:
    packed = np.packbits(bit_CR, axis=1, bitorder="little")
    field[:, : packed.shape[1]] = packed
    field[:, packed.shape[1] :] = 0


def _unpack_bits(field: UInt8, length: int) -> UInt8:
    return np.unpackbits(field, axis=1, count=length, bitorder="little")
