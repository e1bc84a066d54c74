"""Train one of `tasks.TASKS` through `ps.torch.DistributedDataParallel` and log the quality of the model."""

from __future__ import annotations

from itertools import islice

import torch
from tasks import cross_entropy, parse_args, to_input  # type: ignore[import-not-found]  # sibling module

import ps
import ps.torch


def main() -> None:
    task, optimizer_name = parse_args()
    x, y, _, _ = task.data()
    with ps.connect() as client:
        torch.manual_seed(client.seed)
        model = ps.torch.DistributedDataParallel(task.model(), client=client)
        optimizer = task.optimizer(optimizer_name, model)
        batches = ps.data.shard((x, y), client, batch=task.batch, epochs=1000)
        for inputs, targets in islice(batches, task.evaluate_at[-1]):
            optimizer.zero_grad()
            cross_entropy(model(to_input(inputs)), targets).backward()
            optimizer.step()
        if client.rank == 0:
            client.log(**task.evaluate(model.module))


if __name__ == "__main__":
    main()
