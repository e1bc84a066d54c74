"""Click-through rate prediction on the Criteo sample with a DLRM-style PyTorch model (Naumov et al., 2019).

psctl run --workers 2 examples/ranking.py --data FOLDER      # AUC 0.71 after one epoch

`ps.torch.Embedding` needs no vocabulary size: it creates a row when training first sees an id.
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

N_DENSE, N_SPARSE, WIDTH = 13, 26, 16


def load(path: Path) -> tuple[Any, Any, Any]:
    """Read dense features, ids and click labels. Exit with an error message if the file is invalid."""
    try:
        rows = [line.split("\t") for line in read_text(path).split("\n") if line]
    except ps.ConfigError as error:
        sys.exit(f"ranking: --data: The folder must contain criteo-sample/train.tsv and test.tsv: {error}")
    if bad_row := next((row for row in rows if len(row) != 1 + N_DENSE + N_SPARSE), None):
        sys.exit(f"ranking: {path}: expected {1 + N_DENSE + N_SPARSE} tab-separated columns, got {len(bad_row)}")
    columns = np.array(rows, str).T
    counts = np.where(columns[1 : 1 + N_DENSE] == "", "0", columns[1 : 1 + N_DENSE]).astype(np.float32)
    ids = [ps.ids(column, field=f"{index}") for index, column in enumerate(columns[1 + N_DENSE :])]
    return np.log1p(np.maximum(counts, 0)).T.copy(), np.stack(ids, axis=1), columns[0].astype(np.float32)


class Ranker(nn.Module):
    """A model that scores pairwise interactions between dense features and id embeddings."""

    def __init__(self) -> None:
        super().__init__()
        self.ids = ps.torch.Embedding(WIDTH, init="normal:std=0.05")
        self.bottom = nn.Sequential(nn.Linear(N_DENSE, 64), nn.ReLU(), nn.Linear(64, WIDTH))
        pairs = (N_SPARSE + 1) * N_SPARSE // 2
        self.top = nn.Sequential(nn.Linear(WIDTH + pairs, 64), nn.ReLU(), nn.Linear(64, 1))
        self.pair_indices = torch.triu_indices(N_SPARSE + 1, N_SPARSE + 1, offset=1)

    def forward(self, dense: torch.Tensor, ids: torch.Tensor) -> torch.Tensor:
        dense_embedding = self.bottom(dense)
        vectors = torch.cat((dense_embedding[:, None], self.ids(ids)), dim=1)
        products = (vectors @ vectors.transpose(1, 2))[:, self.pair_indices[0], self.pair_indices[1]]
        score: torch.Tensor = self.top(torch.cat((dense_embedding, products), dim=1))[:, 0]
        return score


def roc_auc(score: Any, click: Any) -> float:
    """Return the area under the ROC curve: the probability that a click scores higher than a non-click."""
    rank = np.empty(len(score))
    rank[np.argsort(score, kind="stable")] = np.arange(1, len(score) + 1)
    clicks = click.sum()
    return float((rank[click == 1].sum() - clicks * (clicks + 1) / 2) / (clicks * (len(click) - clicks)))


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--data", default=os.environ.get("PS_DATA"), help="dataset folder [PS_DATA]")
    parser.add_argument("--batch", type=int, default=64, help="examples per worker and step")
    args = parser.parse_args()
    if args.data is None:
        parser.error("Set --data or PS_DATA to the folder that contains criteo-sample.")
    torch.manual_seed(0)
    model, folder = Ranker(), Path(args.data) / "criteo-sample"
    with ps.connect() as client:
        optimizer = ps.torch.DistributedOptimizer(torch.optim.Adagrad(model.parameters(), lr=0.02), model, client)
        for dense, ids, clicks in ps.data.shard(load(folder / "train.tsv"), client, batch=args.batch, epochs=1):
            optimizer.zero_grad()
            score = model(torch.from_numpy(dense), torch.from_numpy(ids))
            loss = nn.functional.binary_cross_entropy_with_logits(score, torch.from_numpy(clicks))
            loss.backward()
            optimizer.step()
            client.log(loss=loss.item())
        client.barrier()
        if client.is_chief:
            dense, ids, clicks = load(folder / "test.tsv")
            with torch.no_grad():
                score = model(torch.from_numpy(dense), torch.from_numpy(ids))
            print(f"AUC {roc_auc(score.numpy(), clicks):.3f}", flush=True)


if __name__ == "__main__":
    main()
