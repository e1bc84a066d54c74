"""PyTorch DDP baselines that train the same network as mnist.py.

`psctl sweep` runs this script for arms with `launch = "ranks"`. It reads the usual torch.distributed variables and
appends metrics to PS_RUN_LOG. --compute-s and --stragglers pad the forward and backward pass to the same duration as in
the other arms.
"""

from __future__ import annotations

import argparse
import json
import os
import time
from copy import deepcopy
from functools import partial
from pathlib import Path
from statistics import median
from typing import Any

import torch
import torch.distributed as dist
from background_eval import BackgroundEvaluator, Metrics  # type: ignore[import-not-found]  # sibling module
from mnist_data import mnist  # type: ignore[import-not-found]
from torch import nn
from torch.distributed.algorithms.ddp_comm_hooks import default_hooks, post_localSGD_hook, powerSGD_hook
from torch.distributed.optim import PostLocalSGDOptimizer
from torch.nn.functional import cross_entropy
from torch.nn.parallel import DistributedDataParallel

import ps
from ps.stragglers import slowdowns

VALIDATION = 5000
LOCAL_STEPS = 20  # averaging period of post-local SGD, after WARM_UP steps
WARM_UP = 50


def wrap(model: nn.Module, args: argparse.Namespace) -> tuple[Any, Any]:
    """Wrap the model in the selected DDP variant and return it with its optimizer."""
    ddp: Any = DistributedDataParallel(model)
    sgd: Any = torch.optim.SGD(ddp.parameters(), lr=args.lr)
    if args.arm == "fp16":
        ddp.register_comm_hook(None, default_hooks.fp16_compress_hook)
    elif args.arm == "powersgd":
        state = powerSGD_hook.PowerSGDState(None, matrix_approximation_rank=1, start_powerSGD_iter=2)
        ddp.register_comm_hook(state, powerSGD_hook.powerSGD_hook)
    elif args.arm == "post_local":
        subgroup, _ = dist.new_subgroups(1)  # no communication between averaging rounds
        hook = post_localSGD_hook.PostLocalSGDState(None, subgroup, start_localSGD_iter=WARM_UP)
        ddp.register_comm_hook(hook, post_localSGD_hook.post_localSGD_hook)
        from torch.distributed.algorithms.model_averaging.averagers import PeriodicModelAverager

        sgd = PostLocalSGDOptimizer(sgd, PeriodicModelAverager(period=LOCAL_STEPS, warmup_steps=WARM_UP))
    return ddp, sgd


def accuracy(model: nn.Module, x: torch.Tensor, y: torch.Tensor) -> float:
    with torch.no_grad():
        return float((model(x).argmax(1) == y).float().mean())


def time_backward(model: nn.Module, x: torch.Tensor, y: torch.Tensor) -> float:
    """Time a local backward pass (median of three after a warm-up) and clear the gradients."""
    durations = []
    for _ in range(4):
        loss = cross_entropy(model(x), y)
        step_start = time.monotonic()
        loss.backward()
        durations.append(time.monotonic() - step_start)
        model.zero_grad()
    return median(durations[1:])


def parse_args() -> argparse.Namespace:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    add = parser.add_argument
    add("--data", type=Path, default=Path(os.environ.get("PS_DATA", "data")))
    add("--arm", choices=["ddp", "fp16", "powersgd", "accumulate", "post_local"], default="ddp")
    add("--hidden", type=int, default=128)
    add("--batch", type=int, default=32)
    add("--lr", type=float, default=0.3)
    add("--clocks", type=int, default=10**9)
    add("--every", type=float, default=0.5, help="seconds between evaluations, >= 0.5")
    add("--compute-s", type=float, default=0.0)
    add("--stragglers", default=None)
    return parser.parse_args()


def main() -> None:
    """Train one rank until it reaches --clocks or the sweep terminates it."""
    args = parse_args()
    rank, size, seed = int(os.environ["RANK"]), int(os.environ["WORLD_SIZE"]), int(os.environ["PS_SEED"])
    torch.set_num_threads(1)
    torch.manual_seed(seed)
    x, y, test_x, test_y = map(torch.from_numpy, mnist(args.data / "mnist"))
    dist.init_process_group("gloo")
    model = nn.Sequential(nn.Linear(784, args.hidden), nn.ReLU(), nn.Linear(args.hidden, 10))
    ddp, optimizer = wrap(model, args)
    slow, accumulation = slowdowns(args.stragglers, seed), 8 if args.arm == "accumulate" else 1
    steps = ps.data.steps_per_epoch(len(y) - VALIDATION, size, args.batch)
    backward_s = time_backward(model, x[: args.batch], y[: args.batch])
    dist.barrier()
    start, evaluator = time.monotonic(), BackgroundEvaluator(args.every)

    def evaluate(model: nn.Module) -> Metrics:
        validation = accuracy(model, x[-VALIDATION:], y[-VALIDATION:])
        return {"val_accuracy": validation, "accuracy": accuracy(model, test_x, test_y)}

    def log_metrics(clock: int, metrics: Metrics) -> None:
        with Path(os.environ["PS_RUN_LOG"]).open("a") as log:
            for name, value in metrics.items():
                row = {"time": time.monotonic() - start, "rank": rank, "clock": clock, "name": name, "value": value}
                print(json.dumps(row), file=log)

    for clock in range(args.clocks):
        if clock % steps == 0:
            batches = ps.data.indices(len(y) - VALIDATION, seed, clock // steps, rank, size, args.batch)
        step_start = time.monotonic()
        if rank == 0:
            if (metrics := evaluator.poll(step_start - start)) is not None:
                log_metrics(clock, metrics)
            if evaluator.is_due(step_start - start):
                evaluator.submit(step_start - start, partial(evaluate, deepcopy(model)))
        batch = torch.from_numpy(batches[clock % steps])
        should_sync = (clock + 1) % accumulation == 0
        ddp.require_backward_grad_sync = should_sync
        loss = cross_entropy(ddp(x[batch]), y[batch]) / accumulation
        # Sleep before backward, so that the all-reduce overlaps only with real computation.
        time.sleep(max(args.compute_s * slow.of(rank, size, clock) - (time.monotonic() - step_start) - backward_s, 0.0))
        loss.backward()
        if should_sync:
            optimizer.step()
            optimizer.zero_grad()
        if rank == 0 and clock == 0:  # the first row sets the time origin: the end of step one, as in the ps arms
            log_metrics(1, {"loss": loss.item() * accumulation})
    if rank == 0:
        log_metrics(args.clocks, evaluate(model))
    dist.barrier()
    os._exit(0)  # gloo threads can hang waiting for ranks that have exited


if __name__ == "__main__":
    main()
