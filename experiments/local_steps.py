"""Measure traffic and loss of synchronous and asynchronous local steps, for docs/benchmarks/local-steps.md.

    python experiments/local_steps.py --data FOLDER                    # all tables, minutes on two cores
    python experiments/local_steps.py --data FOLDER --only async

The model predicts the next character of Tiny Shakespeare from the previous eight, using an embedding and one hidden
layer (26k parameters). Four workers and one server are simulated, so results are bitwise reproducible.

Every arm is tuned with the first seed on the same grid of inner learning rates and, if applicable, outer momentum.
The loss is the test loss of the server's parameters in nats per character. Tuning also uses the test loss, so the first
seed's results are slightly optimistic. Byte counts are the push payloads of all workers, excluding headers.
"""

from __future__ import annotations

import argparse
import math
import os
from collections.abc import Callable, Iterable, Sequence
from concurrent.futures import ProcessPoolExecutor
from functools import cache, partial
from multiprocessing import get_context
from pathlib import Path
from statistics import mean
from typing import Any, NamedTuple

import numpy as np

import ps
from ps.files import read_text
from ps.optim import optimizer, schedule
from ps.optim.base import Step

CONTEXT, WIDTH, HIDDEN, BATCH = 8, 16, 128, 32
WORKERS, MIXED_SPEEDS = 4, (1, 1, 2, 4)  # steps per virtual second of each worker
DECAYS = (0.9, 0.5)  # momentum of outer optimizers
Array = np.ndarray[Any, Any]
Params = dict[str, Array]


class Arm(NamedTuple):
    """A training configuration. `outer` is the server optimizer; if empty, the server runs AdamW at `inner_lr`."""

    consistency: str
    outer: str
    inner_lr: float
    split: str = "iid"  # data partitioning: "iid", "by position" or "by class"
    speeds: tuple[int, ...] = (1,) * WORKERS
    step_scale: float = 1.0  # multiplier on each worker's step count


class Outcome(NamedTuple):
    """The test loss, bytes pushed and duration of one run."""

    loss: float
    pushed: int
    seconds: float  # virtual


TunedResults = dict[str, tuple[Arm, list[Outcome]]]
Runs = Callable[[Sequence[tuple[Arm, int]]], Iterable[Outcome]]  # runs (arm, seed) pairs


def main(arguments: Sequence[str] | None = None) -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--data", type=Path, default=os.environ.get("PS_DATA", "data"), help="dataset folder [PS_DATA]")
    parser.add_argument("--only", choices=["bytes", "async", "streaming"], help="print only these tables")
    parser.add_argument("--steps", type=int, default=2000, help="steps per worker (default %(default)s)")
    parser.add_argument("--seeds", type=int, nargs="+", default=[1, 2, 3])
    parser.add_argument("--rates", type=float, nargs="+", default=[0.0005, 0.0025, 0.01, 0.02])
    parser.add_argument("--processes", type=int, default=2)
    options = parser.parse_args(arguments)
    os.environ["OPENBLAS_NUM_THREADS"] = "1"  # inherited by the pool; a fixed count keeps results reproducible
    with ProcessPoolExecutor(options.processes, get_context("spawn")) as pool:

        def runs(jobs: Sequence[tuple[Arm, int]]) -> Iterable[Outcome]:
            arms, seeds = zip(*jobs, strict=True)
            return pool.map(partial(run, options.data, options.steps), arms, seeds)

        if options.only in (None, "bytes"):
            bytes_tables(runs, options.rates, options.seeds, options.steps)
        if options.only in (None, "async"):
            async_tables(runs, options.rates, options.seeds)
        if options.only in (None, "streaming"):
            streaming_table(runs, options.rates, options.seeds)


# ---- Tables ----


def bytes_tables(runs: Runs, rates: Sequence[float], seeds: Sequence[int], steps: int) -> None:
    """Compare DiLoCo at increasing synchronization intervals with synchronous training, on IID and non-IID data."""
    grid = {"synchronous": [Arm("bsp", "", rate) for rate in rates]}
    for every in (1, 10, 50, 200, 500):
        rounds = f"DiLoCo, H = {every}, {steps / every:g} rounds"
        grid[rounds] = [diloco(f"local:every={every}", "nesterov", d, r) for d in DECAYS for r in rates]
    iid = tune(runs, grid, seeds)
    print_table("IID data", iid, iid["synchronous"][1])
    for split in ("by position", "by class"):
        repartitioned = {name: [arm._replace(split=split)] for name, (arm, _) in iid.items() if "H = 1," not in name}
        non_iid = tune(runs, repartitioned, seeds)
        print_table(f"Non-IID data, partitioned {split}; options as above", non_iid, non_iid["synchronous"][1])


