"""Train a small character-level GPT on Tiny Shakespeare with PyTorch, under any consistency model.

psctl run --workers 2 examples/shakespeare.py --data FOLDER         # test loss: 1.80 nats per character
psctl run --workers 2 --consistency ssp:staleness=3 --compression onebit \\
    examples/shakespeare.py --data FOLDER                           # 1.86
psctl run --workers 2 --consistency local:every=20 --optimizer nesterov:lr=0.7,decay=0.9 \\
    examples/shakespeare.py --data FOLDER                           # 1.81: DiLoCo, with 20x less traffic

Takes about a minute on two cores. For comparison, a bigram model scores 2.48 and uniform guessing 4.17.
"""

from __future__ import annotations

import argparse
import os
import sys
from pathlib import Path
from typing import Any

import numpy as np
import torch
from torch import nn

import ps
import ps.torch
from ps.files import read_text

CONTEXT, WIDTH, HEADS, LAYERS, LOG_EVERY = 64, 96, 4, 2, 20
MIN_CHARS = 20 * CONTEXT  # a tenth of the text is held out for testing
Array = np.ndarray[Any, Any]


class Block(nn.Module):
    """A pre-norm transformer block."""

    def __init__(self) -> None:
        super().__init__()
        self.norm1, self.norm2 = nn.LayerNorm(WIDTH), nn.LayerNorm(WIDTH)
        self.attention = nn.MultiheadAttention(WIDTH, HEADS, batch_first=True)
        self.mlp = nn.Sequential(nn.Linear(WIDTH, 4 * WIDTH), nn.GELU(), nn.Linear(4 * WIDTH, WIDTH))

    def forward(self, x: torch.Tensor, mask: torch.Tensor) -> torch.Tensor:
        y = self.norm1(x)
        x = x + self.attention(y, y, y, attn_mask=mask, is_causal=True, need_weights=False)[0]
        result: torch.Tensor = x + self.mlp(self.norm2(x))
        return result


class Gpt(nn.Module):
    """A decoder-only transformer that returns next-character logits at every position."""

    def __init__(self, vocab_size: int) -> None:
        super().__init__()
        self.token_embedding, self.position_embedding = nn.Embedding(vocab_size, WIDTH), nn.Embedding(CONTEXT, WIDTH)
        self.blocks = nn.ModuleList(Block() for _ in range(LAYERS))
        self.head = nn.Sequential(nn.LayerNorm(WIDTH), nn.Linear(WIDTH, vocab_size))

    def forward(self, tokens: torch.Tensor) -> torch.Tensor:
        length = tokens.shape[1]
        mask = nn.Transformer.generate_square_subsequent_mask(length)
        x = self.token_embedding(tokens) + self.position_embedding(torch.arange(length))
        for block in self.blocks:
            x = block(x, mask)
        logits: torch.Tensor = self.head(x)
        return logits


def compute_loss(model: Gpt, text: Array, starts: Array) -> torch.Tensor:
    """Return the cross-entropy, in nats per character, of the sequences that begin at `starts`."""
    tokens = torch.from_numpy(text[starts[:, None] + np.arange(CONTEXT + 1)])
    return nn.functional.cross_entropy(model(tokens[:, :-1]).flatten(0, 1), tokens[:, 1:].flatten())


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--data", type=Path, default=os.environ.get("PS_DATA"), help="dataset folder [PS_DATA]")
    parser.add_argument("--steps", type=int, default=1500)
    parser.add_argument("--batch", type=int, default=16, help="sequences per worker and step")
    parser.add_argument("--lr", type=float, default=2e-3)
    args = parser.parse_args()
    if args.data is None:
        parser.error("Set --data or PS_DATA to the folder that contains tinyshakespeare.")
    path = Path(args.data) / "tinyshakespeare" / "input.txt"
    try:
        codes = np.frombuffer(read_text(path).encode("utf-32-le"), np.uint32)
        if len(codes) < MIN_CHARS:
            raise ps.ConfigError(f"{path}: expected at least {MIN_CHARS} characters, got {len(codes)}")
    except ps.ConfigError as error:
        sys.exit(f"shakespeare: --data: Cannot load tinyshakespeare/input.txt: {error}")
    vocab, text = np.unique(codes, return_inverse=True)
    train, test = np.split(text, [len(text) * 9 // 10])
    torch.set_num_threads(int(os.environ.get("OMP_NUM_THREADS", "1")))
    torch.manual_seed(0)
    model = Gpt(len(vocab))
    with ps.connect() as client:
        adam = torch.optim.Adam(model.parameters(), lr=args.lr)
        optimizer = ps.torch.DistributedOptimizer(adam, model, client)
        while client.clock < args.steps and not client.should_stop:
            rng = np.random.default_rng((client.seed, client.clock, client.rank))  # same batches after a restart
            optimizer.zero_grad()
            loss = compute_loss(model, train, rng.integers(0, len(train) - CONTEXT, args.batch))
            loss.backward()
            optimizer.step()
            if client.clock % LOG_EVERY == 0:
                client.log(loss=loss.item())
        client.barrier()
        client.pull(out={name: p.data.numpy() for name, p in model.named_parameters()})
        if client.is_chief:
            with torch.no_grad():
                nats = compute_loss(model, test, np.arange(0, len(test) - CONTEXT - 1, CONTEXT)).item()
            client.log(test_loss=nats)
            print(f"tinyshakespeare: test loss {nats:.3f} nats per character after {client.clock} clocks")


if __name__ == "__main__":
    main()
