"""Id hashing, row frames, bucket placement and validation of `Table` and `Rows`."""

from __future__ import annotations

import tracemalloc

import numpy as np
import pytest

import ps
from ps.errors import ConfigError, FrameError
from ps.kernels.embedding_rows import mix
from ps.keyspace import Keyspace, Options, Parameter, empty_map, place_slices
from ps.tables import frame
from ps.tables.id_hashing import ids_to_uint64, keys_to_ids
from ps.tables.worker_table_api import Lookup, Rows, Table

EDGE_IDS = np.array([0, 1, -1, 2**63 - 1, -(2**63)])


def table(buckets: int = 4, columns: int = 2) -> Parameter:
    return Table(columns, buckets=buckets).parameter("t", Options())


def test_ids_round_trip_through_keys() -> None:
    ids = np.concatenate((EDGE_IDS, np.random.default_rng(1).integers(-(2**63), 2**63 - 1, 10_000)))
    np.testing.assert_array_equal(keys_to_ids(mix(ids_to_uint64("", ids))), ids)
    np.testing.assert_array_equal(keys_to_ids(mix(ids_to_uint64("", EDGE_IDS.astype(np.uint64)))), EDGE_IDS)
    np.testing.assert_array_equal(ids_to_uint64("", np.arange(5, dtype=np.int8)), ids_to_uint64("", np.arange(5)))


@pytest.mark.filterwarnings("error")
def test_scalar_id_is_accepted() -> None:
    assert ids_to_uint64("", 5).shape == () and ids_to_uint64("", 5) == ids_to_uint64("", [5])[0]
    assert Lookup("", table(), 5).values().shape == (2,)


def test_long_string_does_not_inflate_memory_of_other_ids() -> None:
    column = np.array(["a"] * 2000 + ["x" * 100_000], object)
    tracemalloc.start()
    try:
        ps.ids(column)
        assert tracemalloc.get_traced_memory()[1] < 5e6
    finally:
        tracemalloc.stop()


def test_string_id_depends_only_on_text_and_field() -> None:
    short, long = ps.ids(["a", "", "abcdefgh"]), ps.ids(["a", "", "abcdefgh", "x" * 100])
    np.testing.assert_array_equal(short, long[:3])
    assert len(set(long.tolist())) == 4
    assert ps.ids(np.array([["é"]], object)).tolist() == [[ps.ids(np.array(["é".encode()]))[0]]]
    assert not set(short.tolist()) & set(ps.ids(["a", "", "abcdefgh"], field="city").tolist())


def test_integer_ids_are_hashed_only_with_field() -> None:
    column = np.arange(1000)
    np.testing.assert_array_equal(ps.ids(column), column)
    fields = np.concatenate([ps.ids(column, field=name) for name in "ab"])
    assert len(np.unique(fields)) == 2000


@pytest.mark.parametrize(
    ("ids", "message"),
    [
        (np.zeros(2), "pull: expected integers as ids, got float64"),
        (["a"], r"expected integers as ids, got <U1; hash text with ps.ids\(column\)"),
    ],
)
def test_non_integer_ids_are_rejected(ids: object, message: str) -> None:
    with pytest.raises(ConfigError, match=message):
        ids_to_uint64("pull", ids)


@pytest.mark.parametrize(
    ("declaration", "message"),
    [
        (Table(0), "table 'w': columns: expected 1 to 65536, got 0"),
        (Table(1 << 17), "table 'w': columns: expected 1 to 65536, got 131072"),
        (Table(4.0), "table 'w': columns: expected an integer, got 4.0"),  # type: ignore[arg-type]
        (Table(4, buckets=3), "table 'w': buckets: expected a power of two up to 4096, got 3"),
        (Table(4, buckets=-4), "table 'w': buckets: expected a power of two up to 4096, got -4"),
        (Table(4, buckets=0), "table 'w': buckets: expected at least 1, got 0"),
        (Table(4, admit=0), "table 'w': admit: expected 1 to 2147483647, got 0"),
        (Table(4, ttl=-3), "table 'w': ttl: expected 1 to 2147483647, got -3"),
        (Table(4, rows_max=31), "table 'w': rows_max: expected 32 to 68719476704, got 31"),
        (Table(4, rows_max=1e9), "table 'w': rows_max: expected an integer, got 1000000000.0"),  # type: ignore[arg-type]
        (Table(4, init="normal:std=1e300"), "table 'w': init: normal: std: expected less than or equal to 1000000"),
        (Table(4, init="normal:std=-1"), "table 'w': init: normal: std: expected greater than 0"),
        (Table(4, init="ones"), "table 'w': init: expected one of normal, uniform, zeros"),
    ],
)
def test_invalid_table_option_is_named(declaration: Table, message: str) -> None:
    with pytest.raises(ConfigError, match=message):
        declaration.parameter("w", Options())


@pytest.mark.parametrize(
    ("rows", "message"),
    [
        (
            Rows([1, 2], np.zeros((2, 3))),
            r"push of 't': expected rows of shape \(2, 2\) to match the ids, got \(2, 3\)",
        ),
        (Rows([1.5], np.zeros((1, 2))), "push of 't': expected integers as ids, got float64"),
        (Rows([1], np.zeros((1, 2), complex)), "push of 't': expected real numbers, got complex128"),
    ],
)
def test_invalid_rows_are_rejected(rows: Rows, message: str) -> None:
    with pytest.raises(ConfigError, match=message):
        rows.merged(table())


