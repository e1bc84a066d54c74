"""Fine-tune a pretrained language model on Tiny Shakespeare with plain DDP. The script does not import `ps`.

torchrun --nproc-per-node 2 examples/finetune_ddp.py --data FOLDER          # test loss: 4.13, from 4.63
psctl torchrun --nproc-per-node 2 examples/finetune_ddp.py --data FOLDER    # the same weights, bit for bit
psctl torchrun --nproc-per-node 2 --consistency local:every=5 --compression int8 \\
    examples/finetune_ddp.py --data FOLDER                                  # 4.16, with 20x less traffic

Downloads distilgpt2 (350 MB), and takes about a minute on two cores.
"""

from __future__ import annotations

import argparse
import os
from itertools import islice
from pathlib import Path

import torch
import torch.distributed as dist
from torch.nn.parallel import DistributedDataParallel
from torch.utils.data import DataLoader, DistributedSampler, TensorDataset
from transformers import AutoModelForCausalLM, AutoTokenizer

CONTEXT, TEST_ROWS = 64, 8


def mean_loss(model: torch.nn.Module, rows: torch.Tensor) -> float:
    """Return the loss on `rows`, of which each rank evaluates its share."""
    share = rows[dist.get_rank() :: dist.get_world_size()]
    with torch.no_grad():
        total = model.eval()(share, labels=share).loss * len(share)
    dist.all_reduce(total)
    return float(total) / len(rows)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--data", type=Path, default=os.environ.get("PS_DATA", "data"), help="folder of `make data`")
    parser.add_argument("--model", default="distilbert/distilgpt2", help="name on the Hugging Face Hub, or a folder")
    parser.add_argument("--steps", type=int, default=10)
    parser.add_argument("--out", type=Path, help="folder for the fine-tuned model")
    args = parser.parse_args()
    if not (path := args.data / "tinyshakespeare" / "input.txt").is_file():
        parser.error(f"There is no {path}. Run `make data`, or pass --data.")

    dist.init_process_group("gloo")
    torch.manual_seed(dist.get_rank())
    tokens = torch.tensor(AutoTokenizer.from_pretrained(args.model).encode(path.read_text("utf-8"), verbose=False))
    rows = tokens[: len(tokens) // CONTEXT * CONTEXT].view(-1, CONTEXT)
    train, test = TensorDataset(rows[:-TEST_ROWS]), rows[-TEST_ROWS:]
    model = AutoModelForCausalLM.from_pretrained(args.model)
    before = mean_loss(model, test)

    wrapped, optimizer = DistributedDataParallel(model).train(), torch.optim.AdamW(model.parameters(), 1e-4)
    for (batch,) in islice(DataLoader(train, 2, sampler=DistributedSampler(train)), args.steps):
        optimizer.zero_grad()
        wrapped(batch, labels=batch).loss.backward()
        torch.nn.utils.clip_grad_norm_(model.parameters(), 1.0)
        optimizer.step()

    dist.barrier()
    after = mean_loss(model, test)
    if dist.get_rank() == 0:
        print(f"test loss: {before:.4f} before, {after:.4f} after {args.steps} steps")
        if args.out is not None:
            model.save_pretrained(args.out)
    dist.destroy_process_group()


if __name__ == "__main__":
    main()
