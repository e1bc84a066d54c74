"""Factored gradients train like dense gradients and use the predicted number of bytes."""

from __future__ import annotations

import logging
from typing import Any

import numpy as np
import pytest

import ps
from ps.compression import Codec, compressor
from ps.compression.traffic_cost_model import HardwareProfile, factor_bytes
from ps.testing.worker_model import product
from tests.cases import sampled_product
from tests.integration.helpers import Arrays, assert_equal, make_cluster, run

M, N = 96, 64
FAST = HardwareProfile(server_flops=float("inf"))  # selects factors whenever they are smaller
NEVER = HardwareProfile(server_flops=1.0)


def normal(rng: np.random.Generator, *shape: int) -> np.ndarray[Any, Any]:
    return rng.standard_normal(shape).astype(np.float32)


def factors(rng: np.random.Generator, k: int, shape: Any = (M, N), dtype: Any = np.float32) -> ps.Factors:
    return ps.Factors(normal(rng, k, shape[0]).astype(dtype), normal(rng, k, shape[1]).astype(dtype))


def set_machine(client: ps.Client, machine: HardwareProfile = FAST) -> None:
    client._worker.schemes.machine = machine


def pushed_bytes(client: ps.Client) -> int:
    return client.metrics.snapshot().total("push_bytes", direction="sent")


# ---- equivalence ----------------------------------------------------------------------------------------------------


def linear_layer(dense: bool, clocks: int = 25) -> Any:
    """Return a function that fits a linear layer to seeded data and returns the losses and final weights."""

    def train(client: ps.Client) -> tuple[list[float], Arrays]:
        rng = np.random.default_rng(client.rank)
        target = normal(np.random.default_rng(99), M, N)
        client.register({"w": np.zeros((M, N), np.float32), "b": np.zeros(M, np.float32)})
        set_machine(client)
        losses = []
        for _ in range(clocks):
            values = client.pull()
            x = normal(rng, 16, N)
            delta = x @ values["w"].T + values["b"] - x @ target.T
            losses.append(float((delta**2).mean()))
            u = delta / np.float32(len(x))
            client.push({"w": u.T @ x if dense else ps.Factors(u, x), "b": u.sum(axis=0)}, weight=len(x))
            client.tick()
        return losses, client.pull()

    return train


@pytest.mark.parametrize("consistency", ["bsp", "async", "ssp:staleness=1", "quorum:n=1"])
@pytest.mark.parametrize("optimizer", ["sgd:lr=0.3", "momentum:lr=0.1,decay=0.8"])
def test_loss_curve_matches_dense_gradients(consistency: str, optimizer: str) -> None:
    options: dict[str, Any] = {"servers": 2, "consistency": consistency, "optimizer": optimizer}
    factored, dense = run(1, linear_layer(False), **options), run(1, linear_layer(True), **options)
    for (losses, values), (reference, expected) in zip(factored, dense, strict=True):
        np.testing.assert_allclose(losses, reference, rtol=1e-4)
        assert losses[-1] < 0.8 * losses[0]
        for name, value in values.items():
            np.testing.assert_allclose(value, expected[name], rtol=1e-3, atol=1e-4)


@pytest.mark.parametrize(("servers", "k"), sampled_product(2, [1, 2, 3], [0, 1, 5, 40]))
def test_update_is_bitwise_equal_to_reference_product(seed: int | None, servers: int, k: int) -> None:
    """Three slices of 1024 x 3072, summed over two workers in rank order with their weights."""
    shape = (1024, 3072)
    pushes = [[factors(np.random.default_rng([rank, step]), k, shape) for step in range(2)] for rank in range(2)]

    def train(client: ps.Client) -> np.ndarray[Any, Any]:
        client.register({"w": np.ones(shape, np.float32)})
        set_machine(client)
        client.pull()
        for step, grad in enumerate(pushes[client.rank]):
            client.push({"w": grad}, weight=client.rank + step + 1)
        client.tick()
        return client.pull()["w"]

    first, second = run(seed, train, servers=servers, optimizer="sgd:lr=0.5")
    total = np.zeros(shape[0] * shape[1], np.float32)
    for rank, step in ((0, 0), (0, 1), (1, 0), (1, 1)):
        total += np.float32(rank + step + 1) * product(pushes[rank][step].u, pushes[rank][step].v)
    total /= np.float32(8)
    reference = np.ones(total.size, np.float32) - np.float32(0.5) * total
    assert first.tobytes() == second.tobytes() == reference.tobytes()
    dense = sum((rank + step + 1) * grad.product() for rank, row in enumerate(pushes) for step, grad in enumerate(row))
    np.testing.assert_allclose(first, 1 - 0.5 * dense / 8, rtol=1e-5, atol=1e-5)


