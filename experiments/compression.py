"""Measure the accuracy cost and traffic savings of compression, for the tables in docs/benchmarks/compression.md.

    python experiments/compression.py --data FOLDER            # all tables, about 20 minutes on two cores
    python experiments/compression.py --data FOLDER --only a9a

Simulates four workers and two servers under BSP, so results are bitwise reproducible. Byte counts are the gradient and
parameter payloads of all workers, excluding headers. The final loss is the mean over the last epoch.
"""

from __future__ import annotations

import argparse
import os
from collections.abc import Callable
from pathlib import Path
from statistics import median
from typing import Any, NamedTuple

import numpy as np
from mnist_data import mnist as load_mnist  # type: ignore[import-not-found]  # sibling module
from sklearn.datasets import load_svmlight_file

import ps

SEEDS = (1, 2, 3)
Array = np.ndarray[Any, Any]
Params = dict[str, Array]


class Task(NamedTuple):
    """A model and dataset. Every arm uses the learning rate of the uncompressed run."""

    initial: Callable[[int], Params]
    gradients: Callable[[Params, Array, Array], tuple[float, Params]]
    accuracy: Callable[[Params], float]
    train: tuple[Array, Array]
    lr: float
    batch: int
    epochs: int


class Outcome(NamedTuple):
    """The final accuracy, loss and byte counts of one run."""

    accuracy: float
    loss: float
    pushed: int
    pulled: int


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--data", type=Path, default=os.environ.get("PS_DATA", "data"), help="dataset folder [PS_DATA]")
    parser.add_argument("--only", choices=["mnist", "a9a"], help="print only this table")
    options = parser.parse_args()
    if options.only != "a9a":
        print_table("MNIST, MLP 784-128-10", mnist(options.data), MNIST_ARMS)
    if options.only != "mnist":
        print_table("a9a, logistic regression, bag of words", a9a(options.data), A9A_ARMS)


MNIST_ARMS: dict[str, dict[str, str]] = {
    "none": {},
    "onebit, both ways": {"compression": "onebit"},
    "onebit:group=64, both ways": {"compression": "onebit:group=64"},
    "onebit:group=131072, both ways": {"compression": "onebit:group=131072"},
    "onebit push": {"push_compression": "onebit"},
    "onebit push, no feedback": {"push_compression": "onebit:error_feedback=false"},
    "onebit:threshold=mean, both ways": {"compression": "onebit:threshold=mean"},
    "sign, both ways": {"compression": "sign"},
    "int8, both ways": {"compression": "int8"},
    "fp16, both ways": {"compression": "fp16"},
    "topk:ratio=0.01 push": {"push_compression": "topk:ratio=0.01"},
    "topk:ratio=0.001 push": {"push_compression": "topk:ratio=0.001"},
    "topk:ratio=0.001 push, no feedback": {"push_compression": "topk:ratio=0.001,error_feedback=false"},
    "dgc:ratio=0.001 push": {"push_compression": "dgc:ratio=0.001,momentum=0.0"},
    "powersgd:rank=2 push": {"push_compression": "powersgd:rank=2"},
    "qsgd push": {"push_compression": "qsgd"},
}
A9A_ARMS: dict[str, dict[str, str]] = {
    "none": {},
    "onebit": {"push_compression": "onebit:min_elements=0"},
    "onebit, no feedback": {"push_compression": "onebit:min_elements=0,error_feedback=false"},
    "onebit:group=32": {"push_compression": "onebit:min_elements=0,group=32"},
    "onebit:group=32, no feedback": {"push_compression": "onebit:min_elements=0,group=32,error_feedback=false"},
}


def print_table(title: str, task: Task, arms: dict[str, dict[str, str]]) -> None:
    """Run every arm with every seed, printing each table row as soon as it is ready."""
    print(f"\n{title}: lr {task.lr:g}, batch {task.batch} x 4 workers, {task.epochs} epochs, seeds {SEEDS}\n")
    print(
        "| arm | accuracy, % | final loss | loss vs. dense | bytes pushed | bytes pulled |\n|---|---|---|---|---|---|"
    )
    dense: list[Outcome] = []
    for name, options in arms.items():
        runs = [run(task, options, seed) for seed in SEEDS]
        dense = dense or runs
        change = [result.loss / base.loss - 1 for result, base in zip(runs, dense, strict=True)]
        cells = [
            " ".join(f"{100 * result.accuracy:.2f}" for result in runs),
            " ".join(f"{result.loss:.4f}" for result in runs),
            " ".join(f"{100 * relative:+.1f} %" for relative in change),
            format_bytes([result.pushed for result in dense], [result.pushed for result in runs]),
            format_bytes([result.pulled for result in dense], [result.pulled for result in runs]),
        ]
        print(f"| {name} | {' | '.join(cells)} |", flush=True)


