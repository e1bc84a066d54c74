"""When rows are made and when they go."""

from __future__ import annotations

import json
from collections.abc import Iterator
from typing import Any

import numpy as np
import pytest

from ps.kernels.rows import mix
from ps.keyspace import Keyspace, Options
from ps.optim import optimizer
from ps.optim.base import Step
from ps.tables import snapshot
from ps.tables.bucket import Bucket
from ps.tables.rows import Table

ADD = optimizer("add")


def bucket(states: int = 0, **life: Any) -> Bucket:
    keyspace = Keyspace()
    keyspace.extend([Table(1, init="zeros", buckets=1, **life).parameter("t", Options())])
    return Bucket(keyspace.slices[0], states, 0)


def keys(ids: Any) -> np.ndarray:
    return np.sort(mix(np.asarray(ids, np.uint64)))


def push(one: Bucket, ids: Any, clock: int) -> None:
    one.reach(clock)
    key_U = keys(ids)
    one.step(ADD, key_U, np.ones(len(key_U), np.float32), Step(1.0))


def known(one: Bucket) -> set[int]:
    return set(one.taken()["keys"].tolist())


def days(seed: int) -> Iterator[tuple[int, np.ndarray]]:
    """Clock and ids of each push: the ids of a day are others than those of the day before."""
    rng = np.random.default_rng(seed)
    for clock in range(1, 400):
        yield clock, np.unique(rng.integers(0, 300, 100) + 10 * clock)


@pytest.mark.parametrize("ttl", [1, 7, 64, 100])
def test_a_row_goes_once_nobody_has_pushed_it_for_its_time(ttl: int) -> None:
    one, pushed = bucket(ttl=ttl), dict[int, int]()
    for clock, ids in days(ttl):
        push(one, ids, clock)
        pushed |= dict.fromkeys(keys(ids).tolist(), clock)
        here = known(one)
        assert here >= {key for key, last in pushed.items() if last >= clock - ttl}
        late = ttl // 8 + ttl // 64 + 1
        assert here <= {key for key, last in pushed.items() if last >= clock - ttl - late}
    assert one.life.gone >= len(pushed) - len(here)  # some came back


@pytest.mark.parametrize("most", [400, 5000])
def test_above_the_limit_the_oldest_rows_go(most: int) -> None:
    one, pushed = bucket(rows_max=most), dict[int, int]()
    for clock in range(60):
        ids = np.arange(most // 8) + clock * most // 10  # some come again
        push(one, ids, clock)
        pushed |= dict.fromkeys(keys(ids).tolist(), clock)
        here = known(one)
        assert len(here) == len(one) <= most
        assert len(here) >= min(len(pushed), most * 0.85)
        gone = [last for key, last in pushed.items() if key not in here]
        assert max(gone, default=-9) <= clock - 5, "what was pushed in the last clocks is young"
    assert one.life.gone > most


def test_rows_in_use_stay_though_another_worker_is_far_ahead() -> None:
    one = bucket(rows_max=1000)
    push(one, [0], 400)
    for clock in range(100):
        push(one, [*range(500), *range(1000 + 100 * clock, 1100 + 100 * clock)], clock)
        assert known(one) >= set(keys(range(500)).tolist())


def test_more_rows_at_once_than_the_limit_allows_leave_as_many_as_it_does() -> None:
    one = bucket(rows_max=100)
    push(one, range(5000), 1)
    assert 85 <= len(one) <= 100


def test_rows_stay_below_the_limit_however_they_spread() -> None:
    keyspace = Keyspace()
    keyspace.extend([Table(1, init="zeros", rows_max=10_000).parameter("t", Options())])
    key_U, buckets = keys(range(9_000)), [Bucket(item, 0, 0) for item in keyspace.slices]
    for which, one in enumerate(buckets):
        mine = key_U[key_U >> np.uint64(59) == which]
        one.step(ADD, mine, np.ones(len(mine), np.float32), Step(1.0))
    assert sum(map(len, buckets)) == 9_000


def test_commits_may_be_more_than_a_stamp_can_count() -> None:
    one = bucket(rows_max=1000, ttl=30)
    one.life.now = 2**32 - 50
    for clock in range(100):
        push(one, [*range(500), *range(1000 + 100 * clock, 1100 + 100 * clock)], clock)
        assert known(one) >= set(keys(range(500)).tolist())
    assert len(one) <= 1000


def test_a_row_is_made_by_the_step_that_admits_it() -> None:
    one, values = bucket(admit=3, rows_max=1000), np.empty(2, np.float32)
    for clock, expected in enumerate([[0, 0], [0, 0], [1, 0], [2, 0]]):
        push(one, [5], clock)
        one.read(mix(np.array([5, 6], np.uint64)), values)
        assert values.tolist() == expected
    assert len(one) == 1
    push(one, range(100, 5000), 9)
    assert len(one) == 1 and one._rows.waiting <= 1000, "ids that wait take memory, too"


def test_a_bucket_that_was_put_back_drops_the_same_rows() -> None:
    life = {"admit": 2, "ttl": 50, "rows_max": 900}
    one, other = bucket(1, **life), bucket(1, **life)
    for clock, ids in days(3):
        push(one, ids, clock)
        if clock == 200:
            other.put(one.taken(), json.loads(json.dumps(one.told())))
        elif clock > 200:
            push(other, ids, clock)
    assert one.contents() == other.contents() and one.life.gone > 1000


def test_one_sum_for_each_row_takes_the_mean_of_its_squares() -> None:
    keyspace = Keyspace()
    keyspace.extend([Table(4, init="zeros", buckets=1, rowwise=True).parameter("t", Options())])
    one, rng = Bucket(keyspace.slices[0], 1, 0), np.random.default_rng(0)
    key_U, w, total = keys([1, 2]), np.zeros((2, 4)), np.zeros((2, 1))
    for _ in range(5):
        grad = rng.standard_normal((2, 4)).astype(np.float32)
        one.step(optimizer("adagrad:lr=0.1"), key_U, grad.reshape(-1), Step(0.1))
        total += np.mean(grad.astype(float) ** 2, axis=1, keepdims=True)
        w -= 0.1 * grad / (np.sqrt(total) + 1e-10)
    arrays = one.taken()
    order = np.argsort(arrays["keys"])
    np.testing.assert_allclose(arrays["values"][order], w, rtol=1e-5)
    assert arrays["state/0"].shape == (2, 1)


@pytest.mark.parametrize("life", [{}, {"admit": 2, "ttl": 9, "rows_max": 900}])
def test_a_frozen_bucket_is_copied_while_it_changes(life: dict[str, int], monkeypatch: pytest.MonkeyPatch) -> None:
    """Some commits come before the first piece is copied, and some between two pieces."""
    monkeypatch.setattr(snapshot, "PIECE_ROWS", 50)
    one, expected, stream = bucket(1, **life), bucket(1, **life), days(4)
    for _ in range(20):
        push(one, (day := next(stream))[1], day[0])
    expected.put(one.taken(), one.told())
    rows = one.freeze()
    copied, entries = [], snapshot.entries

    def between(*of: Any) -> Any:
        copied.append(of)
        push(one, (day := next(stream))[1], day[0])
        return entries(*of)

    for _ in range(3):
        push(one, (day := next(stream))[1], day[0])
    monkeypatch.setattr(snapshot, "entries", between)
    other = bucket(1, **life)
    other.put(rows.arrays(), expected.told())
    monkeypatch.undo()
    assert len(copied) > 5 and other.contents() == expected.contents() != one.contents()
