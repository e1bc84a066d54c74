"""Embeddings without a number of rows train as torch's own do that have all of them."""

from __future__ import annotations

from collections.abc import Callable
from copy import deepcopy
from io import BytesIO
from typing import Any

import numpy as np
import pytest
import torch
from torch import nn
from torch.nn import functional as F

import ps
import ps.torch

ROWS, WIDTH = 40, 3
OPTIMIZERS: dict[str, Callable[[Any], torch.optim.Optimizer]] = {
    "sgd": lambda parameters: torch.optim.SGD(parameters, lr=0.05),
    "adagrad": lambda parameters: torch.optim.Adagrad(parameters, lr=0.1),
}


class Model(nn.Module):
    """ids: made anew for each model, ours or torch's own."""

    def __init__(self, one: nn.Module, bag: nn.Module) -> None:
        super().__init__()
        torch.manual_seed(1)
        self.one, self.bag, self.top = one, bag, nn.Linear(WIDTH, 1)

    def forward(self, ids: torch.Tensor) -> torch.Tensor:
        pooled = self.bag(ids) + self.bag(ids.reshape(-1), torch.arange(0, ids.numel(), ids.shape[1]))
        score: torch.Tensor = self.top(self.one(ids).sum(1) * pooled + self.one(ids[:, 0]))
        return score[:, 0]


def trained(model: Model, optimizer: torch.optim.Optimizer) -> list[float]:
    """Losses; each step takes what two batches have added up."""
    rng, losses = np.random.default_rng(3), []
    for _ in range(10):
        optimizer.zero_grad()
        for _ in range(2):
            ids = torch.from_numpy(rng.integers(0, ROWS, (8, 4)))
            loss = F.mse_loss(model(ids), ids.sum(1) / ROWS)
            loss.backward()
            losses.append(loss.item())
        optimizer.step()
    return losses


@pytest.mark.parametrize("kind", OPTIMIZERS)
@pytest.mark.parametrize("mode", ["sum", "mean", "max"])
def test_it_trains_as_an_embedding_of_torch_with_all_rows(kind: str, mode: str) -> None:
    def train(client: ps.Client) -> None:
        ours = Model(
            ps.torch.Embedding(WIDTH, "uniform:bound=0.3"), ps.torch.EmbeddingBag(WIDTH, mode, "normal:std=0.2")
        )
        optimizer = ps.torch.DistributedOptimizer(OPTIMIZERS[kind](ours.parameters()), ours, client)
        first = client.pull([], rows=dict.fromkeys(("one", "bag"), np.arange(ROWS)))
        theirs = Model(nn.Embedding(ROWS, WIDTH), nn.EmbeddingBag(ROWS, WIDTH, mode=mode))
        theirs.top.load_state_dict(ours.top.state_dict())
        for name, rows in first.items():
            theirs.get_submodule(name).weight.data = torch.from_numpy(rows.copy())
        expected = trained(theirs, OPTIMIZERS[kind](theirs.parameters()))
        np.testing.assert_allclose(trained(ours, optimizer), expected, rtol=1e-4)
        last = client.pull([], rows=dict.fromkeys(("one", "bag"), np.arange(ROWS)))
        for name, rows in last.items():
            np.testing.assert_allclose(rows, theirs.get_submodule(name).weight.detach(), atol=1e-5)

    with ps.LocalCluster(seed=1) as cluster:
        cluster.run(train)


def test_looking_without_gradients_trains_nothing() -> None:
    def train(client: ps.Client) -> None:
        model = Model(ps.torch.Embedding(WIDTH), ps.torch.EmbeddingBag(WIDTH))
        optimizer = ps.torch.DistributedOptimizer(OPTIMIZERS["sgd"](model.parameters()), model, client)
        with torch.no_grad():
            model(torch.arange(8).reshape(2, 4))
        optimizer.step()
        client.barrier()

    with ps.LocalCluster(seed=1) as cluster:
        cluster.run(train)
        assert len(cluster.table("one")[0]) == 0


class Factors(nn.Module):
    """Its bias takes no part in what it returns."""

    def __init__(self) -> None:
        super().__init__()
        self.users, self.bias = ps.torch.Embedding(WIDTH), nn.Parameter(torch.zeros(1))

    def forward(self, ids: torch.Tensor) -> torch.Tensor:
        return self.users(ids).sum()


def wrapped(client: ps.Client, model: nn.Module, **options: Any) -> ps.torch.DistributedOptimizer:
    return ps.torch.DistributedOptimizer(OPTIMIZERS["sgd"](model.parameters()), model, client, **options)


def test_rows_learn_where_no_parameter_of_torch_has_a_gradient() -> None:
    def train(client: ps.Client) -> None:
        model = Factors()
        optimizer = wrapped(client, model)
        model(torch.tensor([3, -4])).backward()
        optimizer.step()

    with ps.LocalCluster(seed=1) as cluster:
        cluster.run(train)
        assert cluster.table("users")[0].tolist() == [-4, 3]


def test_each_backward_through_one_graph_counts_once() -> None:
    def train(client: ps.Client) -> Any:
        model, ids = Factors(), torch.tensor([3])
        optimizer = wrapped(client, model)
        before = model(ids)
        for _ in range(3):
            before.backward(retain_graph=True)
        optimizer.step()
        return (before - model(ids)).item()

    with ps.LocalCluster(seed=1) as cluster:
        assert cluster.run(train)[0] == pytest.approx(3 * WIDTH * 0.05, rel=1e-4)