def test_push_pull_accepts_factors(seed: int | None) -> None:
    def train(client: ps.Client, dense: bool) -> Arrays:
        rng = np.random.default_rng(client.rank)
        client.register({"w": np.zeros((M, N), np.float32), "b": np.zeros(M, np.float32)})
        set_machine(client)
        for _ in range(3):
            grad = factors(rng, 4)
            values = client.push_pull({"w": grad.product() if dense else grad, "b": grad.u.sum(axis=0)})
        return values

    for factored, dense in zip(run(seed, lambda c: train(c, False)), run(seed, lambda c: train(c, True)), strict=True):
        np.testing.assert_allclose(factored["w"], dense["w"], rtol=1e-4, atol=1e-5)


def test_factors_may_be_overwritten_right_after_push(seed: int | None) -> None:
    def train(client: ps.Client, overwrite: bool) -> Arrays:
        rng = np.random.default_rng(client.rank)
        client.register({"w": np.zeros((M, N), np.float32)})
        set_machine(client)
        for copy in (True, False):
            client.pull()
            grad = factors(rng, 4)
            client.push({"w": grad}, copy=copy)
            if overwrite:
                grad.u.fill(np.nan)
                grad.v.fill(np.nan)
            client.tick()
        return client.pull()

    assert_equal(run(seed, lambda c: train(c, True))[0], run(seed, lambda c: train(c, False))[0])


# ---- bytes ----------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("servers", [1, 2, 3, 4])
@pytest.mark.parametrize("k", [0, 1, 8, 64])
def test_bytes_match_formula(servers: int, k: int) -> None:
    """The 4096 x 1024 layer has four slices. The 512 x 256 layer has one, and its bias is sent dense."""
    big, small, clocks = (4096, 1024), (512, 256), 2

    def train(client: ps.Client) -> tuple[int, int, int]:
        rng = np.random.default_rng(client.rank)
        zeros = {"big": big, "small": small, "b": (512,)}
        client.register({name: np.zeros(shape, np.float32) for name, shape in zeros.items()})
        set_machine(client)
        for _ in range(clocks):
            client.pull()
            client.push({"big": factors(rng, k, big), "small": factors(rng, k, small), "b": normal(rng, 512)})
            client.tick()
        client.barrier()
        shard_S = client._worker.session.shard_S
        shards = {shard_S[slice_id] for slice_id in client._worker.keyspace.slices_of["big"]}
        messages = client.metrics.snapshot().total("push_messages", direction="sent")
        return pushed_bytes(client), messages, len(shards)

    with make_cluster(1, servers=servers) as local:
        results = local.run(train)
        counted = sum(s.total("push_bytes", direction="received") for p, s in local.metrics() if p.startswith("server"))
    shards = results[0][2]
    assert shards == min(servers, 4)
    each = factor_bytes(k, *big, shards, 4) + factor_bytes(k, *small, 1, 1) + 4 * 512
    assert [nbytes for nbytes, _, _ in results] == [each * clocks] * 2
    assert counted == 2 * each * clocks
    assert all(messages <= servers * clocks for _, messages, _ in results), "at most one message per server and push"


def test_layers_in_one_message_keep_separate_factors() -> None:
    """Layers of equal shape must not share a V buffer."""
    grads = {name: factors(np.random.default_rng(seed), 3) for seed, name in enumerate("abc")}

    def train(client: ps.Client) -> Arrays:
        client.register({name: np.zeros((M, N), np.float32) for name in grads})
        set_machine(client)
        client.pull()
        client.push(grads)
        client.tick()
        return client.pull()

    values = run(1, train, workers=1, optimizer="sgd:lr=1")[0]
    for name, grad in grads.items():
        assert values[name].tobytes() == (0 - product(grad.u, grad.v)).tobytes()


# ---- dense or factors -----------------------------------------------------------------------------------------------


def info_messages(caplog: pytest.LogCaptureFixture) -> list[str]:
    return [record.message for record in caplog.records if record.name == "ps" and record.levelno == logging.INFO]


