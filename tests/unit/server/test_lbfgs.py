"""Server-side L-BFGS: order-independent gradient sums and rejection of invalid messages."""

from __future__ import annotations

import math
from typing import Any

import numpy as np
import pytest

from ps import wire
from ps.errors import PeerError
from ps.messages import POINT, VALUES, CombineVectors, DotProducts, GradientsAck, Rejected, Term, WorkGradients
from ps.server.lbfgs import PairwiseSum
from ps.sim.simulator import JOB
from ps.transport.base import Message
from ps.types import CONTROLLER, Array, PeerId
from tests.unit.server.test_payload_validation import SHAPE, start_server

SIZE = math.prod(SHAPE) + 10_000  # total trainable elements


@pytest.mark.parametrize("count", [1, 2, 3, 7, 16, 21])
def test_sum_is_bitwise_independent_of_arrival_order(count: int) -> None:
    rng = np.random.default_rng(count)
    vectors = rng.standard_normal((count, 5)) * 10.0 ** rng.integers(-8, 8, (count, 1))
    sums = []
    for _ in range(4):
        total = PairwiseSum(count)
        for number in rng.permutation([*range(count), *range(count // 2)]).tolist():  # includes duplicates
            total.add(number, vectors[number].copy())
        sums.append(total.total(5))
    assert len({result.tobytes() for result in sums}) == 1
    np.testing.assert_allclose(sums[0], [math.fsum(column) for column in vectors.T], rtol=1e-9)


def test_late_vector_retains_logarithmically_many_partial_sums() -> None:
    total = PairwiseSum(1024)
    for number in range(1024):
        if number != 300:
            total.add(number, np.ones(1))
    assert len(total._partial_sums) == 10
    with pytest.raises(PeerError, match="work item: expected a number below 1024, got 1024"):
        total.add(1024, np.ones(1))


def test_invalid_messages_are_rejected_and_server_continues() -> None:
    server, replies = start_server()
    server._lbfgs._outbox = server._outbox

    def request(sender: PeerId, body: Any, *buffers: Array) -> Any:
        server.receive(sender, Message(wire.encode(JOB, body), buffers), 1.0)
        return replies[-1]

    def rejection(sender: PeerId, body: Any, *buffers: Array) -> str:
        reply = request(sender, body, *buffers)
        assert isinstance(reply, Rejected)
        return reply.reason

    worker, ones = PeerId("worker:0"), np.ones(SIZE, np.float32)
    begin = CombineVectors(1, 1, 2, (Term(POINT, 2.0, VALUES),), [POINT], [POINT])
    assert request(CONTROLLER, begin) == DotProducts(0, 1, (4.0 * SIZE,))
    assert "vector 9 does not exist" in rejection(CONTROLLER, CombineVectors(2, 0, 0, (), [9], [POINT]))
    assert "work item: expected a number below 2, got 2" in rejection(worker, WorkGradients(1, 2), ones)
    assert f"expected one buffer of {4 * SIZE} bytes, got []" in rejection(worker, WorkGradients(1, 0))
    assert "expected finite numbers, got NaN or Inf" in rejection(worker, WorkGradients(1, 0), ones * np.nan)
    assert request(worker, WorkGradients(1, 0), ones) == GradientsAck(1, 0)
