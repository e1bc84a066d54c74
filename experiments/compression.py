"""Measure the effect of error feedback on sparse features, for docs/benchmarks/compression.md.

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
    print_table("a9a, logistic regression", a9a(parser.parse_args().data), A9A_ARMS)


A9A_ARMS: dict[str, dict[str, str]] = {
    "none": {},
    "onebit:rotate=false": {"push_compression": "onebit:min_elements=0,rotate=false"},
    "onebit:rotate=false, no feedback": {"push_compression": "onebit:min_elements=0,rotate=false,error_feedback=false"},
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
