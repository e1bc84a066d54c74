"""Embedding tables train bitwise identically to dense parameters, while storing only the rows in use."""

from __future__ import annotations

import os
import subprocess
import sys
from functools import partial
from typing import Any

import numpy as np
import pytest

import ps
from ps.tables import frame
from ps.tables import worker_table_api as tables
from tests.integration.helpers import DEADLINE_S, make_cluster

ROWS, COLUMNS, CLOCKS = 60, 3, 15
IDS = np.random.default_rng(0).integers(0, 2**64, ROWS, np.uint64)
IDS[:3] = 0, 2**64 - 1, 2**63


def train(client: ps.Client, buckets: int = 8) -> Any:
    """Push identical gradients to a table and an equivalent dense array, and return both results."""
    rng = np.random.default_rng(client.rank)
    client.register({"t": ps.Table(COLUMNS, buckets=buckets), "b": np.zeros(2, np.float32)})
    client.register({"dense": client.pull(rows={"t": IDS})["t"]})
    while client.clock < CLOCKS:
        indices = rng.integers(0, ROWS, (rng.integers(0, 12), 2))
        ids = IDS[indices]
        values = client.pull(rows={"t": ids})
        if client.config.consistency == "bsp":
            np.testing.assert_array_equal(values["t"], values["dense"][indices])
        grads = rng.standard_normal((*ids.shape, COLUMNS)).astype(np.float32)
        dense = np.zeros((ROWS, COLUMNS), np.float32)
        np.add.at(dense, indices, grads)
        weight = 1 + client.rank + client.clock % 3
        client.push({"t": ps.Rows(ids, grads), "dense": dense, "b": np.ones(2)}, weight=weight)
        client.tick()
    client.barrier()
    values = client.pull(rows={"t": IDS})
    return values["t"], values["dense"]


@pytest.mark.parametrize("optimizer", ["sgd:lr=0.5", "adagrad:lr=0.1", "add"])
@pytest.mark.parametrize("servers", [1, 3])
def test_table_matches_dense_parameter_bitwise(seed: int | None, optimizer: str, servers: int) -> None:
    with make_cluster(seed, workers=3, servers=servers, optimizer=optimizer, clip_value=1.0) as local:
        for table, dense in local.run(train, timeout=DEADLINE_S):
            assert table.tobytes() == dense.tobytes()


@pytest.mark.parametrize("buckets", [1, 128])
def test_table_matches_dense_with_any_bucket_count_and_compressed_arrays(buckets: int) -> None:
    rules = ({"match": "b", "push_compression": "onebit:min_elements=0"},)
    with ps.LocalCluster(workers=2, servers=2, optimizer="adagrad:lr=0.1", parameters=rules, seed=1) as local:
        for table, dense in local.run(partial(train, buckets=buckets)):
            assert table.tobytes() == dense.tobytes()


def test_reference_kernels_match_native_kernels() -> None:
    script = (
        "import ps; from tests.integration.test_tables import train\n"
        "with ps.LocalCluster(workers=2, servers=2, optimizer='adagrad:lr=0.1', clip_value=1.0, seed=1) as one:\n"
        "    one.run(train); print(one.checksum())"
    )
    results = [
        subprocess.run(
            [sys.executable, "-c", script], env=os.environ | extra_env, capture_output=True, text=True, timeout=60
        )
        for extra_env in ({}, {"PS_KERNELS": "twin"})
    ]
    assert results[0].stdout and results[0].stdout == results[1].stdout, results[1].stderr


def test_large_pull_is_split_across_frames(monkeypatch: pytest.MonkeyPatch) -> None:
    for module in (frame, tables):  # limits both the key buffers and the rows per bucket
        monkeypatch.setattr(module, "FRAME_BYTES_MAX", 800)

    def read_rows(client: ps.Client) -> Any:
        client.register({"t": ps.Table(1, buckets=32, init="zeros")})
        return client.pull(rows={"t": np.arange(1000)})["t"].shape

    with ps.LocalCluster(seed=1) as local:
        assert local.run(read_rows) == [(1000, 1)]
        with pytest.raises(ps.ConfigError, match=r"pull of 't': \d+ rows fall into one bucket, .* at most 66\."):
            local.pull(rows={"t": np.arange(3000)})


@pytest.mark.parametrize("consistency", ["async", "ssp:staleness=2"])
def test_table_matches_dense_under_async_and_ssp(seed: int | None, consistency: str) -> None:
    with make_cluster(seed, workers=3, servers=1, optimizer="adagrad:lr=0.1", consistency=consistency) as local:
        for table, dense in local.run(train, timeout=DEADLINE_S):
            assert table.tobytes() == dense.tobytes()


