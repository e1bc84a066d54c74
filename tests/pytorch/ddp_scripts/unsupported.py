"""Print the error of each feature that `psctl torchrun` refuses, and then call a collective in every step."""

import torch
import torch.distributed as dist

dist.init_process_group()
model = torch.nn.Linear(2, 2)


def fsdp():
    from torch.distributed.fsdp import FullyShardedDataParallel

    FullyShardedDataParallel(model)


def fully_shard():
    from torch.distributed.fsdp import fully_shard

    fully_shard(model)


for feature in (
    fsdp,
    fully_shard,
    lambda: dist.init_device_mesh("cpu", (2,)),
    lambda: dist.new_group([0]),
    lambda: dist.send(torch.zeros(1), 1 - dist.get_rank()),
):
    try:
        feature()
    except ValueError as error:
        print(error)

wrapped, optimizer = torch.nn.parallel.DistributedDataParallel(model), torch.optim.SGD(model.parameters(), 0.1)
for _ in range(20):
    (loss := wrapped(torch.ones(2)).sum()).backward()
    optimizer.step()
    dist.all_reduce(loss.detach())  # lockstep
