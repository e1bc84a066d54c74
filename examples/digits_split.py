"""Pipeline parallelism in PyTorch on handwritten digits: each worker holds one stage of the model.

psctl run --workers 2 --pipeline-stages 2 examples/digits_split.py --data FOLDER    # MNIST: 98.9% after two epochs
psctl run --workers 4 --pipeline-stages 2 examples/digits_split.py --data FOLDER    # two pipelines: 98.5%
psctl run --workers 1 examples/digits_split.py --data FOLDER                        # no pipelining: 98.7%
psctl run --workers 2 --pipeline-stages 2 --max-restarts 1 examples/digits_split.py --data FOLDER   # survives a crash
"""

from __future__ import annotations

import argparse
import os
from pathlib import Path

import torch
from digits import load  # type: ignore[import-not-found, unused-ignore]
from torch import nn

import ps
import ps.torch

LOG_EVERY = 20  # clocks


def make_model(side: int) -> nn.Sequential:
    """Build a CNN with two convolutions and two linear layers, which hold most of the parameters."""
    torch.manual_seed(0)
    flat_features = (side // 4) ** 2 * 32
    convolutions = (nn.Conv2d(1, 16, 3, padding=1), nn.ReLU(), nn.MaxPool2d(2), nn.Conv2d(16, 32, 3, padding=1))
    head = (nn.ReLU(), nn.MaxPool2d(2), nn.Flatten(), nn.Linear(flat_features, 64), nn.ReLU(), nn.Linear(64, 10))
    return nn.Sequential(nn.Unflatten(1, (1, side, side)), *convolutions, *head)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--data", type=Path, default=os.environ.get("PS_DATA"), help="folder with MNIST [PS_DATA]")
    parser.add_argument("--epochs", type=int, default=2)
    args = parser.parse_args()
    torch.set_num_threads(int(os.environ.get("OMP_NUM_THREADS", "1")))
    data = load(None if args.data is None else Path(args.data))
    x, y, test_x, test_y = (torch.from_numpy(array) for array in (*data.train, *data.test))
    with ps.connect() as client:
        model = ps.torch.Pipeline(make_model(int(x.shape[1] ** 0.5)), client)  # keeps only this worker's stage
        sgd = torch.optim.SGD(model.parameters(), lr=0.05, momentum=0.9)
        optimizer = ps.torch.DistributedOptimizer(sgd, model, client)
        for images, labels in ps.data.shard((x, y), client, batch=data.batch, epochs=args.epochs):
            optimizer.zero_grad()
            optimizer.examples = len(images)
            loss = model.backward(images, labels, nn.functional.cross_entropy)
            optimizer.step()
            if loss is not None and client.clock % LOG_EVERY == 0:
                client.log(loss=loss)
        logits = None if client.should_stop else model(test_x)
        if logits is not None and client.data_rank == 0:
            accuracy = float((logits.argmax(1) == test_y).float().mean())
            client.log(test_acc=accuracy)
            print(f"{data.name}: test accuracy {100 * accuracy:.1f} % after {client.clock} clocks")


if __name__ == "__main__":
    main()
