"""Run each collective of `torch.distributed`, and save the results. Usage: collectives.py FOLDER"""

import atexit
import os
import sys

import torch
import torch.distributed as dist

dist.init_process_group("gloo")
rank, size = dist.get_rank(), dist.get_world_size()
names = "RANK WORLD_SIZE LOCAL_RANK LOCAL_WORLD_SIZE GROUP_RANK ROLE_RANK TORCHELASTIC_RESTART_COUNT OMP_NUM_THREADS"
results = {name: int(os.environ[name]) for name in names.split()}
results["is_launched"] = dist.is_torchelastic_launched()


def own(dtype=torch.float32):
    return (torch.arange(2 * size) * (rank - 2) + rank).to(dtype)


def record(name, collective, output, *args, **kwargs):
    collective(output, *args, **kwargs)
    results[name] = output


for op in ("SUM", "PRODUCT", "MIN", "MAX", "BAND", "BOR", "BXOR"):
    record(op, dist.all_reduce, own(torch.int64), getattr(dist.ReduceOp, op))
record("bfloat16", dist.all_reduce, own(torch.bfloat16))
record("scalar", dist.all_reduce, torch.tensor(rank + 0.5))
record("empty", dist.all_reduce, torch.zeros(0))
record("new_group", dist.all_reduce, own(), group=dist.new_group(backend="gloo"))
record("broadcast", dist.broadcast, own() > 0, 1)
record("large", dist.broadcast, torch.arange(3_000_000.0) + rank, 1)
record("all_gather", dist.all_gather, [own() for _ in range(size)], own())
record("all_gather_into_tensor", dist.all_gather_into_tensor, own().repeat(size), own())
record("reduce_scatter_tensor", dist.reduce_scatter_tensor, torch.zeros(2), own())
record("all_to_all_single", dist.all_to_all_single, torch.zeros(2 * size), own())
record("scatter", dist.scatter, torch.zeros(2), list(own().split(2)) if rank == 1 else None, 1)
record("all_gather_object", dist.all_gather_object, [None] * size, {"rank": [rank] * 9**rank})
record("broadcast_object_list", dist.broadcast_object_list, [rank, [rank] * rank], 1)
dist.gather(own(), gathered := [own() for _ in range(size)] if rank == 1 else None, 1)
dist.reduce(reduced := own(), 1)
results |= {"gather": gathered, "reduce": reduced} if rank == 1 else {}
dist.all_reduce(pending := own(), async_op=True).wait()
results["async"] = pending
results["is_file_absolute"] = os.path.isabs(__file__)
atexit.register(dist.destroy_process_group)
atexit.register(dist.monitored_barrier)
atexit.register(lambda: torch.save(sys.modules["__main__"].results, f"{sys.argv[1]}/{rank}.pt"))
sys.exit()