def test_choice_is_logged_only_when_it_changes(caplog: pytest.LogCaptureFixture) -> None:
    caplog.set_level(logging.INFO, "ps")

    def train(client: ps.Client) -> None:
        rng = np.random.default_rng(0)
        client.register({"w": np.zeros((M, N), np.float32)})
        set_machine(client)
        for k in (4, 4, 8, 60, 60, 4):
            client.push_pull({"w": factors(rng, k)})

    run(1, train, workers=1)
    assert info_messages(caplog) == [
        "worker 0: 'w': factors, 2.6 kB instead of 24.6 kB per push: K = 4, 2.1e-05 s to send and multiply, "
        "0.0002 s to send dense",
        "worker 0: 'w': dense, 24.6 kB per push, 38.4 kB as factors: K = 60, 0.00031 s to send and multiply, "
        "0.0002 s to send dense",
        "worker 0: 'w': factors, 2.6 kB instead of 24.6 kB per push: K = 4, 2.1e-05 s to send and multiply, "
        "0.0002 s to send dense",
    ]


def test_slow_servers_get_dense_gradients() -> None:
    def train(client: ps.Client) -> int:
        client.register({"w": np.zeros((M, N), np.float32)})
        set_machine(client, NEVER)
        client.push_pull({"w": factors(np.random.default_rng(0), 1)})
        return pushed_bytes(client)

    assert run(1, train, workers=1) == [4 * M * N]


def test_choice_uses_measured_bandwidth() -> None:
    """At a fixed server speed, factors win at 1 Gbit/s but lose on a much faster link."""

    def train(client: ps.Client) -> tuple[float, int]:
        client.register(MATRIX)
        link = client._worker.schemes.machine.link_bytes_per_s
        set_machine(client, HardwareProfile(link, server_flops=1e9))
        client.push_pull({"w": factors(np.random.default_rng(0), 1)})
        return client._worker.schemes.machine.link_bytes_per_s, pushed_bytes(client)

    assert run(1, train, workers=1) == [(HardwareProfile().link_bytes_per_s, factor_bytes(1, M, N, 1, 1))]
    [(link, nbytes)] = run(1, train, workers=1, compression="auto")
    assert link > HardwareProfile().link_bytes_per_s and nbytes == 4 * M * N


SMALL = {"w": np.zeros((8, 8), np.float32), "v": np.zeros((8, 8), np.float32)}
WIDE = {"w": np.zeros((2, (1 << 20) + 8), np.float32)}
MATRIX = {"w": np.zeros((M, N), np.float32)}


