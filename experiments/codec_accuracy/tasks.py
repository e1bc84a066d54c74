"""The PyTorch models and hyperparameters of the codec accuracy experiments."""

from __future__ import annotations

import argparse
from collections.abc import Callable
from typing import NamedTuple

import torch
from task_data import cifar10_subset, fashion_mnist, shakespeare  # type: ignore[import-not-found]  # sibling module
from torch import nn

from ps.types import Array

CONTEXT, WIDTH, CHARACTERS = 32, 64, 65


def mlp() -> nn.Module:
    return nn.Sequential(nn.Linear(784, 256), nn.ReLU(), nn.Linear(256, 10))


def cnn() -> nn.Module:
    layers: list[nn.Module] = []
    for inputs, outputs in ((3, 16), (16, 32), (32, 64)):
        layers += [nn.Conv2d(inputs, outputs, 3, stride=2, padding=1), nn.GroupNorm(4, outputs), nn.ReLU()]
    return nn.Sequential(*layers, nn.Flatten(), nn.Linear(1024, 64), nn.ReLU(), nn.Linear(64, 10))


class Transformer(nn.Module):
    """A causal character model with two pre-norm layers."""

    def __init__(self) -> None:
        super().__init__()
        self.tokens = nn.Parameter(0.05 * torch.randn(CHARACTERS, WIDTH))
        self.positions = nn.Parameter(0.05 * torch.randn(CONTEXT, WIDTH))
        self.layers = nn.ModuleList(
            nn.TransformerEncoderLayer(WIDTH, 4, 4 * WIDTH, 0.0, batch_first=True, norm_first=True) for _ in range(2)
        )
        self.head = nn.Sequential(nn.LayerNorm(WIDTH), nn.Linear(WIDTH, CHARACTERS), nn.Flatten(0, 1))
        self.mask = nn.Transformer.generate_square_subsequent_mask(CONTEXT)

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        x = nn.functional.embedding(x, self.tokens) + self.positions
        for layer in self.layers:
            x = layer(x, self.mask, is_causal=True)
        logits: torch.Tensor = self.head(x)
        return logits


class Task(NamedTuple):
    """A model, its data and its training schedule for four workers."""

    model: Callable[[], nn.Module]
    data: Callable[[], list[Array]]
    batch: int  # per worker
    momentum_lr: float
    adamw_lr: float
    evaluate_at: tuple[int, ...]  # steps; training ends at the last one

    def optimizer(self, name: str, model: nn.Module) -> torch.optim.Optimizer:
        if name == "momentum":
            return torch.optim.SGD(model.parameters(), self.momentum_lr, momentum=0.9)
        return torch.optim.AdamW(model.parameters(), self.adamw_lr)

    @torch.no_grad()
    def evaluate(self, model: nn.Module) -> dict[str, float]:
        """Return the accuracy in percent and the loss on the held-out data."""
        _, _, x, y = self.data()
        logits = torch.cat([model(to_input(x[start : start + 128])) for start in range(0, len(x), 128)])
        accuracy = 100 * (logits.argmax(1).numpy() == y.ravel()).mean()
        return {"accuracy": float(accuracy), "loss": cross_entropy(logits, y).item()}


TASKS = {
    "mlp": Task(mlp, fashion_mnist, 64, 0.05, 1e-3, (705, 2820)),  # 3 and 12 epochs
    "mlp-short": Task(mlp, fashion_mnist, 64, 0.05, 1e-3, (705,)),
    "cnn": Task(cnn, cifar10_subset, 16, 0.01, 1e-3, (316,)),  # 4 epochs
    "transformer": Task(Transformer, lambda: shakespeare(CONTEXT), 4, 0.1, 3e-3, (400,)),
}


def to_input(x: Array) -> torch.Tensor:
    """Convert a batch to a tensor, scaling images to [0, 1]."""
    return torch.tensor(x) / 255 if x.dtype == "uint8" else torch.tensor(x)


def cross_entropy(logits: torch.Tensor, y: Array) -> torch.Tensor:
    return nn.functional.cross_entropy(logits, torch.tensor(y).flatten())


def parse_args() -> tuple[Task, str]:
    """Return the task and the optimizer name from the command line."""
    parser = argparse.ArgumentParser()
    parser.add_argument("task", choices=TASKS)
    parser.add_argument("optimizer", choices=["momentum", "adamw"])
    args = parser.parse_args()
    return TASKS[args.task], args.optimizer