def test_zero_grad_drops_the_gradients_of_rows_that_were_not_stepped() -> None:
    def train(client: ps.Client) -> None:
        model = Factors()
        optimizer = wrapped(client, model)
        model(torch.tensor([3])).backward()
        loss = model(torch.tensor([5]))  # many scripts look before they call it
        optimizer.zero_grad()
        loss.backward()
        optimizer.step()

    with ps.LocalCluster(seed=1) as cluster:
        cluster.run(train)
        assert cluster.table("users")[0].tolist() == [5]


def test_two_models_with_modules_of_one_name_have_a_table_each() -> None:
    def train(client: ps.Client) -> None:
        models = Factors(), Factors()
        for place, (model, optimizer) in enumerate([(model, wrapped(client, model)) for model in models]):
            model(torch.tensor([place])).backward()
            optimizer.step()
        wrapped(client, models[1])  # again: it keeps its table

    with ps.LocalCluster(seed=1) as cluster:
        cluster.run(train)
        assert [cluster.table(name)[0].tolist() for name in ("users", "model2.users")] == [[0], [1]]


def test_a_model_with_tables_can_be_copied_and_saved() -> None:
    def train(client: ps.Client) -> None:
        model, ids, file = Factors(), torch.tensor([3]), BytesIO()
        wrapped(client, model)
        assert deepcopy(model)(ids) == model(ids)
        torch.save(model, file)
        file.seek(0)
        with pytest.raises(ps.ConfigError, match="wrap it before"):
            torch.load(file, weights_only=False)(ids)

    with ps.LocalCluster(seed=1) as cluster:
        cluster.run(train)


def test_gradients_that_would_be_clipped_or_unscaled_without_their_rows_are_refused() -> None:
    def train(client: ps.Client) -> None:
        scaler = torch.amp.GradScaler("cpu")
        for options in ({"clip_norm": 1.0}, {"scaler": scaler}):
            with pytest.raises(ps.ConfigError, match=f"table 'users': .* Remove (the )?{next(iter(options))}"):
                wrapped(client, Factors(), **options)
        model = Factors()
        optimizer = wrapped(client, model, scaler=torch.amp.GradScaler("cpu", enabled=False))
        scaler.scale(model(torch.tensor([3])) + model.bias.sum()).backward()
        with pytest.raises(ps.ConfigError, match="cannot be combined with a GradScaler"):
            scaler.step(optimizer)

    with ps.LocalCluster(seed=1) as cluster:
        cluster.run(train)


def test_what_tables_cannot_do_yet_is_said() -> None:
    def train(client: ps.Client) -> None:
        model = Model(ps.torch.Embedding(WIDTH), ps.torch.EmbeddingBag(WIDTH))
        with pytest.raises(ps.ConfigError, match="expected its model in a ps"):
            model(torch.arange(8).reshape(2, 4))
        own = OPTIMIZERS["sgd"](model.parameters())
        optimizer = ps.torch.DistributedOptimizer(own, model, client)
        model(torch.arange(8).reshape(2, 4)).sum().backward()
        own.param_groups[0]["lr"] = 0.01
        with pytest.raises(ps.ConfigError, match=r"table 'one': expected lr=0.05 in all groups.*got 0.01"):
            optimizer.step()

    with ps.LocalCluster(seed=1) as cluster:
        cluster.run(train)


@pytest.mark.parametrize("bags", [False, True])
@pytest.mark.parametrize("in_place", [False, True])
def test_reused_buffers_and_in_place_outputs_match_torch(bags: bool, in_place: bool) -> None:
    """The ids, offsets, weights and output gradient are each overwritten after `backward`."""
    initial = torch.linspace(-1, 1, ROWS * WIDTH).reshape(ROWS, WIDTH)

    def accumulate(table: nn.Module) -> None:
        ids, offsets, weights = torch.arange(4), torch.tensor([0, 1]), torch.ones(4)
        grad = torch.ones(2 if bags else 4, WIDTH)
        for _ in range(3):
            output = table(ids, offsets, weights) if bags else table(ids)
            if in_place:
                output *= 2
            output.view(-1).backward(grad.view(-1))
            for buffer in (ids, offsets[1:], weights, grad):
                buffer.add_(1)

    def train(client: ps.Client) -> Any:
        kind = ps.torch.EmbeddingBag if bags else ps.torch.Embedding
        table = kind(WIDTH, start=(range(ROWS), initial.numpy()), **options)
        optimizer = wrapped(client, nn.ModuleDict({"table": table, "top": nn.Linear(1, 1)}))
        accumulate(table)
        optimizer.step()
        return client.pull([], rows={"table": np.arange(ROWS)})["table"]

    options = {"mode": "sum"} if bags else {}
    reference = (nn.EmbeddingBag if bags else nn.Embedding).from_pretrained(initial.clone(), freeze=False, **options)
    accumulate(reference)
    with ps.LocalCluster(seed=1) as cluster:
        np.testing.assert_allclose(cluster.run(train)[0], initial - 0.05 * reference.weight.grad, atol=1e-6)
