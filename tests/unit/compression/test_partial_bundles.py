"""Encoding and validation of pushes that include only some of a bundle's parameters."""

from __future__ import annotations

import numpy as np
import pytest

from ps.compression import partial_slice_push
from ps.errors import FrameError
from ps.keyspace import Keyspace, Parameter, Slice
from ps.types import UInt8

SIZES = [3, 1, 0, 5, 2, 4, 1, 1, 6]  # nine members need a two-byte bitmap


def bundle(dtype: str = "float32") -> Slice:
    keyspace = Keyspace()
    keyspace.extend([Parameter(f"p{position}", (size,), dtype) for position, size in enumerate(SIZES)])
    [item] = keyspace.slices
    return item


@pytest.mark.parametrize("dtype", ["float32", "float64"])
@pytest.mark.parametrize("positions", [[0], [8], [1, 2, 3], [0, 2, 4, 6, 8], [2]])
def test_round_trip_preserves_positions_values_and_weights(dtype: str, positions: list[int]) -> None:
    item, size = bundle(dtype), sum(SIZES[position] for position in positions)
    values, weights = np.arange(size).astype(dtype), np.array(positions) + 0.5
    frame = partial_slice_push.encode(item, np.array(positions), values, weights)
    partial_slice_push.check(item, frame)
    out_positions, out_values, out_weights = partial_slice_push.decode(item, frame)
    assert (out_positions.tolist(), out_values.tolist(), out_weights.tolist()) == (
        positions,
        values.tolist(),
        weights.tolist(),
    )
    assert frame.nbytes == (size + len(positions)) * np.dtype(dtype).itemsize + 2


def test_element_indices_match_slice_layout() -> None:
    owners = np.concatenate([np.full(size, position) for position, size in enumerate(SIZES)])
    for positions in ([0], [3, 4], [1, 5, 8], [2], list(range(9))):
        expected = np.flatnonzero(np.isin(owners, positions))
        assert partial_slice_push.element_indices(bundle(), np.array(positions)).tolist() == expected.tolist()


def test_partial_bundles_are_detected_from_pushed_names() -> None:
    keyspace = Keyspace()
    keyspace.extend(
        [Parameter(name, shape, "float32") for name, shape in {"a": (2,), "big": (90, 90), "b": (3,)}.items()]
    )
    keyspace.extend([Parameter(name, (2,), "float32") for name in "cd"])
    partial = {
        slice_id: positions.tolist()
        for slice_id, positions in partial_slice_push.find_partial(keyspace, ["d", "b", "big", "a"]).items()
    }
    assert partial == {2: [1]}
    assert partial_slice_push.find_partial(keyspace, ["b", "a", "c", "d"]) == {}


VALID_FRAME = partial_slice_push.encode(bundle(), np.array([1, 4]), np.ones(3, np.float32), np.ones(2))


def corrupted(numbers: dict[int, float]) -> UInt8:
    frame = VALID_FRAME.copy()
    for position, number in numbers.items():
        frame[:-2].view(np.float32)[position] = number
    return frame


@pytest.mark.parametrize(
    ("frame", "field"),
    [
        (np.empty(0, np.uint8), "length"),
        (VALID_FRAME[:-1], "members"),
        (np.append(VALID_FRAME, np.uint8(0)), "length"),
        (np.concatenate((VALID_FRAME[:-1], np.array([1], np.uint8))), "members: expected bits for only 9 members"),
        (corrupted({0: np.nan}), "values"),
        (corrupted({2: np.inf}), "values"),
        (corrupted({3: 0.0}), "weights"),
        (corrupted({4: -1.0}), "weights"),
        (corrupted({4: np.nan}), "weights"),
    ],
)
def test_malformed_frame_is_rejected(frame: UInt8, field: str) -> None:
    partial_slice_push.check(bundle(), VALID_FRAME)
    with pytest.raises(FrameError, match=f"partial bundle frame: {field}"):
        partial_slice_push.check(bundle(), frame)


def test_partial_frame_for_single_parameter_slice_is_rejected() -> None:
    keyspace = Keyspace()
    keyspace.extend([Parameter("w", (90, 90), "float32")])
    with pytest.raises(FrameError, match="members: expected a slice of several parameters, got 1"):
        partial_slice_push.check(keyspace.slices[0], VALID_FRAME)
