"""The native and reference embedding row stores behave identically."""

from __future__ import annotations

import numpy as np
import pytest

from ps.kernels import dispatch, embedding_rows
from ps.kernels.embedding_rows import NONE, WAITING, RowStore, mix

native = dispatch._native
STORE_CLASSES = [RowStore] if native is None else [RowStore, native.Rows]
EXTREME_KEYS = np.array([0, 2**64 - 1, 2**64 - 2, 1], np.uint64)


def random_keys(rng: np.random.Generator, id_limit: int) -> embedding_rows.UInt64:
    """Return a random number of distinct ascending keys, always including the extreme values."""
    ids = rng.integers(0, id_limit, rng.integers(0, 9000), dtype=np.uint64)
    return np.unique(np.concatenate((mix(ids), EXTREME_KEYS)))


def export_entries(store: RowStore, first: int = 0, last: int = 2**64 - 1) -> dict[int, tuple[object, ...]]:
    """Return key -> (row number or WAITING + count, stamp) for all keys in [first, last]."""
    count = store.entries(first, last, np.empty(0, np.uint64), *np.empty((2, 0), np.uint32))
    key_E, (number_E, stamp_E) = np.empty(count, np.uint64), np.empty((2, count), np.uint32)
    assert store.entries(first, last, key_E, number_E, stamp_E) == count
    entries = {}
    for key, number, stamp in zip(key_E.tolist(), number_E, stamp_E.tolist(), strict=True):
        entries[key] = int(number), stamp
    return entries


@pytest.mark.skipif(native is None, reason="the native kernels are not built: `make native`")
@pytest.mark.parametrize(("widths", "admit"), [([1, 1], 1), ([16, 16], 1), ([5, 1], 3), ([4], 2)])
def test_native_store_matches_reference_under_random_operations(widths: list[int], admit: int) -> None:
    """Inserts and evicts about 100,000 keys, enough to split the native index several times."""
    rng = np.random.default_rng(sum(widths))
    stores = native.Rows(widths, 0), RowStore(widths, 0)
    peak_keys = 0
    for step in range(80):
        key_U = random_keys(rng, 1 << (6 + step % 18))
        row_numbers = np.empty((2, len(key_U)), np.uint32)
        grad = rng.standard_normal((len(key_U), widths[0])).astype(np.float32).reshape(-1)
        evicted, outputs = key_U[rng.random(len(key_U)) < 0.5], []
        for store, number_U in zip(stores, row_numbers, strict=True):
            created = np.zeros(len(key_U), np.uint32)
            outputs.append([created[: store.open(key_U, step, admit, number_U, created)].tobytes()])
            if step % 3 == 0:
                store.sgd(number_U, grad, 0.1)
            elif step % 3 == 1:
                store.add(number_U, grad)
            elif len(widths) > 1:
                store.adagrad(number_U, grad, 0.1, 1e-8)
            for array, width in enumerate(widths):
                store.gather(array, number_U, out := np.zeros(len(key_U) * width, np.float32))
                outputs[-1].append(out.tobytes())
            if step % 7 == 6:
                store.drop(evicted)
            out, missing = np.zeros(len(key_U) * widths[0], np.float32), np.zeros(len(key_U), np.uint32)
            lookup = np.zeros((2, len(key_U)), np.uint32)
            store.look(key_U, *lookup)
            outputs[-1] += [lookup.tobytes(), missing[: store.read(key_U, out, missing)].tobytes(), out.tobytes()]
        np.testing.assert_array_equal(row_numbers[0], row_numbers[1])
        assert outputs[0] == outputs[1]
        assert (len(stores[0]), stores[0].waiting) == (len(stores[1]), stores[1].waiting)
        peak_keys = max(peak_keys, len(stores[0]) + stores[0].waiting)
    assert peak_keys > 70_000
    assert export_entries(stores[0]) == export_entries(stores[1])
    key_range = 2**62 + 12345, 2**63 + 7
    assert export_entries(stores[0], *key_range) == {
        k: v for k, v in export_entries(stores[1]).items() if key_range[0] <= k <= key_range[1]
    }


@pytest.mark.parametrize("backend", [embedding_rows, native] if native is not None else [embedding_rows])
def test_key_validation_checks_order_and_range(backend: object) -> None:
    def fault(keys: list[int]) -> int:
        return backend.keys_fault(np.array(keys, np.uint64), 5, 2**64 - 2)  # type: ignore[attr-defined]

    assert [fault(keys) for keys in ([], [5], [5, 2**64 - 2])] == [0] * 3
    assert [fault(keys) for keys in ([7, 7], [8, 7, 9], [2**64 - 1, 0])] == [1] * 3
    assert [fault(keys) for keys in ([4, 5], [5, 2**64 - 1])] == [2] * 2


