"""Portions of one pass: dealt once, then a second time to who is idle, and counted once."""

from __future__ import annotations

import math

from ps.controller.core.lbfgs.work_queue import Portions


def test_an_idle_worker_gets_what_another_has_long_had() -> None:
    portions = Portions(examples=5, rows=2)
    assert [portions.span(one) for one in range(portions.count)] == [(0, 2), (2, 4), (4, 5)]
    assert [portions.deal(rank, is_idle=False) for rank in (0, 1, 1, 1)] == [0, 1, 2, -1]
    assert [portions.deal(rank, is_idle=True) for rank in (1, 1, 2, 2, 0)] == [0, -1, 1, 2, -1]
    assert [portions.awaited(rank) for rank in (0, 1, 2)] == [1, 0, 0]


def test_the_first_answer_counts() -> None:
    portions = Portions(examples=2, rows=1)
    for rank, idle in ((0, False), (1, False), (1, True)):
        portions.deal(rank, idle)
    portions.done(0, 1.0)
    portions.done(0, 100.0)
    assert portions.loss is None
    portions.done(1, 2.0)
    assert portions.loss == 3.0


def test_what_a_lost_worker_had_is_dealt_next() -> None:
    portions = Portions(examples=9, rows=1)
    assert [portions.deal(rank, is_idle=False) for rank in (0, 1, 0)] == [0, 1, 2]
    portions.give_back(0)
    assert [portions.deal(1, is_idle=False) for _ in range(3)] == [0, 2, 3]


def test_a_loss_that_is_not_finite_ends_the_pass() -> None:
    portions = Portions(examples=9, rows=1)
    portions.deal(0, is_idle=False)
    portions.done(0, math.inf)
    assert portions.loss == math.inf
