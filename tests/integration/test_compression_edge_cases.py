"""Compression edge cases: warmup, overflow, lost probes, codec changes and convergence."""

from __future__ import annotations

from typing import Any

import numpy as np
import pytest

import ps
from ps.config import RunConfig
from ps.controller.build import build_controller
from ps.keyspace import Parameter
from ps.messages import Enroll, Register, Rejected, Spec
from ps.sim.link_faults import LinkFaults
from ps.sim.simulator import Simulator
from ps.types import PeerId, WorkerId

N = 64
ONEBIT = "onebit:min_elements=0"


def pushed_bytes(client: ps.Client) -> int:
    return int(client.metrics.snapshot().counters["push_bytes", (("direction", "sent"),)])


@pytest.mark.parametrize("use_push_pull", [False, True])
def test_warmup_length_is_the_same_for_push_and_push_pull(use_push_pull: bool) -> None:
    def train(client: ps.Client) -> list[int]:
        client.register({"w": np.zeros(N, np.float32)})
        sizes, grads = [0], {"w": np.ones(N, np.float32)}
        client.pull()
        for _ in range(4):
            if use_push_pull:
                client.push_pull(grads)
            else:
                client.push(grads)
                client.tick()
                client.pull()
            sizes.append(pushed_bytes(client))
        return np.diff(sizes).tolist()

    with ps.LocalCluster(workers=1, push_compression=f"{ONEBIT},warmup=2", seed=1) as cluster:
        frame = 20 + 2 + N // 8
        assert cluster.run(train) == [[4 * N, 4 * N, frame, frame]]


@pytest.mark.parametrize("consistency", ["bsp", "async"])
@pytest.mark.parametrize(
    "codec", [ONEBIT, f"{ONEBIT},group=16", "fp16:min_elements=0", "topk:min_elements=0", "int8:min_elements=0"]
)
def test_compressed_pulls_preserve_overflow(consistency: str, codec: str) -> None:
    def train(client: ps.Client) -> list[bool]:
        client.register({"w": np.zeros(N, np.float32)})
        seen = []
        for grad in (1.0, -3e38, -3e38, 1.0):
            seen.append(bool(np.isfinite(client.pull()["w"]).all()))
            client.push({"w": np.full(N, grad, np.float32)})
            client.tick()
        return [*seen, bool(np.isfinite(client.pull()["w"]).all())]

    options: dict[str, Any] = {"consistency": consistency, "pull_compression": codec, "optimizer": "sgd:lr=1"}
    with ps.LocalCluster(workers=1, seed=1, **options) as cluster:
        assert cluster.run(train) == [[True, True, True, False, False]]


@pytest.mark.parametrize("seed", range(12))
def test_lost_probe_is_retransmitted(seed: int) -> None:
    config = RunConfig.check({"workers": 2, "compression": "auto", "resend_s": 0.05})
    sim = Simulator(config, LinkFaults(drop=0.2), seed=seed)
    scripts = [sim.run_worker(rank, lambda client: client.register({"w": np.zeros(N, np.float32)})) for rank in (0, 1)]
    sim.run(lambda: all(script.is_over for script in scripts), 100_000)
    assert [script.error for script in scripts] == [None, None]


def test_zero_bandwidth_is_rejected() -> None:
    controller = build_controller(RunConfig.check({"compression": "auto"}))
    controller.handle(PeerId("worker:0"), Enroll(WorkerId(0), False, 1), 0.0)
    spec = Spec.from_parameter(Parameter("w", (N,), "float32"))
    (answer,) = controller.handle(PeerId("worker:0"), Register(WorkerId(0), 1, 0, (spec,), 0.0), 0.0)
    assert isinstance(answer.body, Rejected) and "link: expected bytes per second > 0, got 0.0" in answer.body.reason


@pytest.mark.parametrize(
    "before", ["dgc:min_elements=0", "powersgd:min_elements=0", "threshold:min_elements=0", "none"]
)
@pytest.mark.parametrize("after", [ONEBIT, "dgc:min_elements=0", "topk:min_elements=0", "none:error_feedback=true"])
def test_incompatible_codec_state_is_reset(before: str, after: str) -> None:
    def train(client: ps.Client) -> dict[str, Any]:
        client.register({"w": np.zeros((8, 8), np.float32)})
        client.load_state(state)
        for clock in range(3):
            client.pull()
            client.push({"w": np.random.default_rng(clock).standard_normal((8, 8)).astype(np.float32)})
            client.tick()
        client.barrier()
        return client.state()

    state: dict[str, Any] = {}
    for codec in (before, after):
        with ps.LocalCluster(workers=1, push_compression=codec, seed=1) as cluster:
            (state,) = cluster.run(train)
            assert np.isfinite(cluster.pull()["w"]).all()


def test_diloco_converges_with_ten_percent_topk() -> None:
    """With sparse pulls as well, the loss would grow instead."""
    target = np.random.default_rng(0).standard_normal(4096).astype(np.float32)

    def train(client: ps.Client) -> None:
        values = client.register({"w": np.zeros_like(target)})
        for _ in range(400):
            values = client.push_pull({"w": values["w"] - target})

    diloco: dict[str, Any] = {"consistency": "local:every=1,local_lr=0.049", "optimizer": "nesterov:lr=0.7,decay=0.9"}
    with ps.LocalCluster(workers=2, seed=1, compression="topk:ratio=0.1", **diloco) as cluster:
        cluster.run(train)
        assert np.mean((cluster.pull()["w"] - target) ** 2) < 0.01


def test_parameter_codec_is_checked_against_the_scripts_optimizer() -> None:
    def train(client: ps.Client) -> None:
        options = {"w": ps.Options(push_compression="powersgd")}
        client.register({"w": np.zeros((N, N), np.float32)}, options, optimizer="nesterov:lr=0.7,decay=0.9")

    with ps.LocalCluster(seed=1, consistency="local") as cluster, pytest.raises(ps.ConfigError, match="diverges"):
        cluster.run(train)


@pytest.mark.parametrize("codec", ["onebit", "int8", "topk"])
def test_empty_parameter_bypasses_codec(codec: str) -> None:
    def train(client: ps.Client) -> tuple[int, ...]:
        client.register({"w": np.zeros((0, 5), np.float32)})
        for _ in range(2):
            client.push(client.pull())
            client.tick()
        return client.pull()["w"].shape

    with ps.LocalCluster(compression=f"{codec}:min_elements=0", seed=1) as cluster:
        assert cluster.run(train) == [(0, 5)]
