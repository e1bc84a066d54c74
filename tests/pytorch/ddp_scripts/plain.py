"""An ordinary DDP script that knows nothing of `ps`. Usage: plain.py FOLDER [OPTIONS]"""

import argparse
import os
import time
from pathlib import Path

import torch
import torch.distributed as dist
from torch import nn
from torch.nn.parallel import DistributedDataParallel
from torch.utils.data import DataLoader, DistributedSampler, TensorDataset

parser = argparse.ArgumentParser()
parser.add_argument("folder", type=Path)
parser.add_argument("--epochs", type=int, default=4)
parser.add_argument("--crash-at", type=int, help="rank 1 raises before this epoch, in the first attempt")
parser.add_argument("--pause-at", type=int, help="before this epoch, wait until FOLDER/go exists")
args = parser.parse_args()

dist.init_process_group("gloo")
rank = dist.get_rank()
generator = torch.Generator().manual_seed(0)
x = torch.randn(384, 32, generator=generator)
data = TensorDataset(x, (x[:, :4].sum(1) > 0).long())
torch.manual_seed(int(os.environ["RANK"]))
model = DistributedDataParallel(nn.Sequential(nn.Linear(32, 64), nn.BatchNorm1d(64), nn.ReLU(), nn.Linear(64, 2)))
optimizer = torch.optim.AdamW(model.parameters(), 0.01, amsgrad=True)
sampler, first_epoch, path = DistributedSampler(data), 0, args.folder / "model.pt"
if path.exists():
    saved = torch.load(path)
    model.module.load_state_dict(saved["model"])
    optimizer.load_state_dict(saved["optimizer"])
    first_epoch = saved["epoch"] + 1

for epoch in range(first_epoch, args.epochs):
    if (epoch, rank, os.environ["TORCHELASTIC_RESTART_COUNT"]) == (args.crash_at, 1, "0"):
        raise RuntimeError("a bug")
    if epoch == args.pause_at:
        (note := args.folder / f"note{rank}").write_text(f"{os.getpid()} {os.environ.get('PS_CONTROLLER')}")
        note.rename(args.folder / f"paused{rank}")
        while not (args.folder / "go").exists():
            time.sleep(0.1)
    sampler.set_epoch(epoch)
    totals = torch.zeros(2)
    for inputs, labels in DataLoader(data, 16, sampler=sampler):
        loss = nn.functional.cross_entropy(model(inputs), labels)
        optimizer.zero_grad()
        loss.backward()
        nn.utils.clip_grad_norm_(model.parameters(), 0.5)
        optimizer.step()
        totals += torch.tensor([loss.item(), 1])
    dist.all_reduce(totals)
    if rank == 0:
        state = {"model": model.module.state_dict(), "optimizer": optimizer.state_dict()}
        torch.save(state | {"epoch": epoch, "loss": (totals[0] / totals[1]).item()}, path)
    dist.barrier()
torch.save(list(model.parameters()), args.folder / f"parameters{rank}.pt")
dist.destroy_process_group()
