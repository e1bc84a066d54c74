"""Train an MLP 784-256-10 on Fashion-MNIST and log the test accuracy of the servers' final model.

The full codec grid has hundreds of runs, so this script avoids PyTorch's start-up time. The model and its
initialization are those of `tasks.mlp`.
"""

from __future__ import annotations

import argparse
from itertools import islice

import numpy as np
from task_data import fashion_mnist  # type: ignore[import-not-found]  # sibling module

import ps
from ps.optim import optimizer
from ps.optim.base import Step
from ps.types import Array

BATCH = 64
LAYERS = {"1": (256, 784), "2": (10, 256)}


def initialize(seed: int) -> dict[str, Array]:
    rng = np.random.default_rng(seed)
    return {
        kind + layer: (rng.uniform(-1, 1, shape) / inputs**0.5).astype(np.float32)
        for layer, (outputs, inputs) in LAYERS.items()
        for kind, shape in (("w", (outputs, inputs)), ("b", (outputs,)))
    }


def forward(params: dict[str, Array], x: Array) -> tuple[Array, Array]:
    """Return the hidden activations and the class probabilities."""
    hidden = np.maximum(x @ params["w1"].T + params["b1"], 0)
    logits = hidden @ params["w2"].T + params["b2"]
    exponentials = np.exp(logits - logits.max(axis=1, keepdims=True))
    return hidden, exponentials / exponentials.sum(axis=1, keepdims=True)


def gradients(params: dict[str, Array], x: Array, y: Array) -> dict[str, Array]:
    hidden, d_logits = forward(params, x)
    d_logits[np.arange(len(y)), y] -= 1
    d_logits /= len(y)
    d_hidden = (d_logits @ params["w2"]) * (hidden > 0)
    return {"w1": d_hidden.T @ x, "b1": d_hidden.sum(0), "w2": d_logits.T @ hidden, "b2": d_logits.sum(0)}


def train(client: ps.Client, spec: str, steps: int) -> None:
    """Train with the optimizer `spec`: on the worker under DiLoCo, otherwise on the servers."""
    x, y, test_x, test_y = fashion_mnist()
    is_local = client.config.model().cadence.carries == "delta"
    params = client.register(initialize(client.seed), optimizer="" if is_local else spec)
    inner = optimizer(spec)
    state = {name: [np.zeros(value.size, np.float32) for _ in inner.state] for name, value in params.items()}
    for images, labels in islice(ps.data.shard((x, y), client, batch=BATCH, epochs=1000), steps):
        grads = gradients(params, images / np.float32(255), labels)
        if not is_local:
            client.push_pull(grads, out=params)
            continue
        step = Step(inner.lr, inner.weight_decay, client.clock + 1)
        for name, value in params.items():
            inner.update(value.ravel(), grads[name].ravel(), state[name], value.ravel(), step)
        client.step_to(params)
        client.tick()
        client.pull(out=params)
    client.barrier()
    if client.rank == 0:
        _, probabilities = forward(client.pull(), test_x / np.float32(255))
        loss = -np.log(probabilities[np.arange(len(test_y)), test_y] + 1e-30).mean()
        client.log(accuracy=100 * (probabilities.argmax(1) == test_y).mean(), loss=loss)


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("optimizer", help="optimizer spec, such as momentum:lr=0.05,decay=0.9")
    parser.add_argument("--steps", type=int, default=120, help="235 steps of four workers are one epoch")
    args = parser.parse_args()
    with ps.connect() as client:
        train(client, args.optimizer, args.steps)
