"""Serialization and validation of step descriptors."""

from __future__ import annotations

import struct

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st

from ps.compression.factor_commit_frame import StepDescriptor, Summand, decode, descriptor_bytes, encode
from ps.errors import FrameError
from ps.optim.base import Step

REAL = st.floats(allow_nan=False)
NUMBER = st.integers(0, 2**32 - 1)
SUMMANDS = st.lists(st.builds(Summand, NUMBER, NUMBER, st.integers(0, 2**64 - 1), REAL), max_size=5)


@given(summands=SUMMANDS, total=REAL, lr=REAL, decay=REAL, number=NUMBER, spec=st.text(max_size=20))
def test_descriptor_round_trips(
    summands: list[Summand], total: float, lr: float, decay: float, number: int, spec: str
) -> None:
    descriptor = StepDescriptor(summands, total, Step(lr, decay, number), spec)
    frame = encode(descriptor)
    assert decode(frame) == descriptor
    assert (
        frame.nbytes
        == descriptor_bytes(len(summands), len(spec.encode()))
        == 40 + 24 * len(summands) + len(spec.encode())
    )


@pytest.mark.parametrize(
    ("offset", "patch", "text"),
    [
        (0, b"\x01", "codec: expected 11, got 1"),
        (1, b"\x02", "version: expected 1, got 2"),
        (2, b"\x01", "length: expected 89, got 88"),
        (4, struct.pack("<I", 2**32 - 1), "length: expected 103079215120, got 88"),
    ],
)
def test_invalid_header_field_is_named_in_error(offset: int, patch: bytes, text: str) -> None:
    frame = encode(StepDescriptor([Summand(0, 1, 1, 1.0), Summand(1, 1, 1, 1.0)], 2.0, Step(0.1))).copy()
    frame[offset : offset + len(patch)] = np.frombuffer(patch, np.uint8)
    with pytest.raises(FrameError, match=text):
        decode(frame)


def test_truncated_descriptor_is_rejected() -> None:
    with pytest.raises(FrameError, match="length: expected at least 40, got 3"):
        decode(np.zeros(3, np.uint8))