def format_bytes(dense: list[int], compressed: list[int]) -> str:
    """Format the first run's bytes with the median compression ratio."""
    return f"{compressed[0]:,} (1/{median(a / b for a, b in zip(dense, compressed, strict=True)):.1f})"


def run(task: Task, options: dict[str, str], seed: int) -> Outcome:
    """Train the task on four simulated workers."""

    def train(client: ps.Client) -> float:
        client.register(task.initial(seed))
        losses: list[float] = []
        for x, y in ps.data.shard(task.train, client, batch=task.batch, epochs=task.epochs):
            loss, grads = task.gradients(client.pull(), x, y)
            losses.append(loss)
            client.push(grads, weight=len(y))
            client.tick()
        client.barrier()
        return float(np.mean(losses[-len(losses) // task.epochs :]))

    config: dict[str, Any] = {"consistency": "bsp", "optimizer": f"sgd:lr={task.lr}", "seed": seed, **options}
    with ps.LocalCluster(servers=2, workers=4, **config) as cluster:
        losses = cluster.run(train)
        workers = [snapshot for peer, snapshot in cluster.metrics() if peer.startswith("worker")]
        pushed = sum(worker.counters["push_bytes", (("direction", "sent"),)] for worker in workers)
        pulled = sum(worker.counters["pull_bytes", (("direction", "received"),)] for worker in workers)
        return Outcome(task.accuracy(cluster.pull()), float(np.mean(losses)), int(pushed), int(pulled))


# ---- Tasks ----


def mnist(folder: Path) -> Task:
    """Build the MNIST task: an MLP with one hidden ReLU layer."""

    x, y, images, labels = load_mnist(folder / "mnist")
    x, images = ((pixels - np.float32(0.1307)) / np.float32(0.3081) for pixels in (x, images))

    def initial(seed: int) -> Params:
        rng = np.random.default_rng(seed)
        w1, w2 = rng.standard_normal((784, 128)) * np.sqrt(2 / 784), rng.standard_normal((128, 10)) * np.sqrt(2 / 128)
        zeros = {"b1": np.zeros(128, np.float32), "b2": np.zeros(10, np.float32)}
        return {"w1": w1.astype(np.float32), "w2": w2.astype(np.float32), **zeros}

    def gradients(p: Params, x: Array, y: Array) -> tuple[float, Params]:
        hidden = np.maximum(x @ p["w1"] + p["b1"], 0)
        logits = hidden @ p["w2"] + p["b2"]
        probs = np.exp(logits - logits.max(axis=1, keepdims=True))
        probs /= probs.sum(axis=1, keepdims=True)
        loss = -np.log(probs[np.arange(len(y)), y] + 1e-12).mean()
        probs[np.arange(len(y)), y] -= 1
        grad_logits = probs / np.float32(len(y))
        grad_hidden = (grad_logits @ p["w2"].T) * (hidden > 0)
        return float(loss), {
            "w2": hidden.T @ grad_logits,
            "b2": grad_logits.sum(0),
            "w1": x.T @ grad_hidden,
            "b1": grad_hidden.sum(0),
        }

    def accuracy(p: Params) -> float:
        logits = np.maximum(images @ p["w1"] + p["b1"], 0) @ p["w2"] + p["b2"]
        return float((logits.argmax(axis=1) == labels).mean())

    return Task(initial, gradients, accuracy, (x, y), lr=0.3, batch=100, epochs=5)


def a9a(folder: Path) -> Task:
    """Build the a9a task: logistic regression on 123 binary features with very uneven frequencies."""

    def load_split(name: str) -> tuple[Array, Array]:
        path = str(folder / "a9a" / name)
        x, y = load_svmlight_file(path, n_features=123, dtype=np.float32, zero_based=False)
        return x.toarray(), (y > 0).astype(np.float32)

    def initial(seed: int) -> Params:
        return {"w": np.zeros(123, np.float32), "b": np.zeros(1, np.float32)}

    def gradients(p: Params, x: Array, y: Array) -> tuple[float, Params]:
        score = x @ p["w"] + p["b"]
        loss = np.logaddexp(0, score) - y * score
        grad_logits = (1 / (1 + np.exp(-score)) - y) / np.float32(len(y))
        return float(loss.mean()), {"w": x.T @ grad_logits, "b": grad_logits.sum(keepdims=True)}

    features, labels = load_split("a9a.t")

    def accuracy(p: Params) -> float:
        return float(((features @ p["w"] + p["b"] > 0) == labels).mean())

    return Task(initial, gradients, accuracy, load_split("a9a"), lr=0.5, batch=32, epochs=5)


if __name__ == "__main__":
    main()
