"""Train one of `tasks.TASKS` through `ps.torch` and log the quality of the servers' model."""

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
        model = task.model()
        optimizer = ps.torch.DistributedOptimizer(task.optimizer(optimizer_name, model), model, client)
        batches = ps.data.shard((x, y), client, batch=task.batch, epochs=1000)
        for inputs, targets in islice(batches, task.evaluate_at[-1]):
            optimizer.zero_grad()
            cross_entropy(model(to_input(inputs)), targets).backward()
            optimizer.step()
            if client.clock in task.evaluate_at:
                client.barrier()  # the model now holds the values that --save would write
                if client.rank == 0:
                    client.log(**task.evaluate(model))


if __name__ == "__main__":
    main()
