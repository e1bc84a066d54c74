"""Training under `bsp` matches one process that steps a PyTorch optimizer with the mean of the workers' gradients."""

from __future__ import annotations

import pytest
import torch

from tests.pytorch.models import Gradient, OptimizerFactory, Problem, distance, train_distributed, train_reference

STEPS = 30
OPTIMIZERS: dict[str, OptimizerFactory] = {
    "sgd": lambda model: torch.optim.SGD(model.parameters(), 0.05),
    "momentum": lambda model: torch.optim.SGD(model.parameters(), 0.02, momentum=0.9, weight_decay=1e-3),
    "nesterov": lambda model: torch.optim.SGD(model.parameters(), 0.02, momentum=0.9, nesterov=True),
    "adam": lambda model: torch.optim.Adam(model.parameters(), 2e-3, betas=(0.8, 0.99), eps=1e-6),
    "adamw": lambda model: torch.optim.AdamW(model.parameters(), 2e-3, eps=1e-6, weight_decay=0.1),
    "adagrad": lambda model: torch.optim.Adagrad(model.parameters(), 0.02),
    "rmsprop": lambda model: torch.optim.RMSprop(model.parameters(), 1e-3, alpha=0.95),
}


@pytest.mark.parametrize("name", sorted(OPTIMIZERS))
@pytest.mark.parametrize("workers", [1, 3])
def test_bsp_matches_reference_in_float64(name: str, workers: int) -> None:
    problem = Problem("mlp", dtype=torch.float64)
    values = train_distributed(problem, OPTIMIZERS[name], workers, STEPS)
    assert all(torch.equal(values[0], other) for other in values)
    assert distance(values[0], train_reference(problem, OPTIMIZERS[name], workers, STEPS)) < 1e-12


@pytest.mark.parametrize("kind", ["cnn", "gpt", "mlp"])
@pytest.mark.parametrize("name", ["adam", "adamw", "momentum", "sgd"])
def test_bsp_matches_reference_in_float32(kind: str, name: str) -> None:
    """The bounds allow for two rounding effects.

    PyTorch's AdamW computes 1 - lr * weight_decay in float32, an error of 3e-8 per step that the servers do not make.
    Adam on a GPT amplifies one rounding error to 1e-5, which is also the gap between PyTorch's fused and foreach
    implementations.
    """
    bound = {"adam": 1e-6, "adamw": 5e-6}.get(name, 1e-6) * (20 if kind == "gpt" and "adam" in name else 1)
    problem = Problem(kind)
    values = train_distributed(problem, OPTIMIZERS[name], 2, STEPS)
    assert distance(values[0], train_reference(problem, OPTIMIZERS[name], 2, STEPS)) < bound


@pytest.mark.parametrize("kind", ["cnn", "gpt"])
def test_cnn_and_gpt_match_reference_in_float64(kind: str) -> None:
    problem = Problem(kind, dtype=torch.float64)
    values = train_distributed(problem, OPTIMIZERS["adamw"], 2, STEPS)
    assert distance(values[0], train_reference(problem, OPTIMIZERS["adamw"], 2, STEPS)) < 1e-11


def test_per_group_lr_and_weight_decay_are_applied() -> None:
    problem = Problem("mlp", dtype=torch.float64)

    def make(model: torch.nn.Module) -> torch.optim.Optimizer:
        assert isinstance(model, torch.nn.Sequential)
        groups = [
            {"params": model[0].parameters(), "lr": 0.01, "weight_decay": 0.1},
            {"params": [*model[2].parameters(), *model[4].parameters()], "lr": 0.05},
        ]
        return torch.optim.SGD(groups, 0.05, momentum=0.5)

    assert distance(train_distributed(problem, make, 2, STEPS)[0], train_reference(problem, make, 2, STEPS)) < 1e-12


def test_servers_follow_torch_scheduler() -> None:
    problem, steps = Problem("mlp", dtype=torch.float64), 40

    def schedule(optimizer: torch.optim.Optimizer) -> torch.optim.lr_scheduler.LRScheduler:
        return torch.optim.lr_scheduler.CosineAnnealingLR(optimizer, steps)

    values = train_distributed(problem, OPTIMIZERS["momentum"], 2, steps, schedule=schedule)
    assert distance(values[0], train_reference(problem, OPTIMIZERS["momentum"], 2, steps, schedule=schedule)) < 1e-12


def test_gradients_are_weighted_by_example_count() -> None:
    """Batches of 12 and 4 examples give the same step as one batch of 16."""
    problem, batches = Problem("mlp", dtype=torch.float64), (12, 4)
    values = train_distributed(problem, OPTIMIZERS["sgd"], 2, 10, batches=batches)
    assert distance(values[0], train_reference(problem, OPTIMIZERS["sgd"], 2, 10, batches=batches)) < 1e-12


def test_clip_norm_applies_to_each_workers_gradient() -> None:
    problem = Problem("mlp", dtype=torch.float64)

    def clip(grads: Gradient) -> Gradient:
        norm = torch.sqrt(sum((g.square().sum() for g in grads), torch.zeros((), dtype=torch.float64)))
        return [g * (0.05 / norm).clamp(max=1.0) for g in grads]

    values = train_distributed(problem, OPTIMIZERS["sgd"], 2, 20, wrapper={"clip_norm": 0.05})
    expected = train_reference(problem, OPTIMIZERS["sgd"], 2, 20, transform=clip)
    assert distance(values[0], expected) < 1e-6  # torch adds 1e-6 to the norm
