"""Row admission, eviction and snapshots in a table bucket."""

from __future__ import annotations

import json
from collections.abc import Iterator
from typing import Any

import numpy as np
import pytest

from ps.kernels.embedding_rows import mix
from ps.keyspace import Keyspace, Options
from ps.optim import optimizer
from ps.optim.base import Step
from ps.tables import snapshot
from ps.tables.bucket import TableBucket
from ps.tables.worker_table_api import Table

ADD = optimizer("add")


def make_bucket(states: int = 0, **options: Any) -> TableBucket:
    keyspace = Keyspace()
    keyspace.extend([Table(1, init="zeros", buckets=1, **options).parameter("t", Options())])
    return TableBucket(keyspace.slices[0], states, 0)


def keys(ids: Any) -> np.ndarray:
    return np.sort(mix(np.asarray(ids, np.uint64)))


def push(bucket: TableBucket, ids: Any, clock: int) -> None:
    bucket.begin_commit(clock)
    key_U = keys(ids)
    bucket.step(ADD, key_U, np.ones(len(key_U), np.float32), Step(1.0))


def stored_keys(bucket: TableBucket) -> set[int]:
    return set(bucket.to_arrays()["keys"].tolist())


def drifting_ids(seed: int) -> Iterator[tuple[int, np.ndarray]]:
    """Yield (clock, ids) for a stream of pushes whose ids drift over time."""
    rng = np.random.default_rng(seed)
    for clock in range(1, 400):
        yield clock, np.unique(rng.integers(0, 300, 100) + 10 * clock)


@pytest.mark.parametrize("ttl", [1, 7, 64, 100])
def test_row_is_evicted_after_ttl(ttl: int) -> None:
    bucket, pushed = make_bucket(ttl=ttl), dict[int, int]()
    for clock, ids in drifting_ids(ttl):
        push(bucket, ids, clock)
        pushed |= dict.fromkeys(keys(ids).tolist(), clock)
        stored = stored_keys(bucket)
        assert stored >= {key for key, last in pushed.items() if last >= clock - ttl}
        late = ttl // 8 + ttl // 64 + 1
        assert stored <= {key for key, last in pushed.items() if last >= clock - ttl - late}
    assert bucket.evictor.evicted >= len(pushed) - len(stored)  # some ids were evicted more than once


