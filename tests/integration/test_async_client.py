"""`AsyncClient` and async training functions."""

from __future__ import annotations

import asyncio
from functools import partial
from typing import Any

import numpy as np
import pytest

import ps
from tests.integration.helpers import (
    DEADLINE_S,
    assert_equal,
    live_ps_threads,
    make_cluster,
    model,
    random_gradients,
    run,
    training_loop,
)


async def train_async(client: ps.AsyncClient, clocks: int) -> dict[str, Any]:
    """Run the async equivalent of the shared training loop."""
    rng = np.random.default_rng(client.rank)
    await client.register(model())
    while client.clock < clocks:
        grads = random_gradients(await client.pull(), rng)
        await client.push(grads, client.rank + 1)
        await client.tick()
    await client.barrier()
    return await client.pull()


class Trainer:
    """A callable object, not a function."""

    async def __call__(self, client: ps.AsyncClient) -> int:
        return client.rank


def test_async_training_matches_sync_training(seed: int | None) -> None:
    expected = run(seed, training_loop(5), servers=2)
    assert_equal(run(seed, partial(train_async, clocks=5), servers=2)[1], expected[1])
    assert live_ps_threads() == []


def test_async_callable_object_runs_inside_event_loop(seed: int | None) -> None:
    async def main() -> list[Any]:
        return run(seed, Trainer())

    assert asyncio.run(main()) == [0, 1]


def test_client_calls_can_be_awaited(seed: int | None) -> None:
    async def train(client: ps.AsyncClient) -> list[Any]:
        x = {"w": np.ones(3, np.float32)}
        registered = await client.register(x, {"w": ps.Options(lr_scale=0.5)}, timeout=10)
        assert registered["w"] is not x["w"] and (registered["w"] == 1).all()
        assert (client.size, client.seed, client.clock) == (2, seed or 0, 0)
        out = {"w": np.zeros(3, np.float32)}
        assert (await client.pull(["w"], out=out, timeout=10))["w"] is out["w"]
        future = await client.push(x, weight=2, copy=False, timeout=10)
        await client.tick()
        assert await client.verdict(future, 10) == {"'w'": ps.Applied(1)}
        await client.log(loss=0.5)
        if client.rank == 0:
            await client.set_lr(1.0, at_clock=1)
        await client.barrier(timeout=10)
        values = await client.push_pull(x, out=out)
        assert client.lr == 1.0 and values["w"] is out["w"]
        assert not await client.should_stop
        await client.barrier()
        await client.stop("enough")
        while not await client.should_stop:
            client.sync.spend(0.001)
        return [float(value) for value in values["w"]]

    with make_cluster(seed, optimizer="sgd:lr=0.5") as local:
        assert local.run(train, timeout=DEADLINE_S) == [[0.25] * 3] * 2
        assert local.status()["stopped"] == "worker 0: enough" or local.status()["stopped"] == "worker 1: enough"


def test_other_tasks_run_while_a_call_waits() -> None:
    async def train(client: ps.AsyncClient) -> list[str]:
        order = []
        await client.register({"w": np.zeros(3, np.float32)})

        async def wait() -> None:
            await client.barrier()
            order.append("barrier")

        async def work() -> None:
            order.append("work")
            await client.log(worked=1)  # runs after the barrier: one call at a time
            order.append("logged")

        waiting = asyncio.create_task(wait())
        await asyncio.sleep(0)
        if client.rank == 0:
            await work()
        await waiting
        return order

    first, second = run(None, train)
    assert first == ["work", "barrier", "logged"] and second == ["barrier"]


def test_data_shard_requires_the_sync_client(seed: int | None) -> None:
    async def train(client: ps.AsyncClient) -> int:
        await client.register({"w": np.zeros(3, np.float32)})
        with pytest.raises(ps.ConfigError, match=r"expected a ps.Client, got AsyncClient; write client.sync"):
            ps.data.shard((np.arange(9),), client, batch=2, epochs=1)  # type: ignore[arg-type]
        seen = 0
        for (rows,) in ps.data.shard((np.arange(9),), client.sync, batch=2, epochs=2):
            seen += len(rows)
            await client.push_pull({"w": np.ones(3, np.float32)})
        return seen

    assert sum(run(seed, train)) == 18


def test_async_exception_propagates_without_leaking_threads(seed: int | None) -> None:
    async def train(client: ps.AsyncClient) -> None:
        await client.register({"w": np.zeros(3, np.float32)})
        await client.barrier()
        if client.rank == 1:
            raise KeyError("lost")
        await client.tick()
        await client.pull()

    with pytest.raises(KeyError, match="lost"):
        run(seed, train)
    assert live_ps_threads() == []


def test_killed_async_worker_leaves_no_thread(seed: int | None) -> None:
    async def train(client: ps.AsyncClient) -> int:
        await client.register({"w": np.zeros(3, np.float32)})
        while client.clock < 6:
            await client.push_pull({"w": np.ones(3, np.float32)})
            if client.rank == 1 and client.clock == 3:
                local.kill("worker:1")
        return client.clock

    with make_cluster(seed, workers=3) as local:
        assert local.run(train, timeout=DEADLINE_S) == [6, None, 6]
    assert live_ps_threads() == []


def test_async_client_wraps_connected_client(capsys: pytest.CaptureFixture[str]) -> None:
    async def main() -> float:
        async with ps.AsyncClient(ps.connect()) as client:
            await client.register({"w": np.zeros(3, np.float32)})
            return float((await client.push_pull({"w": np.ones(3, np.float32)}))["w"][0])

    assert asyncio.run(main()) == pytest.approx(-0.1)
    assert live_ps_threads() == [] and "one-worker cluster" in capsys.readouterr().err
