"""Time for a 1.9M-parameter network to reach a target test loss on MNIST, with `ps` or with PyTorch DDP.

PYTHONPATH=. psctl run --workers 2 --consistency local:every=50 --optimizer nesterov:lr=0.7,decay=0.9 \\
    --compression int8 benchmarks/time_to_loss.py --data FOLDER --every 50
RANK=0 WORLD_SIZE=2 MASTER_ADDR=... MASTER_PORT=... python -m benchmarks.time_to_loss --data FOLDER --ddp fp32

Rank 0 evaluates the test loss every --every steps; evaluation time is excluded. Prints one line of JSON on reaching the
target, or one per evaluation with --verbose.
"""

from __future__ import annotations

import argparse
import json
import os
import time
from pathlib import Path
from typing import Any

os.environ.update(OMP_NUM_THREADS="1", MKL_NUM_THREADS="1")
import numpy as np
import torch

import ps
import ps.torch
from benchmarks.mlp_torch import BATCH, network
from examples.digits import load


class Evaluator:
    """A test loss evaluator that also accumulates the training time between evaluations."""

    def __init__(self, test: tuple[Any, Any], target: float, verbose: bool) -> None:
        self._x, self._y = (torch.from_numpy(array) for array in test)
        self._target, self._verbose = target, verbose
        self._resumed_at, self.seconds = time.perf_counter(), 0.0

    def evaluate(self, model: torch.nn.Module, step: int) -> bool:
        """Evaluate the model and return whether it has reached the target loss."""
        self.seconds += time.perf_counter() - self._resumed_at
        with torch.no_grad():
            loss = torch.nn.functional.cross_entropy(model(self._x), self._y).item()
        if self._verbose or loss <= self._target:
            print(json.dumps({"step": step, "seconds": round(self.seconds, 3), "loss": round(loss, 4)}), flush=True)
        self._resumed_at = time.perf_counter()
        return loss <= self._target


def wrap_ddp(model: torch.nn.Module, hook: str) -> torch.nn.Module:
    """Wrap the model in DDP over gloo with the named communication hook."""
    from torch.distributed.algorithms.ddp_comm_hooks import default_hooks, powerSGD_hook

    torch.distributed.init_process_group("gloo")
    # PowerSGD over gloo mixes up the messages of different buckets, so use a single bucket.
    ddp = torch.nn.parallel.DistributedDataParallel(model, bucket_cap_mb=256 if hook == "powersgd" else None)
    if hook == "fp16":
        ddp.register_comm_hook(None, default_hooks.fp16_compress_hook)
    elif hook == "powersgd":
        state = powerSGD_hook.PowerSGDState(None, matrix_approximation_rank=1, start_powerSGD_iter=10)
        ddp.register_comm_hook(state, powerSGD_hook.powerSGD_hook)
    return ddp


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--data", type=Path, default=os.environ.get("PS_DATA", "data"), help="dataset folder [PS_DATA]")
    parser.add_argument("--ddp", choices=["fp32", "fp16", "powersgd"], help="torch's DDP instead of ps")
    parser.add_argument("--lr", type=float, default=1e-3, help="Adam learning rate")
    parser.add_argument("--target", type=float, default=0.1)
    parser.add_argument("--every", type=int, default=20, help="steps per evaluation; under `local`, use whole rounds")
    parser.add_argument("--steps", type=int, default=3000, help="maximum number of steps")
    parser.add_argument("--verbose", action="store_true")
    args = parser.parse_args()
    data = load(args.data)
    x, y = data.train
    module = network()
    model: torch.nn.Module = module
    optimizer: torch.optim.Optimizer = torch.optim.Adam(model.parameters(), args.lr)
    client = None
    if args.ddp:
        model = wrap_ddp(module, args.ddp)
        rank = torch.distributed.get_rank()
    else:
        client = ps.connect()
        optimizer = ps.torch.DistributedOptimizer(optimizer, module, client)
        rank = client.rank
    evaluator, step, reached = Evaluator(data.test, args.target, args.verbose), 0, False
    while step < args.steps and not reached:
        rows = np.random.default_rng((step, rank)).integers(0, len(y), BATCH)
        optimizer.zero_grad()
        loss = torch.nn.functional.cross_entropy(model(torch.from_numpy(x[rows])), torch.from_numpy(y[rows]))
        loss.backward()
        optimizer.step()
        step += 1
        if step % args.every == 0:
            flag = torch.tensor(int(rank == 0 and evaluator.evaluate(module, step)))
            if client is None:
                torch.distributed.broadcast(flag, 0)
            elif flag:
                client.stop("target loss reached")
            reached = bool(flag) or (client is not None and client.should_stop)
    if client is not None:
        client.close()


if __name__ == "__main__":
    main()
