"""Movie rating prediction on MovieLens-100k: biased matrix factorization in PyTorch.

psctl run --workers 2 examples/movies.py --data FOLDER              # RMSE 0.928 on fold u1; 0.930 with one worker
psctl run --workers 2 --consistency ssp:staleness=3 --compression onebit \\
    examples/movies.py --data FOLDER                                # 0.927

Prediction = mean + user's bias + film's bias + user's factors . film's factors (Koren, Bell & Volinsky, 2009).
"""

from __future__ import annotations

import argparse
import os
from pathlib import Path

import torch
from ratings import FILMS, USERS, load  # type: ignore[import-not-found, unused-ignore]
from torch import nn

import ps
import ps.torch

LOG_EVERY = 20


class MatrixFactorization(nn.Module):
    """A model that predicts a rating from user and film embeddings and biases."""

    def __init__(self, factors: int, mean: float) -> None:
        super().__init__()
        self.mean = mean
        self.users, self.films = nn.Embedding(USERS, factors), nn.Embedding(FILMS, factors)
        self.user_bias, self.film_bias = nn.Embedding(USERS, 1), nn.Embedding(FILMS, 1)
        for table in (self.users, self.films):
            nn.init.normal_(table.weight, std=0.1)
        for table in (self.user_bias, self.film_bias):
            nn.init.zeros_(table.weight)

    def l2_penalty(self, user: torch.Tensor, film: torch.Tensor) -> torch.Tensor:
        """Return, per example, the squared L2 norm of the embeddings and biases that it uses."""
        embeddings = (self.users(user), self.films(film), self.user_bias(user), self.film_bias(film))
        return torch.cat(embeddings, dim=1).square().sum(1)

    def forward(self, user: torch.Tensor, film: torch.Tensor) -> torch.Tensor:
        bias = self.user_bias(user) + self.film_bias(film)
        rating: torch.Tensor = self.mean + bias[:, 0] + (self.users(user) * self.films(film)).sum(1)
        return rating


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--data", type=Path, default=os.environ.get("PS_DATA"), help="dataset folder [PS_DATA]")
    parser.add_argument("--factors", type=int, default=20)
    parser.add_argument("--epochs", type=int, default=15)
    parser.add_argument("--lr", type=float, default=0.01)
    parser.add_argument("--l2", type=float, default=0.12)
    parser.add_argument("--batch", type=int, default=500, help="ratings per worker and step")
    args = parser.parse_args()
    if args.data is None:
        parser.error("Set --data or PS_DATA to the folder that contains movielens-100k.")
    train, test = (load(Path(args.data) / "movielens-100k" / name) for name in ("u1.base", "u1.test"))
    torch.set_num_threads(int(os.environ.get("OMP_NUM_THREADS", "1")))
    torch.manual_seed(0)
    model = MatrixFactorization(args.factors, float(train[:, 2].mean()))
    with ps.connect() as client:
        adam = torch.optim.Adam(model.parameters(), args.lr)
        optimizer = ps.torch.DistributedOptimizer(adam, model, client)
        for (rows,) in ps.data.shard((train,), client, batch=args.batch, epochs=args.epochs):
            user, film, rating = torch.from_numpy(rows).T
            optimizer.zero_grad()
            optimizer.examples = len(rows)
            loss = nn.functional.mse_loss(model(user, film), rating.float())
            (loss + args.l2 * model.l2_penalty(user, film).mean()).backward()
            optimizer.step()
            if client.clock % LOG_EVERY == 0:
                client.log(train_rmse=loss.item() ** 0.5)
        client.barrier()
        if client.is_chief:
            user, film, rating = torch.from_numpy(test).T
            with torch.no_grad():
                rmse = (model(user, film).clip(1, 5) - rating).square().mean().sqrt().item()
            client.log(test_rmse=rmse)
            print(f"MovieLens-100k, fold u1: test RMSE {rmse:.3f} after {client.clock} clocks")


if __name__ == "__main__":
    main()