@pytest.mark.parametrize("others", [{}, {"b": np.zeros(2, np.float32)}], ids=["alone", "with-an-array"])
def test_worker_without_leased_data_keeps_pace(others: Any) -> None:
    def train(client: ps.Client) -> tuple[int, int]:
        client.register({"t": ps.Table(1, init="zeros"), **others})
        batches = 0
        for ids in ps.data.leased(56, client, batch=8, epochs=1, lease=16):
            client.pull(rows={"t": ids})
            client.push({"t": ps.Rows(ids, np.ones((len(ids), 1)))}, weight=len(ids))
            client.tick()
            batches += 1
        return client.clock, batches

    with make_cluster(1, workers=2, optimizer="add") as local:
        (first, second), batches = zip(*local.run(train, timeout=DEADLINE_S), strict=True)
        assert first == second and sum(batches) == 7 < 2 * first
        ids, rows = local.table("t")
        assert ids.tolist() == list(range(56)) and (rows > 0).all()


def test_initial_values_depend_only_on_table_seed_and_id() -> None:
    def read_rows(client: ps.Client) -> Any:
        client.register({"t": ps.Table(4), "other": ps.Table(4), "z": ps.Table(1, init="zeros")})
        values = client.pull(rows=dict.fromkeys(("t", "other", "z"), IDS))
        return values["t"], values["other"], values["z"]

    def initial_rows(**options: Any) -> Any:
        with ps.LocalCluster(**options) as local:
            return local.run(read_rows)[0]

    first, other, zeros = initial_rows(seed=1)
    np.testing.assert_array_equal(first, initial_rows(seed=1, servers=3, workers=2)[0])
    assert (first != initial_rows(seed=2)[0]).any() and (first != other).any() and not zeros.any()


def test_lookup_does_not_modify_table() -> None:
    def checksum(with_lookup: bool) -> int:
        def train_and_read(client: ps.Client) -> None:
            train(client)
            if with_lookup:
                client.pull(rows={"t": np.arange(-1000, 1000)})

        with ps.LocalCluster(workers=2, servers=2, seed=3) as local:
            local.run(train_and_read)
            return local.checksum()

    assert checksum(with_lookup=True) == checksum(with_lookup=False)


def test_reader_pulls_rows_and_whole_tables(seed: int | None) -> None:

    def push_rows(client: ps.Client) -> None:
        client.register({"t": ps.Table(2, init="zeros"), "w": np.ones(1, np.float32)})
        client.push({"t": ps.Rows([5, -7, 5], [[1, 2], [3, 4], [1, 2]])})
        client.tick()

    with make_cluster(seed, workers=1, servers=2, optimizer="add") as local:
        local.run(push_rows, timeout=DEADLINE_S)
        values, (ids, rows) = local.pull(rows={"t": [[5, 6]]}), local.table("t")
        assert list(local.snapshot().values) == ["w"]
    assert values["t"].tolist() == [[[2, 4], [0, 0]]] and values["w"].tolist() == [1]
    assert ids.tolist() == [-7, 5] and rows.tolist() == [[3, 4], [2, 4]]


