"""The memory estimate matches the formulas in docs/operations/sizing.md."""

from __future__ import annotations

import numpy as np
import pytest

from ps.config import RunConfig
from ps.controller.memory_estimate import estimate_memory
from ps.keyspace import Keyspace, Options, Parameter, empty_map, place_slices
from ps.optim.base import Step
from ps.tables.bucket import TableBucket
from ps.tables.worker_table_api import Table
from ps.units import format_memory

N = 4 * 4096 * 256  # bytes of the matrix
ONEBIT = 20 + 256 + 4096 * 256 // 64 * (2 + 8)  # header, column scales, and a scale and 64 bits per block


def estimate_totals(parameters: list[Parameter], **options: object) -> tuple[int, int, int]:
    config, keyspace = RunConfig.check(options), Keyspace()
    keyspace.extend(parameters)
    shards = place_slices(keyspace.slices, empty_map(config.servers)).shard_S.tolist()
    estimate = estimate_memory(config, keyspace.slices, shards)
    assert estimate.values == sum(item.nbytes for item in keyspace.slices)
    return sum(estimate.servers), estimate.worker, len(estimate.servers)


MATRIX = Parameter("w", (4096, 256), "float32")


@pytest.mark.parametrize(
    ("options", "servers", "worker"),
    [
        ({"consistency": "bsp"}, N + N, N),  # server: weights and one push; worker: one push
        ({"consistency": "bsp", "workers": 2, "optimizer": "adam:lr=1"}, N + 2 * N + 2 * N, N),
        ({"consistency": "bsp", "workers": 2, "on_worker_loss": "wait"}, N + N + 2 * N, N),
        ({"consistency": "async", "workers": 3}, N, N),
        ({"consistency": "async", "workers": 3, "optimizer": "dcasgd+sgd:lr=1"}, N + 3 * N, N),
        ({"consistency": "ssp:staleness=3"}, N, N + 2 * N),  # cache and two clocks of pushes
        ({"consistency": "downpour:push_every=2,pull_every=2"}, N, 3 * N),  # cache, accumulator, push
        ({"consistency": "local:every=5", "optimizer": "nesterov:lr=1,decay=0.9"}, 3 * N, 3 * N),  # cache and base copy
        ({"consistency": "local:every=8,fragments=2,overlap=1"}, 2 * N, 3 * N + N // 2),  # one prefetched fragment
        ({"push_compression": "onebit"}, N + ONEBIT, N + ONEBIT),  # a residual
        ({"push_compression": "onebit:warmup=9"}, N + N, N + N),
        ({"push_compression": "dgc"}, None, 2 * N),  # two residuals; the push is sized for the start of warmup
        ({"compression": "onebit"}, 2 * N + ONEBIT, 2 * N + ONEBIT),  # one shared view, and the worker's copy
        ({"consistency": "async", "workers": 2, "compression": "onebit"}, 3 * N, 2 * N + ONEBIT),  # per-worker views
    ],
)  # fmt: skip
def test_estimate_for_single_matrix(options: dict[str, object], servers: int | None, worker: int) -> None:
    actual = estimate_totals([MATRIX], **options)
    if servers is None:
        assert worker < actual[1] < worker + N
    else:
        assert actual[:2] == (servers, worker)


def test_bfloat16_counts_as_float32_and_frozen_parameters_have_no_state() -> None:
    half, frozen = Parameter("h", (4096, 256), "bfloat16"), Parameter("f", (4096, 256), "float32", Options(frozen=True))
    assert estimate_totals([half])[:2] == (2 * N, N)
    assert estimate_totals([frozen], optimizer="adam:lr=1")[:2] == (N, 0)


def test_estimate_is_per_shard() -> None:
    config, keyspace = RunConfig.check({"servers": 2}), Keyspace()
    keyspace.extend([MATRIX, Parameter("v", (4096, 256), "float32"), Parameter("u", (1024, 8), "float32")])
    estimate = estimate_memory(config, keyspace.slices, [0, 1, 1])
    assert estimate.servers == (2 * N, 2 * N + 2 * 4 * 8192)
    assert str(estimate) == (
        "2.1 M parameters, 8 MiB; servers 8 MiB each; each worker 8 MiB plus the script's own weights and gradients"
    )


def test_in_flight_replies_count_only_in_asynchronous_jobs() -> None:
    keyspace = Keyspace()
    keyspace.extend([MATRIX])
    config = RunConfig.check({"consistency": "async", "workers": 3})
    estimate = estimate_memory(config, keyspace.slices, [0])
    assert estimate.servers == (N,) and estimate.replies == (2 * N,)
    assert "server 4 MiB, and up to 8 MiB for in-flight replies;" in str(estimate)
    assert estimate_memory(RunConfig.check({"workers": 3}), keyspace.slices, [0]).replies == (0,)


def test_tables_are_estimated_at_row_limit() -> None:
    keyspace, config = Keyspace(), RunConfig.check({"servers": 2, "optimizer": "adagrad:lr=1"})
    keyspace.extend([Table(16, rows_max=320_000, rowwise=True).parameter("t", Options())])
    estimate = estimate_memory(config, keyspace.slices, [0, 1] * 16)
    assert estimate.tables[0] == estimate.tables[1] and f"up to {format_memory(estimate.tables[0])} for tables" in str(
        estimate
    )
    bucket = TableBucket(keyspace.slices[0], 1, 0)  # one of 32 buckets
    for clock in range(30):
        key_U = np.sort(np.random.default_rng(clock).integers(0, 2**59, 1000, np.uint64))
        bucket.step(config.rule(), key_U, np.ones(16_000, np.float32), Step(1.0))
        assert len(bucket) * (64 + 4 + 16) <= bucket.nbytes <= estimate.tables[0] / 16 * 1.2, "allow for one extra push"
    assert bucket.evictor.evicted
