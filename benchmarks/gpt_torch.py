"""Step time, communication overhead and peak memory for a 100M-parameter GPT on short sequences.

python -m benchmarks.gpt_torch --alone                                 # compute only
psctl run --workers 3 --servers colocated benchmarks/gpt_torch.py      # ps; any consistency and compression
RANK=0 WORLD_SIZE=3 MASTER_ADDR=10.77.0.1 MASTER_PORT=7001 python -m benchmarks.gpt_torch --ddp     # each rank

Tokens are random, since they do not affect the step time. All workers must use the same --steps, which under `local`
must be a multiple of the synchronization interval. Each worker prints one line of JSON.
"""

from __future__ import annotations

import argparse
import json
import os
import resource
import time

os.environ.update(OMP_NUM_THREADS="1", MKL_NUM_THREADS="1")
import torch
from torch import nn

import ps
import ps.torch

WIDTH, HEADS, LAYERS, TOKENS, CONTEXT, LR = 768, 12, 12, 20_000, 64, 1e-4


class Gpt(nn.Module):
    """A GPT with 100.5M parameters and tied input and output embeddings."""

    def __init__(self) -> None:
        super().__init__()
        self.token, self.position = nn.Embedding(TOKENS, WIDTH), nn.Embedding(CONTEXT, WIDTH)
        layer = nn.TransformerEncoderLayer(WIDTH, HEADS, 4 * WIDTH, 0.0, "gelu", batch_first=True, norm_first=True)
        self.blocks = nn.TransformerEncoder(layer, LAYERS, enable_nested_tensor=False)
        self.norm, self.head = nn.LayerNorm(WIDTH), nn.Linear(WIDTH, TOKENS, bias=False)
        self.head.weight = self.token.weight

    def forward(self, tokens: torch.Tensor) -> torch.Tensor:
        length = tokens.shape[1]
        mask = nn.Transformer.generate_square_subsequent_mask(length)
        x = self.token(tokens) + self.position(torch.arange(length))
        logits: torch.Tensor = self.head(self.norm(self.blocks(x, mask=mask, is_causal=True)))
        return logits


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--steps", type=int, default=6)
    parser.add_argument("--warm-up", type=int, default=2)
    parser.add_argument("--batch", type=int, default=2, help="sequences of 64 tokens per worker and step")
    parser.add_argument("--alone", action="store_true", help="run without communication")
    parser.add_argument("--overlap", action="store_true", help="overlap communication with compute")
    parser.add_argument("--ddp", action="store_true", help="torch's DistributedDataParallel over gloo")
    args = parser.parse_args()
    torch.set_num_threads(1)
    torch.manual_seed(0)
    module = Gpt()
    model: nn.Module = module
    optimizer: torch.optim.Optimizer = torch.optim.AdamW(model.parameters(), LR)
    client = None
    if args.ddp:
        torch.distributed.init_process_group("gloo")
        model = nn.parallel.DistributedDataParallel(model)
    elif not args.alone:
        client = ps.connect()
        optimizer = ps.torch.DistributedOptimizer(optimizer, model, client, overlap=args.overlap)
    tokens = torch.randint(TOKENS, (args.batch, CONTEXT + 1))
    start = 0.0
    for step in range(args.warm_up + args.steps):
        if step == args.warm_up:
            start = time.perf_counter()
        optimizer.zero_grad()
        nn.functional.cross_entropy(model(tokens[:, :-1]).flatten(0, 1), tokens[:, 1:].flatten()).backward()
        optimizer.step()
    seconds = (time.perf_counter() - start) / args.steps
    if client is not None:
        client.barrier()
        client.close()
    peak = resource.getrusage(resource.RUSAGE_SELF).ru_maxrss
    result = {
        "seconds_per_step": seconds,
        "peak_mb": peak / 1024,
        "parameters": sum(p.numel() for p in module.parameters()),
    }
    print(json.dumps(result), flush=True)


if __name__ == "__main__":
    main()
