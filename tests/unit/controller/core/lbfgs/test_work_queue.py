"""Assignment of L-BFGS work items: idle workers get backup copies, and each item counts once."""

from __future__ import annotations

import math

from ps.controller.core.lbfgs.work_queue import WorkQueue


def test_idle_worker_backs_up_oldest_item() -> None:
    queue = WorkQueue(examples=5, rows=2)
    assert [queue.span(item) for item in range(queue.count)] == [(0, 2), (2, 4), (4, 5)]
    assert [queue.assign(rank, is_idle=False) for rank in (0, 1, 1, 1)] == [0, 1, 2, -1]
    assert [queue.assign(rank, is_idle=True) for rank in (1, 1, 2, 2, 0)] == [0, -1, 1, 2, -1]
    assert [queue.awaited_rank(rank) for rank in (0, 1, 2)] == [1, 0, 0]


def test_first_result_wins() -> None:
    queue = WorkQueue(examples=2, rows=1)
    for rank, idle in ((0, False), (1, False), (1, True)):
        queue.assign(rank, idle)
    queue.complete(0, 1.0)
    queue.complete(0, 100.0)
    assert queue.loss is None
    queue.complete(1, 2.0)
    assert queue.loss == 3.0


def test_items_of_lost_worker_are_reassigned_first() -> None:
    queue = WorkQueue(examples=9, rows=1)
    assert [queue.assign(rank, is_idle=False) for rank in (0, 1, 0)] == [0, 1, 2]
    queue.release(0)
    assert [queue.assign(1, is_idle=False) for _ in range(3)] == [0, 2, 3]


def test_infinite_loss_ends_pass() -> None:
    queue = WorkQueue(examples=9, rows=1)
    queue.assign(0, is_idle=False)
    queue.complete(0, math.inf)
    assert queue.loss == math.inf
