"""Frames for parameter overrides: per-parameter optimizer settings, and values written by the training script.

Both are sent as pushes with weight 0. They are therefore retransmitted if lost, and reach every server, follower and
recording exactly once and in order with the gradients.
"""

from __future__ import annotations

import math
import struct
from collections.abc import Sequence
from functools import lru_cache
from typing import NamedTuple, NoReturn

import numpy as np

from ps.errors import ConfigError, FrameError
from ps.keyspace import Slice
from ps.messages.codec_ids import OPTIMIZER_OVERRIDE
from ps.optim import optimizer
from ps.optim.base import Optimizer
from ps.types import Array, Float, Int64, UInt8

SPEC_BYTES_MAX = 4 << 10
OVERRIDE_HEADER = struct.Struct("<dqI")  # precedes each optimizer spec: learning rate, owner, spec length


def check(item: Slice, codec: int, frame: UInt8) -> None:
    """Raise FrameError unless `frame` is a valid override of the kind `codec` for this slice."""
    if codec == OPTIMIZER_OVERRIDE:
        decode_overrides(item, frame)
    else:
        check_written(item, frame)


class OptimizerOverride(NamedTuple):
    """An optimizer spec and learning rate that replace the run's for some parameters.

    `owner` identifies which of the script's optimizers manages the parameters; see `Client.step_by`.
    """

    spec: str
    lr: float
    owner: int = 0

    @property
    def optimizer(self) -> Optimizer:
        return _build_optimizer(self.spec)


@lru_cache(4096)
def _build_optimizer(spec: str) -> Optimizer:
    """Build an optimizer. Raises ConfigError if the spec is invalid or cannot apply to individual parameters."""
    instance = optimizer(spec)
    if instance.needs_base or instance.PER_CLOCK or instance.TAKES != "mean":
        raise ConfigError(
            f"optimizer: {spec!r} cannot be set per parameter, because its update is not based on the mean gradient "
            "alone. Set it for the whole run with --optimizer."
        )
    return instance


# ---- optimizer overrides ----


def encode_overrides(override_M: Sequence[OptimizerOverride | None]) -> UInt8:
    """Encode an optimizer override, or None for no change, for each parameter in a slice.

    The frame holds a u32 per parameter, followed by the distinct overrides. Each u32 is a 1-based index into them, or 0
    for None.
    """
    overrides = [override for override in dict.fromkeys(override_M) if override is not None]
    number_of = {None: 0} | {override: number for number, override in enumerate(overrides, 1)}
    parts = [np.array([number_of[override] for override in override_M], "<u4").tobytes()]
    for override in overrides:
        spec = override.spec.encode()
        parts += OVERRIDE_HEADER.pack(override.lr, override.owner, len(spec)), spec
    return np.frombuffer(b"".join(parts), np.uint8)


def decode_overrides(item: Slice, frame: UInt8) -> list[tuple[Int64, OptimizerOverride]]:
    """Decode a frame into (parameter positions in the slice, override) pairs, or raise FrameError."""
    members = len(item.pieces)
    if frame.nbytes < (begin := 4 * members):
        _reject("optimizer overrides", f"at least {begin} bytes", frame.nbytes)
    number_M, rest, overrides = (
        frame[:begin].view("<u4"),
        memoryview(frame[begin:].tobytes()),
        list[OptimizerOverride](),
    )
    while rest and len(overrides) < members:
        override, rest = _parse_override(rest)
        overrides.append(override)
    if rest or number_M.max(initial=0) != len(overrides):
        _reject(
            "optimizer overrides",
            f"at most {members}, all referenced",
            f"{len(overrides)} and {len(rest)} trailing bytes",
        )
    return [(np.flatnonzero(number_M == number), override) for number, override in enumerate(overrides, 1)]


def _parse_override(rest: memoryview) -> tuple[OptimizerOverride, memoryview]:
    """Parse one optimizer override and return it with the remaining bytes."""
    if len(rest) < OVERRIDE_HEADER.size:
        _reject("optimizer override", f"at least {OVERRIDE_HEADER.size} bytes", len(rest))
    lr, owner, size = OVERRIDE_HEADER.unpack_from(rest)
    if not size <= min(SPEC_BYTES_MAX, len(rest) - OVERRIDE_HEADER.size):
        _reject("optimizer override", f"a complete spec of at most {SPEC_BYTES_MAX} bytes", size)
    if not (math.isfinite(lr) and min(lr, owner) >= 0):
        _reject("optimizer override", "a finite learning rate >= 0 and an owner >= 0", f"{lr} and {owner}")
    end = OVERRIDE_HEADER.size + size
    try:
        override = OptimizerOverride(str(rest[OVERRIDE_HEADER.size : end], "utf-8"), lr, owner)
        override.optimizer  # noqa: B018
    except (ConfigError, UnicodeDecodeError) as error:
        raise FrameError(f"optimizer override: {error}") from None
    return override, rest[end:]


# ---- written values -------------------------------------------------------------------------------------------------


def check_written(item: Slice, frame: Array) -> None:
    """Raise FrameError unless `frame` has the slice's size and contains no Inf. NaN marks an unwritten element."""
    if frame.nbytes != item.nbytes:
        _reject("written values", f"{item.nbytes} bytes", frame.nbytes)
    if np.isinf(frame.view(item.dtype)).any():
        _reject("written values", "finite numbers, and NaN where nothing was written", "Inf")


def apply_written(written_N: Float, out_N: Float) -> None:
    """Copy the written (non-NaN) elements into `out_N`."""
    np.copyto(out_N, written_N, where=~np.isnan(written_N))


def find_write_conflict(written: Sequence[tuple[int, Float]]) -> tuple[tuple[int, float], tuple[int, float]] | None:
    """Find two workers that wrote different values to the same element.

    Args:
        written: (rank, values written to one slice) pairs, with NaN for unwritten elements.

    Returns:
        The (rank, value) of both workers for the first conflict, or None if there is no conflict.
    """
    if len(written) < 2:
        return None
    merged_N, writer_N = np.full_like(written[0][1], np.nan), np.full(len(written[0][1]), -1)
    for worker, written_N in written:
        is_written_N = ~np.isnan(written_N)
        differs_N = is_written_N & (merged_N != written_N) & (writer_N != worker) & (writer_N >= 0)
        if differs_N.any():
            index = int(np.argmax(differs_N))
            return (int(writer_N[index]), float(merged_N[index])), (worker, float(written_N[index]))
        apply_written(written_N, merged_N)
        writer_N[is_written_N] = worker
    return None


def _reject(field: str, expected: object, got: object) -> NoReturn:
    raise FrameError(f"{field}: expected {expected}, got {got}")