@pytest.mark.parametrize("store_class", STORE_CLASSES)
def test_restore_rebuilds_exported_entries(store_class: type[RowStore]) -> None:
    first, second = (store_class([2], 0) for _ in range(2))
    for step, key_U in enumerate((EXTREME_KEYS, EXTREME_KEYS[:2], EXTREME_KEYS[1:3]), 5):
        first.open(np.sort(key_U), step, 2, *np.empty((2, len(key_U)), np.uint32))
    exported = export_entries(first)
    assert {key: stamp for key, (_, stamp) in exported.items()} == {0: 6, 2**64 - 1: 7, 2**64 - 2: 7, 1: 5}
    assert (len(first), first.waiting) == (3, 1) and exported[1] == (WAITING + 1, 5)
    columns = [np.array([entry[column] for entry in exported.values()], np.uint32) for column in (1, 0)]
    second.restore(np.array(list(exported), np.uint64), *columns)
    assert {key: stamp for key, (_, stamp) in export_entries(second).items()} == {
        k: s for k, (_, s) in exported.items()
    }
    assert (len(second), second.waiting) == (3, 1) and export_entries(second)[1] == (WAITING + 1, 5)


@pytest.mark.parametrize("store_class", STORE_CLASSES)
def test_invalid_row_number_is_rejected_and_none_is_skipped(store_class: type[RowStore]) -> None:
    store = store_class([2], 0)
    store.open(np.sort(EXTREME_KEYS), 0, 1, *np.empty((2, 4), np.uint32))
    out = np.full(4, 7, np.float32)
    store.gather(0, np.array([0, NONE], np.uint32), out)
    store.scatter(0, np.array([NONE], np.uint32), out[:2])
    assert out.tolist() == [0, 0, 7, 7]
    for invalid in (4, WAITING):
        with pytest.raises(IndexError):
            store.scatter(0, np.array([invalid], np.uint32), np.zeros(2, np.float32))
        with pytest.raises(IndexError):
            store.gather(0, np.array([invalid], np.uint32), np.zeros(2, np.float32))
        with pytest.raises(IndexError):
            store.sgd(np.array([invalid], np.uint32), np.zeros(2, np.float32), 1.0)


@pytest.mark.skipif(native is None, reason="the native kernels are not built: `make native`")
@pytest.mark.parametrize("shift", [0, 20, 44])
def test_keys_with_common_prefix_use_bounded_memory(shift: int) -> None:
    """Hashed keys never share long prefixes, but a client could send such keys; the index must not split endlessly."""
    store, key_U = native.Rows([1], 0), np.arange(50_000, dtype=np.uint64) << np.uint64(shift)
    number_U, created_U = np.empty((2, len(key_U)), np.uint32)
    assert store.open(key_U, 0, 1, number_U, created_U) == len(key_U)
    np.testing.assert_array_equal(number_U, np.arange(len(key_U)))
    assert store.nbytes < 100 * len(key_U)


@pytest.mark.skipif(native is None, reason="the native kernels are not built: `make native`")
@pytest.mark.parametrize("count", [0, 1, 5, 40_000])
def test_native_grouping_sums_and_initializers_match_reference(count: int) -> None:
    rng = np.random.default_rng(count)
    for key_N in (mix(rng.integers(0, 5000, count, dtype=np.uint64)), rng.integers(0, 50, count, dtype=np.uint64)):
        grad = rng.standard_normal(3 * count).astype(np.float32)
        results = []
        for backend in (embedding_rows, native):
            unique_N, position_N = np.zeros(count, np.uint64), np.empty(count, np.uint32)
            distinct = backend.group_keys(key_N, unique_N, position_N)
            total = np.zeros(3 * distinct, np.float32)
            backend.sum_rows(position_N, grad, 3, total)
            uniform, normal = np.empty((2, 3 * count), np.float32)
            backend.uniform_rows(key_N, 2**63 + 7, 0.01, uniform)
            backend.normal_rows(key_N, 2**63 + 7, 0.01, normal)
            results.append([array.tobytes() for array in (unique_N[:distinct], position_N, total, uniform, normal)])
        assert results[0] == results[1]


def test_initializers_have_expected_distribution() -> None:
    keys, out = mix(np.arange(50_000, dtype=np.uint64)), np.empty(200_000, np.float32)
    embedding_rows.uniform_rows(keys, 1, 1 / 2**23, out)
    assert abs(out.mean()) < 0.005 and abs(out.std() - 3**-0.5) < 0.005 and out.min() >= -1 and out.max() < 1
    embedding_rows.normal_rows(keys, 1, 1 / (4 * (2.0**32 - 1) / 12) ** 0.5, out)
    assert abs(out.mean()) < 0.01 and abs(out.std() - 1) < 0.01 and abs(out).max() < 3.47
    assert abs(np.corrcoef(out[:-4], out[4:])[0, 1]) < 0.01, "adjacent rows must be uncorrelated"