@pytest.mark.parametrize(
    ("initial", "options", "reason"),
    [
        (
            MATRIX,
            {"consistency": "downpour:push_every=2,pull_every=2,local_lr=0.1"},
            "the consistency model accumulates gradients on the worker",
        ),
        (
            MATRIX,
            {"consistency": "local:every=2,local_lr=0.1"},
            "the consistency model accumulates gradients on the worker",
        ),
        (MATRIX, {"consistency": "ssp:staleness=1"}, "the worker applies gradients to its local cache"),
        (MATRIX, {"clip_norm": 1.0}, "clip_norm needs the dense gradient"),
        (MATRIX, {"push_compression": "dgc:min_elements=0"}, "dgc applies momentum to the dense gradient"),
        ({"w": np.zeros((M, N))}, {}, "float64 would lose precision as float32 factors"),
        (SMALL, {}, "the parameter is small and is bundled with others"),
        (WIDE, {}, "each row is split across several slices"),
    ],
)
def test_unsupported_factors_fall_back_to_dense(
    initial: Arrays, options: dict[str, Any], reason: str, caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level(logging.INFO, "ps")

    def train(client: ps.Client, dense: bool) -> Arrays:
        client.register(initial)
        set_machine(client)
        for step in range(3):
            client.pull()
            rng = np.random.default_rng([client.rank, step])
            grads = {name: factors(rng, 1, value.shape, value.dtype) for name, value in initial.items()}
            client.push({name: grad.product() if dense else grad for name, grad in grads.items()})
            client.tick()
        client.barrier()
        return client.pull()

    factored = run(1, lambda c: train(c, False), optimizer="sgd:lr=0.1", **options)
    assert sum(f"'w': dense, {reason}" in line for line in info_messages(caplog)) == 2, "once per worker"
    assert_equal(factored[0], run(1, lambda c: train(c, True), optimizer="sgd:lr=0.1", **options)[0])


def test_factors_are_compared_with_compressed_size() -> None:
    """For 96 x 64, factors with K = 18 are smaller than the fp16 frame, and factors with K = 20 are larger."""

    def train(client: ps.Client) -> list[int]:
        client.register(MATRIX)
        set_machine(client)
        counts = [0]
        for k in (18, 20):
            client.push_pull({"w": factors(np.random.default_rng(k), k)})
            counts.append(pushed_bytes(client))
        return np.diff(counts).tolist()

    factored = [factor_bytes(k, M, N, 1, 1) for k in (18, 20)]
    codec = compressor("fp16")
    assert isinstance(codec, Codec)
    half = codec.bytes_max(M, N)
    assert factored[0] < half < factored[1] < 4 * M * N
    assert run(1, train, workers=1, push_compression="fp16") == [[factored[0], half]]
    assert run(1, train, workers=1) == [factored]


def test_codec_residual_is_sent_before_factors() -> None:
    """topk keeps most of the first gradient as a residual, which switching to factors would lose."""

    def train(client: ps.Client) -> tuple[list[int], Arrays]:
        client.register(MATRIX)
        rng, counts = np.random.default_rng(0), [0]
        for k, machine in ((1, NEVER), (1, FAST), (1, FAST)):
            set_machine(client, machine)
            client.push_pull({"w": factors(rng, k)})
            counts.append(pushed_bytes(client))
        return np.diff(counts).tolist(), client._worker.arrays.encoder.residual(0)  # type: ignore[return-value]

    [(nbytes, residual)] = run(1, train, workers=1, push_compression="topk:ratio=0.2", optimizer="sgd:lr=1")
    assert min(nbytes) > factor_bytes(1, M, N, 1, 1) and np.any(residual)


# ---- mistakes -------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("bad", [np.nan, np.inf, 1e300, 1e25])
@pytest.mark.parametrize("factor", ["u", "v"])
@pytest.mark.parametrize("consistency", ["bsp", "local:every=2,local_lr=0.1"])
def test_nonfinite_factors_are_dropped_and_logged(
    bad: float, factor: str, consistency: str, caplog: pytest.LogCaptureFixture
) -> None:
    def train(client: ps.Client) -> Any:
        client.register({"w": np.zeros((M, N), np.float32), "b": np.zeros(M, np.float32)})
        set_machine(client)
        client.pull()
        u, v = np.ones((2, M)), np.ones((2, N))
        (u if factor == "u" else v)[1, 3] = bad
        (v if factor == "u" else u)[1, 3] = 1e25 if bad == 1e25 else 1  # finite factors whose product overflows
        future = client.push({"w": ps.Factors(u, v), "b": np.ones(M)})
        assert client.metrics.snapshot().total("nonfinite_pushes") == 1
        client.tick()
        client.tick()
        return future.result(), float(np.abs(client.pull()["w"]).max()), pushed_bytes(client)

    options = {"workers": 1, "consistency": consistency}
    assert run(1, train, **options) == [({"": ps.Refused("NaN or Inf in w")}, 0.0, 0)]
    assert [r.message for r in caplog.records if r.levelno >= logging.WARNING] == [
        "worker 0: push at clock 0 dropped: NaN or Inf in w"
    ]


def test_invalid_factors_raise_without_failing_the_job(seed: int | None) -> None:
    def train(client: ps.Client) -> float:
        frozen = {"f": ps.Options(frozen=True)}
        client.register({"w": np.zeros((M, N), np.float32), "b": np.zeros(M, np.float32), "f": np.ones((M, N))}, frozen)
        set_machine(client)
        client.pull()
        b = np.zeros(M)
        for grads, text in (
            ({"w": ps.Factors(np.ones((2, N)), np.ones((2, M)))}, r"'w': expected factors of shapes \(K, 96\) and"),
            ({"b": ps.Factors(np.ones((2, M)), np.ones((2, 1)))}, r"'b': expected an array, not factors"),
            ({"f": ps.Factors(np.ones((2, M)), np.ones((2, N)))}, r"'f': expected a trainable parameter"),
            ({"w": ps.Factors(["x"], [2])}, r"'w': expected factors of shapes"),  # type: ignore[arg-type]
        ):
            with pytest.raises(ps.ConfigError, match=f"push of {text}"):
                client.push(grads)
            with pytest.raises(ps.ConfigError, match=f"push of {text}"):
                client.push_pull(grads)
        client.push({"w": ps.Factors(np.ones((2, M)), np.ones((2, N))), "b": b})
        client.tick()
        return float(client.pull()["w"][0, 0])

    assert run(seed, train, optimizer="sgd:lr=1") == [-2, -2]


def test_empty_batch_is_zero_gradient() -> None:
    def train(client: ps.Client) -> tuple[Any, float]:
        client.register(MATRIX)
        set_machine(client)
        client.pull()
        k = 2 * client.rank
        future = client.push({"w": ps.Factors(np.ones((k, M)), np.ones((k, N)))}, weight=1)
        client.tick()
        client.pull()
        return future.result(), float(client.pull()["w"][0, 0])

    assert run(1, train, optimizer="sgd:lr=1") == [({"'w'": ps.Applied(1)}, -1.0)] * 2
