"""Encoding and validation of parameter override frames, and detection of conflicting writes."""

from __future__ import annotations

from contextlib import suppress

import numpy as np
import pytest

from ps.compression.parameter_override_frames import (
    OVERRIDE_HEADER,
    OptimizerOverride,
    decode_overrides,
    encode_overrides,
    find_write_conflict,
)
from ps.errors import FrameError
from ps.keyspace import Keyspace, Options, Parameter

MEMBERS = 5
OVERRIDES = [
    OptimizerOverride("sgd:lr=1", 0.5),
    None,
    OptimizerOverride("adam:lr=1", 0.0, 2),
    OptimizerOverride("sgd:lr=1", 0.5),
    None,
]


@pytest.fixture(scope="module")
def keyspace() -> Keyspace:
    result = Keyspace()
    result.extend(
        [Parameter.from_array(f"p{position}", np.zeros(3, np.float32), Options()) for position in range(MEMBERS)]
    )
    return result


def test_optimizer_overrides_round_trip(keyspace: Keyspace) -> None:
    decoded: list[OptimizerOverride | None] = [None] * MEMBERS
    for positions, override in decode_overrides(keyspace.slices[0], encode_overrides(OVERRIDES)):
        for position in positions.tolist():
            decoded[position] = override
    assert decoded == OVERRIDES


def test_corrupt_frame_raises_only_frame_error(keyspace: Keyspace) -> None:
    rng, frame = np.random.default_rng(1), encode_overrides(OVERRIDES)
    for _ in range(1000):
        bad = frame[: rng.integers(len(frame) + 1)].copy() if rng.random() < 0.5 else frame.copy()
        positions = rng.integers(max(len(bad), 1), size=rng.integers(4))
        bad[positions[: len(bad)]] = rng.integers(256, size=len(positions[: len(bad)]))
        with suppress(FrameError):
            decode_overrides(keyspace.slices[0], bad)


@pytest.mark.parametrize(("lr", "owner"), [(-1.0, 0), (np.nan, 0), (np.inf, 0), (1.0, -1)])
def test_invalid_learning_rate_or_owner_is_rejected(keyspace: Keyspace, lr: float, owner: int) -> None:
    spec = b"sgd:lr=1"
    frame = np.ones(MEMBERS, "<u4").tobytes() + OVERRIDE_HEADER.pack(lr, owner, len(spec)) + spec
    with pytest.raises(FrameError, match="override: expected a finite learning rate >= 0 and an owner >= 0"):
        decode_overrides(keyspace.slices[0], np.frombuffer(frame, np.uint8))


def test_write_conflict_reports_both_workers_and_values() -> None:
    nan = np.nan
    written = [
        (0, np.array([1.0, nan])),
        (1, np.array([nan, 5.0])),
        (1, np.array([nan, 6.0])),
        (3, np.array([2.0, 6.0])),
    ]
    assert find_write_conflict(written[:3]) is None, "one worker may write twice"
    assert find_write_conflict(written) == ((0, 1.0), (3, 2.0))