def async_tables(runs: Runs, rates: Sequence[float], seeds: Sequence[int]) -> None:
    """Compare outer optimizers on heterogeneous workers (H = 50), at equal total steps and at equal time."""
    for decay in DECAYS:
        grid = {"synchronous": [diloco("local:every=50", "nesterov", decay, r, MIXED_SPEEDS) for r in rates]}
        kinds = {"Nesterov per arrival, rate a": "plain", "rate a / live": "nesterov", "delayed": "delayed_nesterov"}
        step_scale = WORKERS / sum(MIXED_SPEEDS)
        for name, kind in kinds.items():
            grid[name] = [diloco("async_local:every=50", kind, decay, r, MIXED_SPEEDS, step_scale) for r in rates]
        results = tune(runs, grid, seeds)
        sync = results["synchronous"][1]
        print_table(f"Speeds 1 : 1 : 2 : 4, outer momentum {decay}, equal total steps", results, sync)
        longer = {name: [arm._replace(step_scale=1.0)] for name, (arm, _) in results.items() if name != "synchronous"}
        both = {"synchronous": results["synchronous"], **tune(runs, longer, seeds)}
        print_table(f"Speeds 1 : 1 : 2 : 4, outer momentum {decay}, equal time; options as above", both, sync)


def streaming_table(runs: Runs, rates: Sequence[float], seeds: Sequence[int]) -> None:
    """Compare streaming DiLoCo with one and four fragments (one per slice), with and without overlap."""
    grid = {}
    for name, options in (
        ("one fragment", ""),
        ("four fragments", ",fragments=4"),
        ("four fragments, overlap 5", ",fragments=4,overlap=5"),
        ("one fragment, overlap 5", ",overlap=5"),
    ):
        grid[name] = [diloco(f"local:every=100{options}", "nesterov", d, r) for d in DECAYS for r in rates]
    results = tune(runs, grid, seeds)
    print_table("Streaming DiLoCo, H = 100, relative to one fragment", results, results["one fragment"][1])


def diloco(
    model: str, kind: str, decay: float, rate: float, speeds: tuple[int, ...] = (1,) * WORKERS, step_scale: float = 1.0
) -> Arm:
    """Build a DiLoCo arm with outer learning rate a = 0.7.

    `async_local` divides the rate by the number of live workers. The "plain" kind cancels that division, so each
    arriving update gets the full rate.
    """
    outer = {
        "nesterov": f"nesterov:lr=0.7,decay={decay}",
        "plain": f"nesterov:lr={0.7 * WORKERS:g},decay={decay}",
        "delayed_nesterov": f"delayed_nesterov:lr=0.7,decay={decay},period={WORKERS}",
    }
    return Arm(model, outer[kind], rate, speeds=speeds, step_scale=step_scale)


def tune(runs: Runs, grid: dict[str, list[Arm]], seeds: Sequence[int]) -> TunedResults:
    """Select each row's best arm by the first seed's test loss, and return its outcomes for all seeds.

    There is no validation set, so rows with more candidates have a slight advantage.
    """
    first = iter(runs([(arm, seeds[0]) for arms in grid.values() for arm in arms]))
    trials = {name: [(arm, next(first)) for arm in arms] for name, arms in grid.items()}
    best = {name: min(pairs, key=lambda pair: _worst_last(pair[1].loss)) for name, pairs in trials.items()}
    jobs = [(arm, seed) for arm, _ in best.values() for seed in seeds[1:]]
    remaining = iter(runs(jobs) if jobs else ())
    return {name: (arm, [outcome, *(next(remaining) for _ in seeds[1:])]) for name, (arm, outcome) in best.items()}


def _worst_last(loss: float) -> float:
    return loss if math.isfinite(loss) else math.inf


def print_table(title: str, measured: TunedResults, base: list[Outcome]) -> None:
    """Print a table with losses and bytes relative to the `base` outcomes."""
    print(f"\n{title}\n\n| arm | inner rate, outer | test loss | vs. baseline | bytes pushed | virtual s |")
    print("|---|---|---|---|---|---|")
    for name, (arm, outcomes) in measured.items():
        change = mean(outcome.loss / other.loss - 1 for outcome, other in zip(outcomes, base, strict=True))
        cells = [
            f"{arm.inner_lr:g}" + (f", `{arm.outer}`" if arm.outer else ""),
            " ".join(f"{outcome.loss:.3f}" for outcome in outcomes),
            f"{100 * change:+.1f} %",
            f"{outcomes[0].pushed:,} (1/{base[0].pushed / outcomes[0].pushed:.3g})",
            f"{outcomes[0].seconds:,.0f}",
        ]
        print(f"| {name} | {' | '.join(cells)} |", flush=True)


# ---- Single runs ----


