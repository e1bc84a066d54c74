"""Movie rating prediction on MovieLens-100k: biased matrix factorization in JAX with dynamic embedding tables.

psctl run --workers 2 examples/movies_jax.py --data FOLDER          # RMSE 0.923 to 0.927 on fold u1, varies with --seed
psctl run --workers 2 --consistency ssp:staleness=3 examples/movies_jax.py --data FOLDER                # 0.929

Prediction = mean + user's bias + film's bias + user's factors . film's factors (Koren, Bell & Volinsky, 2009).
"""

from __future__ import annotations

import argparse
import os
from pathlib import Path
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
from ratings import load  # type: ignore[import-not-found, unused-ignore]

import ps
import ps.jax

LOG_EVERY = 20


def predict(rows: Any, mean: float) -> Any:
    """Predict ratings. Each example has two rows per table: the user's and the film's."""
    user, film = rows["factors"][:, 0], rows["factors"][:, 1]
    return mean + rows["biases"].sum((1, 2)) + (user * film).sum(1)


def loss(rows: Any, rating: Any, mean: float, l2: float) -> tuple[Any, Any]:
    """Return the L2-regularized loss and its mean squared error term."""
    error = jnp.square(predict(rows, mean) - rating).mean()
    return error + l2 * sum(jnp.square(table).sum() for table in rows.values()) / len(rating), error


def load_examples(path: Path) -> tuple[Any, Any]:
    """Load (user id, film id) pairs and ratings. Ids are hashed per field so that both can share a table."""
    user, film, rating = load(path).T
    return np.stack([ps.ids(user, field="user"), ps.ids(film, field="film")], axis=1), rating.astype(np.float32)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--data", default=os.environ.get("PS_DATA"), help="dataset folder [PS_DATA]")
    parser.add_argument("--factors", type=int, default=20)
    parser.add_argument("--epochs", type=int, default=15)
    parser.add_argument("--lr", type=float, default=0.1)
    parser.add_argument("--l2", type=float, default=0.12)
    parser.add_argument("--batch", type=int, default=500, help="ratings per worker and step")
    args = parser.parse_args()
    if args.data is None:
        parser.error("Set --data or PS_DATA to the folder that contains movielens-100k.")
    train, test = (load_examples(Path(args.data) / "movielens-100k" / name) for name in ("u1.base", "u1.test"))
    mean = float(train[1].mean())
    gradient = jax.jit(jax.value_and_grad(loss, has_aux=True))
    tables = {"factors": ps.Table(args.factors, init="normal:std=0.1"), "biases": ps.Table(1, init="zeros")}
    with ps.connect() as client:
        optimizer = ps.jax.DistributedOptimizer(f"adagrad:lr={args.lr}", tables, client)
        for ids, rating in ps.data.shard(train, client, batch=args.batch, epochs=args.epochs):
            rows = dict.fromkeys(tables, ids)
            (_, error), grads = gradient(optimizer.params_with(rows), rating, mean, args.l2)
            optimizer.step(grads, weight=len(rating), rows=rows)
            if client.clock % LOG_EVERY == 0:
                client.log(train_rmse=error**0.5)
        client.barrier()
        if client.is_chief:
            ids, rating = test
            predictions = predict(optimizer.params_with(dict.fromkeys(tables, ids)), mean)
            rmse = float(jnp.square(predictions.clip(1, 5) - rating).mean() ** 0.5)
            client.log(test_rmse=rmse)
            print(f"MovieLens-100k, fold u1: test RMSE {rmse:.3f} after {client.clock} clocks")


if __name__ == "__main__":
    main()
