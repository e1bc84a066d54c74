"""Two-stage pipeline throughput: ps.torch.Pipeline, torch.distributed.pipelining over gloo, and a single process.

python -m benchmarks.pipeline                  # alternates between the three, with one thread per process
"""

from __future__ import annotations

import argparse
import json
import os
import statistics
import subprocess
import sys
import time
from tempfile import TemporaryDirectory
from typing import Any

os.environ.update(OMP_NUM_THREADS="1", MKL_NUM_THREADS="1")
import torch
from torch import nn
from torch.multiprocessing.spawn import spawn

BATCH, MICRO, WIDTH, LAYERS, WARM_UP, LR = 256, 4, 1024, 8, 5, 0.01
PORT = "29533"


def network() -> nn.Sequential:
    """Build an 8.4M-parameter model of equal layers, so that the two stages are balanced."""
    torch.set_num_threads(1)
    torch.manual_seed(0)
    return nn.Sequential(*(layer for _ in range(LAYERS) for layer in (nn.Linear(WIDTH, WIDTH), nn.ReLU())))


def data() -> tuple[torch.Tensor, torch.Tensor]:
    """Return a batch that is identical in every process."""
    generator = torch.Generator().manual_seed(0)
    return torch.randn(BATCH, WIDTH, generator=generator), torch.randint(0, WIDTH, (BATCH,), generator=generator)


def measure(step: Any, steps: int) -> float:
    """Return the steps per second after a warm-up."""
    for _ in range(WARM_UP):
        step()
    start = time.perf_counter()
    for _ in range(steps):
        step()
    return steps / (time.perf_counter() - start)


def run_single_process(steps: int) -> None:
    model, (x, y) = network(), data()
    optimizer = torch.optim.SGD(model.parameters(), LR)

    def step() -> None:
        optimizer.zero_grad()
        nn.functional.cross_entropy(model(x), y).backward()
        optimizer.step()

    print(json.dumps(measure(step, steps)))


def run_ps(steps: int) -> None:
    import ps
    import ps.torch

    x, y = data()
    with ps.connect() as client:
        model = ps.torch.Pipeline(network(), client, micro_batches=MICRO)
        optimizer = ps.torch.DistributedOptimizer(torch.optim.SGD(model.parameters(), LR), model, client)

        def step() -> None:
            optimizer.zero_grad()
            model.backward(x, y, nn.functional.cross_entropy)
            optimizer.step()

        speed = measure(step, steps)
        if client.rank == 0:
            print(json.dumps(speed), flush=True)


def run_torch(rank: int, steps: int) -> None:
    from torch.distributed.pipelining import PipelineStage, ScheduleGPipe

    os.environ.update(MASTER_ADDR="127.0.0.1", MASTER_PORT=PORT)
    torch.distributed.init_process_group("gloo", rank=rank, world_size=2)
    layers, (x, y) = list(network()), data()
    model = nn.Sequential(*layers[rank * LAYERS : (rank + 1) * LAYERS])
    optimizer = torch.optim.SGD(model.parameters(), LR)
    stage = PipelineStage(model, rank, 2, torch.device("cpu"))
    schedule = ScheduleGPipe(stage, MICRO, loss_fn=nn.functional.cross_entropy)

    def step() -> None:
        optimizer.zero_grad()
        if rank == 0:
            schedule.step(x)
        else:
            schedule.step(target=y)
        optimizer.step()

    speed = measure(step, steps)
    torch.distributed.destroy_process_group()
    if rank == 0:
        print(json.dumps(speed))


def run_alternating(steps: int, rounds: int, logs: str) -> dict[str, list[float]]:
    """Run the variants in alternation and return each one's batches per second for every round."""
    run = [
        sys.executable,
        "-m",
        "ps.cli.main",
        "run",
        "--workers=2",
        "--pipeline-stages=2",
        "--quiet",
        "--log-dir",
        logs,
    ]
    launchers = {"whole": [sys.executable], "torch": [sys.executable], "ps": run}
    results: dict[str, list[float]] = {name: [] for name in launchers}
    for _ in range(rounds):
        for name, command in launchers.items():
            script = [__file__, "--steps", str(steps), "--one", name]
            process = subprocess.run([*command, *script], capture_output=True, text=True, check=True)
            results[name].append(json.loads(process.stdout.strip().splitlines()[-1].rpartition("] ")[2]))
    return results


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--steps", type=int, default=40)
    parser.add_argument("--rounds", type=int, default=5)
    parser.add_argument("--one", choices=["ps", "torch", "whole"], help="internal: the variant for a subprocess")
    args = parser.parse_args()
    if args.one == "torch":
        spawn(run_torch, (args.steps,), nprocs=2)
    elif args.one:
        {"ps": run_ps, "whole": run_single_process}[args.one](args.steps)
    else:
        with TemporaryDirectory() as logs:
            results = run_alternating(args.steps, args.rounds, logs)
        for name, speeds in results.items():
            spread = f"{min(speeds):.1f} to {max(speeds):.1f}"
            print(f"{name:6} {statistics.median(speeds):6.1f} batches/s ({spread})")


if __name__ == "__main__":
    main()