def test_table_is_read_in_pages(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(frame, "PAGE_BYTES", 100)
    ids = np.arange(-200, 300)

    def push_rows(client: ps.Client) -> None:
        client.register({"t": ps.Table(1, init="zeros", buckets=4)})
        client.push({"t": ps.Rows(ids, ids[:, None])})
        client.tick()

    with ps.LocalCluster(servers=3, optimizer="add", seed=1) as local:
        local.run(push_rows)
        read_ids, rows = local.table("t")
    np.testing.assert_array_equal(read_ids, ids)
    np.testing.assert_array_equal(rows[:, 0], ids)


@pytest.mark.parametrize("replicas", [1, 2])
def test_table_starts_from_given_rows(replicas: int) -> None:
    """The lowest rank's rows are used, as for arrays, and they are replicated to followers."""
    vectors = np.random.default_rng(0).standard_normal((ROWS, COLUMNS)).astype(np.float32)

    def read_rows(client: ps.Client) -> Any:
        start = IDS, vectors + client.rank
        registered = client.register({"w": np.ones(2), "t": ps.Table(COLUMNS, admit=3, start=start)})
        rows = client.pull(rows={"t": np.append(IDS, np.uint64(5))})["t"]
        client.push({"t": ps.Rows(IDS[:1], np.ones((1, COLUMNS)))})
        client.tick()
        if replicas > 1 and client.rank == 0:
            local.kill("server:1")
        client.barrier()
        return registered["w"], rows, client.pull(rows={"t": IDS})["t"]

    with ps.LocalCluster(workers=2, servers=2, replicas=replicas, optimizer="sgd:lr=1", seed=1) as local:
        for w, rows, later in local.run(read_rows):
            np.testing.assert_array_equal(rows, [*vectors, [0] * COLUMNS])
            np.testing.assert_array_equal(later, [vectors[0] - 1, *vectors[1:]])
            assert w.tolist() == [1, 1]


@pytest.mark.parametrize(
    ("start", "message"),
    [
        ((IDS, np.zeros((2, 3))), r"table 't': start: expected rows of shape \(60, 3\) to match the ids, got \(2, 3\)"),
        (([1, 2, 1], np.zeros((3, 3))), "table 't': start: expected each id once, got 3 with 2 different ones"),
        (([1], [[0, np.nan, 0]]), "table 't': start: expected finite numbers, got NaN or Inf"),
        ((IDS, np.zeros((60, 3))), "table 't': start: expected at most rows_max=50 rows, got 60"),
        (np.zeros((3, 3)), r"table 't': start: expected \(ids, rows\), got ndarray"),
        ((["a"], np.zeros((1, 3))), "table 't': start: expected integers as ids, got <U1; hash text with ps.ids"),
    ],
)
def test_invalid_initial_rows_are_rejected(start: Any, message: str) -> None:
    with ps.LocalCluster(seed=1) as local, pytest.raises(ps.ConfigError, match=message):
        local.run(lambda client: client.register({"t": ps.Table(3, start=start, rows_max=50)}))


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ({"consistency": "local:every=4"}, "table 't': .* with local steps or accumulated pushes .local"),
        ({"optimizer": "adam:lr=0.1"}, "table 't': .* with an optimizer without sparse updates .adam"),
        ({"optimizer": "sgd:lr=1,weight_decay=0.1"}, "table 't': .* cannot be combined with weight decay"),
        ({"clip_norm": 1.0}, "table 't': .* with gradient norm clipping .--clip-norm 1.0"),
    ],
)
def test_unsupported_run_options_are_rejected(options: dict[str, Any], message: str) -> None:
    with ps.LocalCluster(seed=1, **options) as local, pytest.raises(ps.ConfigError, match=message):
        local.run(lambda client: client.register({"t": ps.Table(2)}))


def test_usage_errors_name_the_table() -> None:
    def misuse(client: ps.Client) -> None:
        client.register({"t": ps.Table(2), "w": np.zeros(3, np.float32)})
        for call, message in (
            (lambda: client.pull(["t"]), r"pull of 't': A table cannot be pulled by name. Pass rows=\{'t': ids\}"),
            (lambda: client.pull(rows={"w": [1]}), r"pull: rows\['w'\]: expected a table, got an array"),
            (lambda: client.push({"t": np.zeros(2)}), r"push of 't': expected ps.Rows\(ids, grads\) for a table"),
            (lambda: client.push({"w": ps.Rows([1], [[1]])}), r"push of 'w': expected an array of shape \(3,\)"),
            (lambda: client.pull(rows={"t": [[1], [1, 2]]}), "pull of 't': expected a rectangular array, got lists"),
            (lambda: client.push({"t": ps.Rows([1], [[1]])}), r"push of 't': expected rows of shape \(1, 2\)"),
            (lambda: client.step_by(["t"], "sgd:lr=1", 0.1), "step_by: expected names of arrays, got the table 't'"),
            (lambda: client.write({"t": np.zeros((0, 2))}), "write: expected names of arrays, got the table 't'"),
            (lambda: client.register({"t.ids": np.zeros(2)}), "parameter 't.ids': --save uses this name"),
            (lambda: client.register({"u": ps.Table(2.0)}), "table 'u': columns: expected an integer.*, got 2.0"),
            (lambda: client.register({"u": ps.Table(2, buckets=0)}), "table 'u': buckets: expected .*, got 0"),
            (
                lambda: client.register({"u": ps.Table(100, 2)}),
                "table 'u': init: expected text .* not a number of rows",
            ),
        ):
            with pytest.raises(ps.ConfigError, match=message):
                call()

    with ps.LocalCluster(seed=1) as local:
        local.run(misuse)
        with pytest.raises(
            ps.ConfigError, match=r"pull of 't': A table cannot be pulled by name. Pass rows=\{'t': ids\}"
        ):
            local.pull(["t"])


def test_table_works_with_async_client() -> None:
    async def train(client: ps.AsyncClient) -> Any:
        await client.register({"t": ps.Table(1, init="zeros")})
        return await client.push_pull({"t": ps.Rows([5], [[2]])}, rows={"t": [5, 6]}), await client.pull(rows={"t": 5})

    with ps.LocalCluster(optimizer="add", seed=1) as local:
        both, single = local.run(train)[0]
    assert both["t"].tolist() == [[2], [0]] and single["t"].tolist() == [2]
