"""Dynamic embeddings train like PyTorch's fixed-size embeddings."""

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
    """A model that takes its embedding modules as arguments, so that they can come from `ps.torch` or `torch.nn`."""

    def __init__(self, single: nn.Module, bag: nn.Module) -> None:
        super().__init__()
        torch.manual_seed(1)
        self.single, self.bag, self.top = single, bag, nn.Linear(WIDTH, 1)

    def forward(self, ids: torch.Tensor) -> torch.Tensor:
        pooled = self.bag(ids) + self.bag(ids.reshape(-1), torch.arange(0, ids.numel(), ids.shape[1]))
        score: torch.Tensor = self.top(self.single(ids).sum(1) * pooled + self.single(ids[:, 0]))
        return score[:, 0]


def run_steps(model: Model, optimizer: torch.optim.Optimizer) -> list[float]:
    """Train with two accumulated batches per step, and return the losses."""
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
def test_training_matches_torch_embedding(kind: str, mode: str) -> None:
    def train(client: ps.Client) -> None:
        model = Model(
            ps.torch.Embedding(WIDTH, "uniform:bound=0.3"), ps.torch.EmbeddingBag(WIDTH, mode, "normal:std=0.2")
        )
        optimizer = ps.torch.DistributedOptimizer(OPTIMIZERS[kind](model.parameters()), model, client)
        first = client.pull([], rows=dict.fromkeys(("single", "bag"), np.arange(ROWS)))
        reference = Model(nn.Embedding(ROWS, WIDTH), nn.EmbeddingBag(ROWS, WIDTH, mode=mode))
        reference.top.load_state_dict(model.top.state_dict())
        for name, rows in first.items():
            reference.get_submodule(name).weight.data = torch.from_numpy(rows.copy())
        expected = run_steps(reference, OPTIMIZERS[kind](reference.parameters()))
        np.testing.assert_allclose(run_steps(model, optimizer), expected, rtol=1e-4)
        last = client.pull([], rows=dict.fromkeys(("single", "bag"), np.arange(ROWS)))
        for name, rows in last.items():
            np.testing.assert_allclose(rows, reference.get_submodule(name).weight.detach(), atol=1e-5)

    with ps.LocalCluster(seed=1) as cluster:
        cluster.run(train)


def test_lookup_under_no_grad_creates_no_rows() -> None:
    def train(client: ps.Client) -> None:
        model = Model(ps.torch.Embedding(WIDTH), ps.torch.EmbeddingBag(WIDTH))
        optimizer = ps.torch.DistributedOptimizer(OPTIMIZERS["sgd"](model.parameters()), model, client)
        with torch.no_grad():
            model(torch.arange(8).reshape(2, 4))
        optimizer.step()
        client.barrier()

    with ps.LocalCluster(seed=1) as cluster:
        cluster.run(train)
        assert len(cluster.table("single")[0]) == 0


class TableOnlyModel(nn.Module):
    """A model whose output depends only on its table. The dense bias never gets a gradient."""

    def __init__(self) -> None:
        super().__init__()
        self.users, self.bias = ps.torch.Embedding(WIDTH), nn.Parameter(torch.zeros(1))

    def forward(self, ids: torch.Tensor) -> torch.Tensor:
        return self.users(ids).sum()


def wrap(client: ps.Client, model: nn.Module, **options: Any) -> ps.torch.DistributedOptimizer:
    return ps.torch.DistributedOptimizer(OPTIMIZERS["sgd"](model.parameters()), model, client, **options)


def test_rows_train_without_any_dense_gradient() -> None:
    def train(client: ps.Client) -> None:
        model = TableOnlyModel()
        optimizer = wrap(client, model)
        model(torch.tensor([3, -4])).backward()
        optimizer.step()

    with ps.LocalCluster(seed=1) as cluster:
        cluster.run(train)
        assert cluster.table("users")[0].tolist() == [-4, 3]