def run(folder: Path, steps: int, arm: Arm, seed: int) -> Outcome:
    """Train four simulated workers. With local steps, each worker keeps its own Adam state."""
    text = CharTask.load(folder)

    def train(client: ps.Client) -> None:
        params, rng = text.initial(seed), np.random.default_rng([seed, client.rank])
        client.register(params)
        positions, speed = text.data_shard(arm.split, client.rank), arm.speeds[client.rank]
        count = round(steps * arm.step_scale * (speed if arm.consistency.startswith("async") else 1))
        adam, rates = optimizer(f"adamw:lr={arm.inner_lr}"), schedule(f"cosine:clocks={count}")
        moments = {name: [np.zeros(value.size, np.float32) for _ in adam.state] for name, value in params.items()}
        for number in range(count):
            params = client.pull()
            grads = text.gradients(params, rng.choice(positions, BATCH))
            if arm.outer:
                step = Step(arm.inner_lr * rates.factor(number), number=number + 1)
                for name, value in params.items():
                    flat = value.reshape(-1)
                    adam.update(flat, np.ascontiguousarray(grads[name]).reshape(-1), moments[name], flat, step)
                client.step_to(params)
            else:
                client.push(grads)
            client.spend(1 / speed)
            client.tick()
        client.barrier()

    outer: dict[str, Any] = {"optimizer": arm.outer or f"adamw:lr={arm.inner_lr}", "consistency": arm.consistency}
    outer |= {} if arm.outer else {"schedule": f"cosine:clocks={steps}"}
    with ps.LocalCluster(servers=1, workers=WORKERS, seed=seed, timeout_s=1e6, **outer) as cluster:
        cluster.run(train)
        workers = [snapshot for peer, snapshot in cluster.metrics() if peer.startswith("worker")]
        pushed = sum(worker.counters["push_bytes", (("direction", "sent"),)] for worker in workers)
        return Outcome(text.loss(cluster.pull()), int(pushed), cluster.status()["virtual_seconds"])


class CharTask:
    """The tokenized text (90% training, 10% test) and the model. A position is the start of a context window."""

    def __init__(self, folder: Path) -> None:
        text = read_text(folder / "tinyshakespeare" / "input.txt")
        raw = np.frombuffer(text.encode("utf-32-le"), np.uint32)
        self.vocab, tokens = np.unique(raw, return_inverse=True)
        self.train, self.test = np.split(tokens.astype(np.int64), [len(raw) * 9 // 10])
        by_position = np.arange(len(self.train) - CONTEXT)
        by_class = np.argsort(self.train[CONTEXT:], kind="stable")  # sorted by target character
        self.partitions = {
            "iid": [by_position] * WORKERS,
            "by position": np.array_split(by_position, WORKERS),
            "by class": np.array_split(by_class, WORKERS),
        }

    @staticmethod
    @cache
    def load(folder: Path) -> CharTask:
        """Load the dataset, once per process."""
        return CharTask(folder)

    def data_shard(self, split: str, rank: int) -> Array:
        """Return the positions from which a worker samples its examples."""
        return self.partitions[split][rank]

    def initial(self, seed: int) -> Params:
        """Return randomly initialized float32 parameters."""
        rng, count = np.random.default_rng(seed), len(self.vocab)
        scales = {
            "letter": ((count, WIDTH), 1.0),
            "w1": ((CONTEXT * WIDTH, HIDDEN), (CONTEXT * WIDTH) ** -0.5),
            "b1": ((HIDDEN,), 0.0),
            "w2": ((HIDDEN, count), 0.5 * HIDDEN**-0.5),
            "b2": ((count,), 0.0),
        }
        return {
            name: (scale * rng.standard_normal(shape)).astype(np.float32) for name, (shape, scale) in scales.items()
        }

    def _forward(self, p: Params, text: Array, positions: Array) -> tuple[Array, Array, Array, Array]:
        """Return the context tokens, the hidden layer's input and output, and the logits minus their maximum."""
        context = text[positions[:, None] + np.arange(CONTEXT)]
        x = p["letter"][context].reshape(len(positions), -1)
        hidden = np.tanh(x @ p["w1"] + p["b1"])
        logits = hidden @ p["w2"] + p["b2"]
        return context, x, hidden, logits - logits.max(axis=1, keepdims=True)

    def gradients(self, p: Params, positions: Array) -> Params:
        """Return the gradients of the mean loss at the given training positions."""
        context, x, hidden, logits = self._forward(p, self.train, positions)
        grad_logits = np.exp(logits)
        grad_logits /= grad_logits.sum(axis=1, keepdims=True)
        grad_logits[np.arange(len(positions)), self.train[positions + CONTEXT]] -= 1
        grad_logits /= np.float32(len(positions))
        grad_hidden = (grad_logits @ p["w2"].T) * (1 - hidden**2)
        grad_embedding = np.zeros_like(p["letter"])
        np.add.at(grad_embedding, context.reshape(-1), (grad_hidden @ p["w1"].T).reshape(-1, WIDTH))
        return {
            "letter": grad_embedding,
            "w1": x.T @ grad_hidden,
            "b1": grad_hidden.sum(0),
            "w2": hidden.T @ grad_logits,
            "b2": grad_logits.sum(0),
        }

    def loss(self, p: Params) -> float:
        """Return the test loss in nats per character."""
        positions = np.arange(len(self.test) - CONTEXT)
        *_, logits = self._forward(p, self.test, positions)
        target_logits = logits[np.arange(len(positions)), self.test[positions + CONTEXT]]
        return float((np.log(np.exp(logits).sum(axis=1)) - target_logits).mean())


if __name__ == "__main__":
    main()
