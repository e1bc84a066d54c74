"""Throughput and MNIST accuracy with heterogeneous workers of relative speeds 1 : 1 : 2 : 4.

PYTHONPATH=. psctl run --workers 4 benchmarks/heterogeneous.py --data FOLDER --balanced   # with any --consistency
PYTHONPATH=. psctl run --workers 4 benchmarks/heterogeneous.py --data FOLDER --equal      # same total speed

Compute is emulated by sleeping for each example, so the result does not depend on the number of cores. Throughput is
compared with the sum of the workers' rates over the whole run, including the first leases, before speeds are known.
"""

from __future__ import annotations

import argparse
import json
import os
import time
from pathlib import Path

os.environ.update(OMP_NUM_THREADS="1", MKL_NUM_THREADS="1")
import torch

import ps
import ps.torch
from examples.digits import load

SPEEDS = (1, 1, 2, 4)
EXAMPLE_S = 2e-3  # compute time per example at speed 1


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--data", type=Path, default=os.environ.get("PS_DATA", "data"), help="dataset folder [PS_DATA]")
    parser.add_argument("--balanced", action="store_true", help="scale each worker's batch size by its speed")
    parser.add_argument("--equal", action="store_true", help="run every worker at the mean speed")
    parser.add_argument("--epochs", type=int, default=2)
    args = parser.parse_args()
    torch.set_num_threads(1)
    torch.manual_seed(0)
    data = load(args.data)
    x, y = data.train
    model = torch.nn.Sequential(torch.nn.Linear(x.shape[1], 128), torch.nn.ReLU(), torch.nn.Linear(128, 10))
    with ps.connect() as client:
        sgd = torch.optim.SGD(model.parameters(), 0.05, momentum=0.9)
        optimizer = ps.torch.DistributedOptimizer(sgd, model, client)
        speed = sum(SPEEDS) / len(SPEEDS) if args.equal else SPEEDS[client.rank]
        client.barrier()
        start = time.perf_counter()
        for images, labels in ps.data.leased((x, y), client, batch=64, epochs=args.epochs, balanced=args.balanced):
            optimizer.zero_grad()
            optimizer.examples = len(images)
            time.sleep(len(images) * EXAMPLE_S / speed)
            loss = torch.nn.functional.cross_entropy(model(torch.from_numpy(images)), torch.from_numpy(labels))
            loss.backward()
            optimizer.step()
        seconds = time.perf_counter() - start
        client.barrier()
        client.pull(out={name: p.data.numpy() for name, p in model.named_parameters()})
        if client.rank == 0:
            images, labels = (torch.from_numpy(array) for array in data.test)
            with torch.no_grad():
                accuracy = (model(images).argmax(1) == labels).float().mean().item()
            rate = len(y) * args.epochs / seconds
            efficiency = rate / (sum(SPEEDS) / EXAMPLE_S)
            print(json.dumps({"examples_per_s": rate, "share_of_sum": efficiency, "accuracy": accuracy}), flush=True)


if __name__ == "__main__":
    main()