def test_repeated_backward_counts_each_gradient_once() -> None:
    def train(client: ps.Client) -> Any:
        model, ids = TableOnlyModel(), torch.tensor([3])
        optimizer = wrap(client, model)
        before = model(ids)
        for _ in range(3):
            before.backward(retain_graph=True)
        optimizer.step()
        return (before - model(ids)).item()

    with ps.LocalCluster(seed=1) as cluster:
        assert cluster.run(train)[0] == pytest.approx(3 * WIDTH * 0.05, rel=1e-4)


def test_zero_grad_discards_pending_row_gradients() -> None:
    def train(client: ps.Client) -> None:
        model = TableOnlyModel()
        optimizer = wrap(client, model)
        model(torch.tensor([3])).backward()
        loss = model(torch.tensor([5]))  # many scripts run forward before zero_grad
        optimizer.zero_grad()
        loss.backward()
        optimizer.step()

    with ps.LocalCluster(seed=1) as cluster:
        cluster.run(train)
        assert cluster.table("users")[0].tolist() == [5]


def test_same_module_name_in_two_models_gives_separate_tables() -> None:
    def train(client: ps.Client) -> None:
        models = TableOnlyModel(), TableOnlyModel()
        for index, (model, optimizer) in enumerate([(model, wrap(client, model)) for model in models]):
            model(torch.tensor([index])).backward()
            optimizer.step()
        wrap(client, models[1])  # wrapping again reuses the table

    with ps.LocalCluster(seed=1) as cluster:
        cluster.run(train)
        assert [cluster.table(name)[0].tolist() for name in ("users", "model2.users")] == [[0], [1]]


def test_model_with_tables_can_be_copied_and_saved() -> None:
    def train(client: ps.Client) -> None:
        model, ids, file = TableOnlyModel(), torch.tensor([3]), BytesIO()
        wrap(client, model)
        assert deepcopy(model)(ids) == model(ids)
        torch.save(model, file)
        file.seek(0)
        with pytest.raises(ps.ConfigError, match="before the first forward pass"):
            torch.load(file, weights_only=False)(ids)

    with ps.LocalCluster(seed=1) as cluster:
        cluster.run(train)


def test_clip_norm_and_scaler_are_rejected_with_tables() -> None:
    def train(client: ps.Client) -> None:
        scaler = torch.amp.GradScaler("cpu")
        for options in ({"clip_norm": 1.0}, {"scaler": scaler}):
            with pytest.raises(ps.ConfigError, match=f"table 'users': .* Remove (the )?{next(iter(options))}"):
                wrap(client, TableOnlyModel(), **options)
        model = TableOnlyModel()
        optimizer = wrap(client, model, scaler=torch.amp.GradScaler("cpu", enabled=False))
        scaler.scale(model(torch.tensor([3])) + model.bias.sum()).backward()
        with pytest.raises(ps.ConfigError, match="cannot be combined with a GradScaler"):
            scaler.step(optimizer)

    with ps.LocalCluster(seed=1) as cluster:
        cluster.run(train)


def test_unwrapped_model_and_lr_change_are_rejected() -> None:
    def train(client: ps.Client) -> None:
        model = Model(ps.torch.Embedding(WIDTH), ps.torch.EmbeddingBag(WIDTH))
        with pytest.raises(ps.ConfigError, match="Wrap the model in ps"):
            model(torch.arange(8).reshape(2, 4))
        inner = OPTIMIZERS["sgd"](model.parameters())
        optimizer = ps.torch.DistributedOptimizer(inner, model, client)
        model(torch.arange(8).reshape(2, 4)).sum().backward()
        inner.param_groups[0]["lr"] = 0.01
        with pytest.raises(ps.ConfigError, match=r"table 'single': expected lr=0.05 in all groups.*got 0.01"):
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
        optimizer = wrap(client, nn.ModuleDict({"table": table, "top": nn.Linear(1, 1)}))
        accumulate(table)
        optimizer.step()
        return client.pull([], rows={"table": np.arange(ROWS)})["table"]

    options = {"mode": "sum"} if bags else {}
    reference = (nn.EmbeddingBag if bags else nn.Embedding).from_pretrained(initial.clone(), freeze=False, **options)
    accumulate(reference)
    with ps.LocalCluster(seed=1) as cluster:
        np.testing.assert_allclose(cluster.run(train)[0], initial - 0.05 * reference.weight.grad, atol=1e-6)