@pytest.mark.parametrize("limit", [400, 5000])
def test_oldest_rows_are_evicted_above_limit(limit: int) -> None:
    bucket, pushed = make_bucket(rows_max=limit), dict[int, int]()
    for clock in range(60):
        ids = np.arange(limit // 8) + clock * limit // 10  # overlaps with the previous clock
        push(bucket, ids, clock)
        pushed |= dict.fromkeys(keys(ids).tolist(), clock)
        stored = stored_keys(bucket)
        assert len(stored) == len(bucket) <= limit
        assert len(stored) >= min(len(pushed), limit * 0.85)
        evicted_clocks = [last for key, last in pushed.items() if key not in stored]
        assert max(evicted_clocks, default=-9) <= clock - 5, "recently pushed rows must stay"
    assert bucket.evictor.evicted > limit


def test_active_rows_survive_when_another_worker_is_far_ahead() -> None:
    bucket = make_bucket(rows_max=1000)
    push(bucket, [0], 400)
    for clock in range(100):
        push(bucket, [*range(500), *range(1000 + 100 * clock, 1100 + 100 * clock)], clock)
        assert stored_keys(bucket) >= set(keys(range(500)).tolist())


def test_oversized_push_is_trimmed_to_limit() -> None:
    bucket = make_bucket(rows_max=100)
    push(bucket, range(5000), 1)
    assert 85 <= len(bucket) <= 100


def test_uneven_buckets_evict_nothing_below_table_limit() -> None:
    keyspace = Keyspace()
    keyspace.extend([Table(1, init="zeros", rows_max=10_000).parameter("t", Options())])
    key_U, buckets = keys(range(9_000)), [TableBucket(item, 0, 0) for item in keyspace.slices]
    for index, bucket in enumerate(buckets):
        bucket_keys = key_U[key_U >> np.uint64(59) == index]
        bucket.step(ADD, bucket_keys, np.ones(len(bucket_keys), np.float32), Step(1.0))
    assert sum(map(len, buckets)) == 9_000


def test_eviction_survives_stamp_wraparound() -> None:
    bucket = make_bucket(rows_max=1000, ttl=30)
    bucket.evictor.commit_count = 2**32 - 50
    for clock in range(100):
        push(bucket, [*range(500), *range(1000 + 100 * clock, 1100 + 100 * clock)], clock)
        assert stored_keys(bucket) >= set(keys(range(500)).tolist())
    assert len(bucket) <= 1000


def test_row_is_created_by_admitting_step() -> None:
    bucket, values = make_bucket(admit=3, rows_max=1000), np.empty(2, np.float32)
    for clock, expected in enumerate([[0, 0], [0, 0], [1, 0], [2, 0]]):
        push(bucket, [5], clock)
        bucket.read(mix(np.array([5, 6], np.uint64)), values)
        assert values.tolist() == expected
    assert len(bucket) == 1
    push(bucket, range(100, 5000), 9)
    assert len(bucket) == 1 and bucket._rows.waiting <= 1000, "the limit also applies to unadmitted ids"


def test_restored_bucket_evicts_same_rows() -> None:
    options = {"admit": 2, "ttl": 50, "rows_max": 900}
    bucket, restored = make_bucket(1, **options), make_bucket(1, **options)
    for clock, ids in drifting_ids(3):
        push(bucket, ids, clock)
        if clock == 200:
            restored.restore(bucket.to_arrays(), json.loads(json.dumps(bucket.metadata())))
        elif clock > 200:
            push(restored, ids, clock)
    assert bucket.canonical_bytes() == restored.canonical_bytes() and bucket.evictor.evicted > 1000


def test_rowwise_adagrad_accumulates_mean_square() -> None:
    keyspace = Keyspace()
    keyspace.extend([Table(4, init="zeros", buckets=1, rowwise=True).parameter("t", Options())])
    bucket, rng = TableBucket(keyspace.slices[0], 1, 0), np.random.default_rng(0)
    key_U, w, total = keys([1, 2]), np.zeros((2, 4)), np.zeros((2, 1))
    for _ in range(5):
        grad = rng.standard_normal((2, 4)).astype(np.float32)
        bucket.step(optimizer("adagrad:lr=0.1"), key_U, grad.reshape(-1), Step(0.1))
        total += np.mean(grad.astype(float) ** 2, axis=1, keepdims=True)
        w -= 0.1 * grad / (np.sqrt(total) + 1e-10)
    arrays = bucket.to_arrays()
    order = np.argsort(arrays["keys"])
    np.testing.assert_allclose(arrays["values"][order], w, rtol=1e-5)
    assert arrays["state/0"].shape == (2, 1)


@pytest.mark.parametrize("options", [{}, {"admit": 2, "ttl": 9, "rows_max": 900}])
def test_snapshot_is_consistent_during_commits(options: dict[str, int], monkeypatch: pytest.MonkeyPatch) -> None:
    """Commits arrive both before the copy starts and between its key ranges."""
    monkeypatch.setattr(snapshot, "COPY_BATCH_ROWS", 50)
    bucket, expected, stream = make_bucket(1, **options), make_bucket(1, **options), drifting_ids(4)
    for _ in range(20):
        push(bucket, (batch := next(stream))[1], batch[0])
    expected.restore(bucket.to_arrays(), bucket.metadata())
    rows = bucket.snapshot()
    copied, entries = [], snapshot.entries

    def commit_then_scan(*args: Any) -> Any:
        copied.append(args)
        push(bucket, (batch := next(stream))[1], batch[0])
        return entries(*args)

    for _ in range(3):
        push(bucket, (batch := next(stream))[1], batch[0])
    monkeypatch.setattr(snapshot, "entries", commit_then_scan)
    restored = make_bucket(1, **options)
    restored.restore(rows.arrays(), expected.metadata())
    monkeypatch.undo()
    assert len(copied) > 5 and restored.canonical_bytes() == expected.canonical_bytes() != bucket.canonical_bytes()
