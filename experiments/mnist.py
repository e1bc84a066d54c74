"""The MNIST training script used by the experiment files: a NumPy network with one hidden layer.

    psctl run --workers 4 --optimizer sgd:lr=0.3 experiments/mnist.py --data FOLDER

Trains on 55,000 images. Every --every seconds (virtual or real), worker 0 evaluates its parameters in a background
thread. It logs `val_accuracy` on 5,000 held-out images, for tuning, and `accuracy` on the 10,000 test images.
"""

from __future__ import annotations

import argparse
import os
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Any

import numpy as np
from background_eval import BackgroundEvaluator, Metrics  # type: ignore[import-not-found]  # sibling module
from mnist_data import mnist  # type: ignore[import-not-found]

import ps

VALIDATION = 5000
Array = np.ndarray[Any, Any]
Params = dict[str, Array]


def init_params(hidden: int, seed: int) -> Params:
    """Return parameters with He initialization."""
    rng = np.random.default_rng(seed)
    scales = {"w1": ((784, hidden), (2 / 784) ** 0.5), "w2": ((hidden, 10), hidden**-0.5)}
    weights = {name: (scale * rng.standard_normal(shape)).astype(np.float32) for name, (shape, scale) in scales.items()}
    return {**weights, "b1": np.zeros(hidden, np.float32), "b2": np.zeros(10, np.float32)}


def gradients(p: Params, x: Array, y: Array) -> tuple[Params, float]:
    """Return the gradients of the batch's mean cross-entropy loss, and the loss itself."""
    hidden = np.maximum(x @ p["w1"] + p["b1"], 0)
    logits = hidden @ p["w2"] + p["b2"]
    probs = np.exp(logits - logits.max(axis=1, keepdims=True))
    probs /= probs.sum(axis=1, keepdims=True)
    rows = np.arange(len(y))
    loss = float(-np.log(probs[rows, y] + 1e-9).mean())
    probs[rows, y] -= 1
    grad_logits = probs / np.float32(len(y))
    grad_hidden = (grad_logits @ p["w2"].T) * (hidden > 0)
    return {
        "w1": x.T @ grad_hidden,
        "b1": grad_hidden.sum(0),
        "w2": hidden.T @ grad_logits,
        "b2": grad_logits.sum(0),
    }, loss


def accuracy(p: Params, x: Array, y: Array) -> float:
    return float(((np.maximum(x @ p["w1"] + p["b1"], 0) @ p["w2"] + p["b2"]).argmax(1) == y).mean())


def train(client: ps.Client, args: argparse.Namespace, data: tuple[Array, Array, Array, Array]) -> None:
    """Run one worker's training loop, which is the same for every consistency model."""
    x, y, test_x, test_y = data

    def evaluate(params: Params) -> Metrics:
        validation = accuracy(params, x[-VALIDATION:], y[-VALIDATION:])
        return {"val_accuracy": validation, "accuracy": accuracy(params, test_x, test_y)}

    client.register(init_params(args.hidden, client.seed))
    client.barrier()
    evaluator = BackgroundEvaluator(args.every)
    batches = ps.data.shard((x[:-VALIDATION], y[:-VALIDATION]), client, batch=args.batch, epochs=args.epochs or 10**6)
    for images, labels in batches:
        if client.clock >= args.clocks:
            break
        params = client.pull()
        if client.rank == 0:
            if (metrics := evaluator.poll(client.now)) is not None:
                client.log(**metrics)
            if evaluator.is_due(client.now):
                evaluator.submit(client.now, partial(evaluate, {name: value.copy() for name, value in params.items()}))
        grads, loss = gradients(params, images, labels)
        client.push(grads, weight=len(labels))
        client.tick()
        if client.rank == 0 and client.clock % 10 == 0:
            client.log(loss=loss)
    if not client.should_stop:
        client.barrier()
        if client.rank == 0:
            client.log(**evaluate(client.pull()))


def main() -> None:
    """Load the data before connecting, so that other workers do not wait for file I/O, and then train."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    default = os.environ.get("PS_DATA", "data")
    parser.add_argument("--data", type=Path, default=Path(default), help="the folder that holds mnist/ [PS_DATA]")
    parser.add_argument("--hidden", type=int, default=128, help="hidden layer width (default %(default)s)")
    parser.add_argument("--batch", type=int, default=32, help="batch size per worker (default %(default)s)")
    parser.add_argument("--clocks", type=int, default=10**9, help="maximum steps per worker")
    parser.add_argument("--epochs", type=int, default=0, help="number of epochs; 0 trains until the job stops")
    parser.add_argument(
        "--every", type=float, default=0.5, metavar="S", help="evaluation interval, >= 0.5 (default %(default)s)"
    )
    args = parser.parse_args()
    args.data = args.data / "mnist" if (args.data / "mnist").is_dir() else args.data
    data = mnist(args.data)
    with ps.connect() as client, suppress(ps.StoppedError):
        train(client, args, data)


if __name__ == "__main__":
    main()
