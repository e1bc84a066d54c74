"""Tests that an encoder restored from its saved state produces identical frames."""

from __future__ import annotations

import numpy as np
import pytest

from ps.buffer_pool import Buffer, Pool
from ps.compression import factors
from ps.compression.factors import Factors
from ps.config import RunConfig
from ps.keyspace import Keyspace, Parameter
from ps.types import Float32
from ps.worker.encoding.encoder import EncodedFrame, Encoder
from tests.state_round_trip import checkpoint_round_trip

SHAPE, SLICE, LR = (64, 32), 0, 0.5


def normal(seed: int, *shape: int) -> Float32:
    return np.random.default_rng(seed).standard_normal(shape).astype(np.float32)


def make_encoder(codec: str) -> Encoder:
    keyspace = Keyspace()
    keyspace.extend([Parameter.from_array("w", np.zeros(SHAPE, np.float32))])
    return Encoder(keyspace, RunConfig(push_compression=codec).codecs(), Pool(), seed=1)


def encode_gradient(encoder: Encoder, clock: int) -> EncodedFrame:
    return encoder.pack(SLICE, Buffer(encoder.pool, normal(clock, *SHAPE).ravel(), lent=True), clock, LR)


@pytest.mark.parametrize("codec", ["onebit:min_elements=0", "powersgd:min_elements=0", "none:error_feedback=true"])
@pytest.mark.parametrize("rejected", [False, True])
def test_restored_encoder_is_bitwise_identical(codec: str, rejected: bool) -> None:
    """The state also records a rejected factored frame, which forces the next push to be dense."""
    original = make_encoder(codec)
    encode_gradient(original, 0)
    if rejected:
        grad = Factors(normal(8, 4, SHAPE[0]), normal(9, 4, SHAPE[1]))
        original.refund(SLICE, original.pack_factors(SLICE, grad, factors.shared_buffer(grad)), LR)
    restored = make_encoder(codec)
    restored.load_state(checkpoint_round_trip(original.state()))
    for clock in (1, 2, 3):
        expected, actual = encode_gradient(original, clock), encode_gradient(restored, clock)
        assert expected.codec == actual.codec
        assert expected.frame.data.tobytes() == actual.frame.data.tobytes()
