"""Sums whose bits do not depend on who was first, and answers to what does not fit."""

from __future__ import annotations

import math
from typing import Any

import numpy as np
import pytest

from ps import wire
from ps.errors import PeerError
from ps.messages import POINT, VALUES, Combine, Combined, Counted, Gradients, Rejected, Term
from ps.server.lbfgs import PairwiseSum
from ps.sim.loop import JOB
from ps.transport.base import Message
from ps.types import CONTROLLER, Array, PeerId
from tests.unit.server.test_hostile_pushes import SHAPE, started

SIZE = math.prod(SHAPE) + 10_000  # of all that is trained


@pytest.mark.parametrize("count", [1, 2, 3, 7, 16, 21])
def test_a_sum_has_the_same_bits_in_any_order(count: int) -> None:
    rng = np.random.default_rng(count)
    parts = rng.standard_normal((count, 5)) * 10.0 ** rng.integers(-8, 8, (count, 1))
    sums = []
    for _ in range(4):
        total = PairwiseSum(count)
        for number in rng.permutation([*range(count), *range(count // 2)]).tolist():  # some come twice
            total.add(number, parts[number].copy())
        sums.append(total.total(5))
    assert len({one.tobytes() for one in sums}) == 1
    np.testing.assert_allclose(sums[0], [math.fsum(column) for column in parts.T], rtol=1e-9)


def test_a_late_part_keeps_few_others_waiting() -> None:
    total = PairwiseSum(1024)
    for number in range(1024):
        if number != 300:
            total.add(number, np.ones(1))
    assert len(total._parts) == 10
    with pytest.raises(PeerError, match="portion: expected a number below 1024, got 1024"):
        total.add(1024, np.ones(1))


def test_what_does_not_fit_is_refused_and_the_server_lives() -> None:
    server, said = started()
    server._vectors._outbox = server._outbox

    def answer(sender: PeerId, body: Any, *buffers: Array) -> Any:
        server.receive(sender, Message(wire.encode(JOB, body), buffers), 1.0)
        return said[-1]

    def refused(sender: PeerId, body: Any, *buffers: Array) -> str:
        got = answer(sender, body, *buffers)
        assert isinstance(got, Rejected)
        return got.reason

    worker, ones = PeerId("worker:0"), np.ones(SIZE, np.float32)
    begin = Combine(1, 1, 2, (Term(POINT, 2.0, VALUES),), [POINT], [POINT])
    assert answer(CONTROLLER, begin) == Combined(0, 1, (4.0 * SIZE,))
    assert "vector 9: expected one that was made" in refused(CONTROLLER, Combine(2, 0, 0, (), [9], [POINT]))
    assert "portion: expected a number below 2, got 2" in refused(worker, Gradients(1, 2), ones)
    assert f"expected one buffer of {4 * SIZE} bytes, got []" in refused(worker, Gradients(1, 0))
    assert "expected finite numbers, got NaN or Inf" in refused(worker, Gradients(1, 0), ones * np.nan)
    assert answer(worker, Gradients(1, 0), ones) == Counted(1, 0)
