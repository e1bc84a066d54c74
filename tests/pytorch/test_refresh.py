"""After a barrier and after close, a worker's model equals the servers' bit for bit."""

from __future__ import annotations

import copy
from collections.abc import Callable
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch

import ps
from ps.torch import DistributedOptimizer, Pipeline
from tests.pytorch.models import Problem, flat, run

PROBLEM = Problem("mlp")
LOCAL = "local:every=4"


def train(client: ps.Client, clocks: int = 8, optimizers: int = 1, every: int = 99, **wrapper: Any) -> Any:
    model = PROBLEM.copy()
    wrapped = [
        DistributedOptimizer(torch.optim.SGD(list(model.parameters())[i::optimizers], 0.1), model, client, **wrapper)
        for i in range(optimizers)
    ]
    client.barrier()
    while client.clock < clocks and not client.should_stop:
        client.spend(0.05 * (1 + client.rank))
        model.zero_grad()
        PROBLEM.loss(model, client.clock, client.rank).backward()
        wrapped[client.clock % optimizers].step()
        if client.clock % every == 0:
            client.barrier()
    return model


def equals_servers(script: Callable[[ps.Client], Any], **options: Any) -> list[bool]:
    with ps.LocalCluster(2, 2, seed=1, **{"compression": "onebit", **options}) as cluster:
        models, saved = cluster.run(script), cluster.pull()
    return [all(np.array_equal(p.detach().numpy(), saved[n]) for n, p in model.named_parameters()) for model in models]


@pytest.mark.parametrize("compression", ["none", "onebit"])
@pytest.mark.parametrize("consistency", ["bsp", "ssp:staleness=3", "async", "quorum:n=1", LOCAL, f"async_{LOCAL}"])
def test_barrier_refreshes_model(consistency: str, compression: str, caplog: pytest.LogCaptureFixture) -> None:
    options = {"consistency": consistency, "compression": compression}
    assert all(equals_servers(lambda client: copy.deepcopy(train(client, every=4)), **options))
    assert "modified parameter" not in caplog.text


@pytest.mark.parametrize("wrapper", [{}, {"overlap": True}, {"optimizers": 2}], ids=str)
def test_barrier_and_close_refresh_every_wrapper(wrapper: dict[str, Any]) -> None:
    assert all(equals_servers(lambda client: copy.deepcopy(train(client, every=4, **wrapper))))
    assert all(equals_servers(lambda client: train(client, **wrapper)))
    assert not any(equals_servers(lambda client: copy.deepcopy(train(client, **wrapper))))


@pytest.mark.parametrize("compression", ["none", "int8"])
@pytest.mark.parametrize("clocks", [7, 8])
@pytest.mark.parametrize("variant", ["", ",fragments=2", ",overlap=1,mix=0.5"])
def test_close_completes_last_round(variant: str, clocks: int, compression: str) -> None:
    options = {"consistency": LOCAL + variant, "compression": compression}
    assert all(equals_servers(lambda client: train(client, clocks, every=clocks), **options))


def test_close_mid_round_releases_barriers() -> None:
    def script(client: ps.Client) -> Any:
        model = train(client, 6)
        for _ in range(2 * client.rank):
            client.barrier()
        return model

    assert all(equals_servers(script, consistency=LOCAL))


def test_close_warns_if_last_round_takes_too_long(caplog: pytest.LogCaptureFixture) -> None:
    def script(client: ps.Client) -> Any:
        model = train(client, 6)
        client.spend(5 * client.rank)
        client.close(timeout=1)
        return model

    assert equals_servers(script, consistency=LOCAL) == [False, True]
    assert "may differ from the servers' final one" in caplog.text


@pytest.mark.parametrize("consistency", ["bsp", "ssp:staleness=1", LOCAL])
def test_last_worker_of_stopped_job_has_saved_model(consistency: str, caplog: pytest.LogCaptureFixture) -> None:
    def script(client: ps.Client) -> Any:
        model = train(client, 50 if client.rank else 6)
        client.stop("enough")
        return model

    assert equals_servers(script, consistency=consistency)[1]
    assert "may differ" not in caplog.text


@pytest.mark.parametrize("consistency", ["bsp", "async", LOCAL])
def test_reloaded_and_converted_weights_are_kept(consistency: str) -> None:
    def script(client: ps.Client) -> Any:
        model = train(client)
        model.load_state_dict(PROBLEM.model.state_dict())
        client.barrier()
        return model.double() if client.rank else model

    for model in run(script, 2, seed=1, consistency=consistency, compression="onebit"):
        assert torch.equal(flat(model.float()), flat(PROBLEM.model))


def test_close_refreshes_pipeline_stages() -> None:
    def script(client: ps.Client) -> Any:
        stage = Pipeline(torch.nn.Sequential(*PROBLEM.copy().children()), client)
        optimizer = DistributedOptimizer(torch.optim.SGD(stage.parameters(), 0.1), stage, client)
        for _ in range(3):
            client.barrier()
            optimizer.zero_grad()
            stage.backward(PROBLEM.x, PROBLEM.y, torch.nn.functional.cross_entropy)
            optimizer.step()
        return stage

    assert all(equals_servers(script, parts=2))


@pytest.mark.parametrize("consistency", ["bsp", LOCAL])
@pytest.mark.usefixtures("killed_at_end")
def test_resume_at_barrier_is_exact(consistency: str, tmp_path: Path) -> None:
    def result(start: int, stop: int, **options: Any) -> torch.Tensor:
        def script(client: ps.Client) -> Any:
            assert client.clock == start
            return train(client, stop, every=8)

        return flat(run(script, 2, seed=1, consistency=consistency, compression="onebit", **options)[0])

    checkpointing = {"checkpoint_dir": str(tmp_path), "checkpoint_every": "8clocks"}
    result(0, 12, **checkpointing)
    assert torch.equal(result(8, 16, **checkpointing), result(0, 16))
