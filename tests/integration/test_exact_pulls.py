"""After a barrier, pulls return the servers' values bit for bit, whatever the pull codec."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Any

import numpy as np
import pytest

import ps
from ps.types import Array

LOCAL = "local:every=2,local_lr=0.1"
INITIAL = {"w": np.zeros((64, 64), np.float32), "b": np.zeros(8, np.float32)}


def gradients(client: ps.Client, values: dict[str, Array]) -> dict[str, Array]:
    random = np.random.default_rng([client.rank, client.clock])
    return {name: values[name] - random.standard_normal(values[name].shape, np.float32) for name in INITIAL}


def train(
    client: ps.Client, clocks: int = 8, every: int = 4, pulls: bool = True, at_barrier: Callable[..., Any] = id
) -> bytes:
    """Train with a start-up barrier, one after `every` clocks and a final one."""
    client.register(INITIAL)
    client.barrier()
    values = client.pull()
    while client.clock < clocks:
        client.spend(0.05 * (1 + client.rank))
        values = client.push_pull(gradients(client, values))
        if client.clock % every == 0:
            client.barrier()
            at_barrier(client)
            values = client.pull() if pulls else values
    client.barrier()
    return client.pull()["w"].tobytes()


def run(script: Callable[[ps.Client], bytes], **options: Any) -> bytes:
    with ps.LocalCluster(2, 2, seed=1, **{"compression": "onebit", **options}) as cluster:
        first, second = cluster.run(script)
        assert len({first, second, cluster.pull()["w"].tobytes()}) == 1
    return bytes(first)


@pytest.mark.parametrize("codec", ["none", "onebit", "int8", "fp16", "bf16", "qsgd", "topk", "powersgd"])
@pytest.mark.parametrize("consistency", ["bsp", "ssp:staleness=3", "async", "quorum:n=1", LOCAL, f"async_{LOCAL}"])
def test_pull_after_barrier_equals_servers(consistency: str, codec: str) -> None:
    run(train, consistency=consistency, compression=codec, optimizer="sgd:lr=0.1")


@pytest.mark.parametrize("consistency", ["bsp", LOCAL])
@pytest.mark.parametrize(("stop", "every", "pulls"), [(10, 4, True), (10, 4, False), (8, 4, True), (8, 99, True)])
def test_resume_at_barrier_is_exact(consistency: str, stop: int, every: int, pulls: bool, tmp_path: Path) -> None:
    script = partial(train, clocks=14, every=every, pulls=pulls)
    options = {"consistency": consistency, "checkpoint_dir": str(tmp_path), "checkpoint_every": "8clocks"}
    run(partial(script, clocks=stop), **options)

    def resumed(client: ps.Client) -> bytes:
        assert client.clock == 8
        return script(client)

    assert len({run(resumed, **options, resume="1" if stop > 8 else "auto"), run(script, consistency=consistency)}) == 1


@pytest.mark.parametrize("consistency", ["bsp", LOCAL])
def test_failover_between_barrier_and_pull_changes_nothing(consistency: str) -> None:
    with ps.LocalCluster(1, 2, seed=1, replicas=2, compression="onebit", consistency=consistency) as cluster:

        def crash(client: ps.Client) -> None:
            if (client.rank, client.clock) == (0, 4):
                cluster.kill("server:0")

        results = cluster.run(partial(train, at_barrier=crash))
    assert len({*results, run(train, consistency=consistency)}) == 1


def test_barrier_keeps_unsent_local_steps() -> None:
    def script(client: ps.Client) -> None:
        values = client.register(INITIAL)
        for _ in range(2):
            values = client.push_pull(gradients(client, values))
        client.barrier()
        client.step_to({"w": values["w"] + 1})
        client.tick()
        assert np.array_equal(client.pull()["w"], values["w"] + 1)
        client.barrier()
        assert np.array_equal(client.pull()["w"], values["w"] + 1)

    with ps.LocalCluster(seed=1, compression="onebit", consistency=LOCAL) as cluster:
        cluster.run(script)