def test_repeated_ids_are_summed_in_order() -> None:
    rng = np.random.default_rng(2)
    ids, grads = rng.integers(0, 9, (40, 3)), rng.standard_normal((40, 3, 2)).astype(np.float32)
    merged = Rows(ids, grads).merged(table())
    expected = np.zeros((9, 2), np.float32)
    for row_id, grad in zip(ids.reshape(-1), grads.reshape(-1, 2), strict=True):
        expected[row_id] = expected[row_id] + grad
    np.testing.assert_array_equal(merged.grad_UD, expected[keys_to_ids(merged.key_U)])


@pytest.mark.parametrize("buckets", [1, 8, 4096])
def test_rows_round_trip_through_bucket_frames(buckets: int) -> None:
    keyspace, ids = Keyspace(), np.concatenate((EDGE_IDS, np.arange(-50, 50)))
    keyspace.extend([table(buckets=buckets)])
    merged = Rows(ids, np.ones((len(ids), 2))).merged(keyspace.parameters[0])
    lookup, seen = Lookup("", keyspace.parameters[0], ids), []
    for item in keyspace.slices:
        data = np.empty(merged.nbytes(item.bucket), np.uint8)
        merged.encode(item.bucket, data)
        frame.check(item, data)
        key_U, rows = frame.decode(data, 2)
        np.testing.assert_array_equal(key_U, lookup.keys(item.bucket))
        lookup.store_reply(item.bucket, keys_to_ids(key_U).repeat(2).astype(np.float32))
        seen += keys_to_ids(key_U).tolist()
        assert len(rows) == 2 * len(key_U)
    assert sorted(seen) == sorted(set(ids.tolist()))
    np.testing.assert_array_equal(lookup.values(), ids[:, None].repeat(2, axis=1).astype(np.float32))


def test_reply_of_wrong_length_is_rejected() -> None:
    lookup = Lookup("", table(buckets=1), [1, 2])
    with pytest.raises(FrameError, match="rows of bucket 0: expected 16 bytes, got 4"):
        lookup.store_reply(0, np.zeros(1, np.float32))


def test_malformed_frames_are_rejected() -> None:
    keyspace = Keyspace()
    keyspace.extend([table(), Parameter("w", (2,), "float32")])
    item, dense = keyspace.slices[1], keyspace.slices[4]
    low = 2**62  # where bucket 1 begins

    def make_frame(keys: list[int], value: float = 0.0) -> frame.UInt8:
        data = np.empty(16 * len(keys), np.uint8)
        frame.encode(np.array(keys, np.uint64), np.full((len(keys), 2), value, np.float32), data)
        return data

    frame.check(item, make_frame([low, low + 1]))
    for data, message in (
        (make_frame([low + 1, low]), "keys: expected strictly ascending order, got unsorted or duplicate keys"),
        (make_frame([low, low]), "keys: expected strictly ascending order, got unsorted or duplicate keys"),
        (make_frame([low - 1]), "keys: expected keys of bucket 1, got keys of bucket 0"),
        (make_frame([low], np.nan), "rows: expected finite numbers, got NaN or Inf"),
        (make_frame([low])[:-1], "length: expected 16 bytes for each row, got 15"),
    ):
        with pytest.raises(FrameError, match=message):
            frame.check(item, data)
    with pytest.raises(FrameError, match="slice: expected a bucket of a table, got none"):
        frame.check(dense, make_frame([low]))


def test_requested_keys_are_packed_into_few_buffers(monkeypatch: pytest.MonkeyPatch) -> None:
    requested = [np.array(keys, np.uint64) for keys in ([], [5, 2**64 - 1], [], [0])]
    for max_bytes, buffers in ((64, 1), (16, 4)):
        monkeypatch.setattr(frame, "FRAME_BYTES_MAX", max_bytes)
        encoded = frame.pack_keys(requested)
        assert len(encoded) == buffers
        assert [key_U.tolist() for key_U in frame.unpack_keys(encoded, 4)] == [key_U.tolist() for key_U in requested]
    packed = np.concatenate(encoded).view(np.uint8)
    huge = np.array([2**64 - 1, 2, 7, 7], np.uint64).view(np.uint8)
    for data, buckets in ((packed[:-1], 4), (packed[:-8], 4), (packed, 3), (packed, 9), (huge, 2), (packed[:0], 1)):
        with pytest.raises(FrameError, match=f"rows: keys: expected {buckets} bucket counts"):
            frame.unpack_keys([data], buckets)


@pytest.mark.parametrize("shards", [1, 3, 7])
def test_buckets_are_spread_evenly_regardless_of_dense_parameters(shards: int) -> None:
    keyspace = Keyspace()
    keyspace.extend([Parameter("w", (1 << 20,), "float32"), table(buckets=32)])
    bucket_shards = place_slices(keyspace.slices, empty_map(shards)).shard_S[1:]
    counts = np.bincount(bucket_shards, minlength=shards)
    assert counts.max() - counts.min() <= 1


def test_single_bucket_tables_use_all_servers() -> None:
    keyspace = Keyspace()
    keyspace.extend([Table(2, buckets=1).parameter(name, Options()) for name in "abcd"])
    assert sorted(place_slices(keyspace.slices, empty_map(4)).shard_S.tolist()) == [0, 1, 2, 3]
