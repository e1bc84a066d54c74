"""Train one of `tasks.TASKS` with DDP and PyTorch's PowerSGD hook, on the same batches as `train.py`."""

from __future__ import annotations

import json
import os
import time
from itertools import chain, count, islice
from pathlib import Path

import torch
import torch.distributed as dist
from tasks import cross_entropy, parse_args, to_input  # type: ignore[import-not-found]  # sibling module
from torch.distributed.algorithms.ddp_comm_hooks import powerSGD_hook

import ps
from ps.compression.powersgd import PowerSgd


def main() -> None:
    task, optimizer_name = parse_args()
    x, y, _, _ = task.data()
    dist.init_process_group("gloo")
    rank, size, seed = dist.get_rank(), dist.get_world_size(), int(os.environ["PS_SEED"])
    torch.set_num_threads(1)
    torch.manual_seed(seed)
    model = task.model()
    ddp = torch.nn.parallel.DistributedDataParallel(model)
    hook = powerSGD_hook.PowerSGDState(None, matrix_approximation_rank=PowerSgd.rank, start_powerSGD_iter=2)
    ddp.register_comm_hook(hook, powerSGD_hook.powerSGD_hook)
    optimizer, steps = task.optimizer(optimizer_name, model), task.evaluate_at[-1]
    epochs = (ps.data.indices(len(y), seed, epoch, rank, size, task.batch) for epoch in count())
    for batch in islice(chain.from_iterable(epochs), steps):
        optimizer.zero_grad()
        cross_entropy(ddp(to_input(x[batch])), y[batch]).backward()
        optimizer.step()
    if rank == 0:
        with Path(os.environ["PS_RUN_LOG"]).open("a") as log:
            for name, value in {**task.evaluate(model), "compression_ratio": hook.compression_stats()[0]}.items():
                row = {"time": time.monotonic(), "rank": rank, "clock": steps, "name": name, "value": value}
                print(json.dumps(row), file=log)
    dist.barrier()
    os._exit(0)  # gloo threads can hang waiting for ranks that have exited


if __name__ == "__main__":
    main()
