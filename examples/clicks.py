"""Click-through rate prediction on the Criteo sample: a NumPy factorization machine with dynamic embedding tables.

psctl run --workers 2 --optimizer adagrad:lr=0.05 examples/clicks.py --data FOLDER      # AUC 0.69 to 0.71
psctl run --workers 4 --consistency ssp:staleness=3 --optimizer adagrad:lr=0.05 examples/clicks.py --data FOLDER

Prediction = bias + sum of w[id] + sum over pairs of v[id] . v[other] (Rendle, ICDM 2010), with 39 ids per example.
The tables create a row for each of the 30,000 ids on first use, so no vocabulary is needed.
"""

from __future__ import annotations

import argparse
import os
import sys
from pathlib import Path
from typing import Any

import numpy as np

import ps
from ps.files import read_text

NUMERIC_FIELDS, FIELDS = 13, 39  # the numeric fields come first; the rest are categorical


def load(path: Path) -> tuple[Any, Any]:
    """Read ids (examples x fields) and click labels. Exit with an error message if the file is invalid."""
    try:
        rows = [line.split("\t") for line in read_text(path).split("\n") if line]
    except ps.ConfigError as error:
        sys.exit(f"clicks: --data: The folder must contain criteo-sample/train.tsv and test.tsv: {error}")
    if bad_row := next((row for row in rows if len(row) != 1 + FIELDS), None):
        sys.exit(f"clicks: {path}: expected {1 + FIELDS} tab-separated columns, got {len(bad_row)}")
    columns = np.array(rows, str).T
    fields = [bucketize(column) if index < NUMERIC_FIELDS else column for index, column in enumerate(columns[1:])]
    ids = [ps.ids(column, field=f"{index}") for index, column in enumerate(fields)]
    return np.stack(ids, axis=1), columns[0].astype(np.float32)


def bucketize(column: Any) -> Any:
    """Bucketize counts by their squared logarithm. Missing values become -1."""
    count = np.where(column == "", "-1", column).astype(np.float64)
    return np.where(count < 0, count, np.log1p(np.maximum(count, 0)) ** 2).astype(np.int64)


def roc_auc(score: Any, click: Any) -> float:
    """Return the area under the ROC curve: the probability that a click scores higher than a non-click."""
    rank = np.empty(len(score))
    rank[np.argsort(score, kind="stable")] = np.arange(1, len(score) + 1)
    clicks = click.sum()
    return float((rank[click == 1].sum() - clicks * (clicks + 1) / 2) / (clicks * (len(click) - clicks)))


def predict(params: dict[str, Any]) -> tuple[Any, Any]:
    """Return each example's logit and the sum of its embeddings `v` over all fields."""
    total = params["v"].sum(axis=1)
    pairs = 0.5 * (total**2 - (params["v"] ** 2).sum(axis=1)).sum(axis=1)
    return params["bias"] + params["w"].sum(axis=(1, 2)) + pairs, total


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--data", default=os.environ.get("PS_DATA"), help="dataset folder [PS_DATA]")
    parser.add_argument("--factors", type=int, default=8)
    parser.add_argument("--batch", type=int, default=32, help="examples per worker and step")
    args = parser.parse_args()
    if args.data is None:
        parser.error("Set --data or PS_DATA to the folder that contains criteo-sample.")
    folder = Path(args.data) / "criteo-sample"
    ids, clicks = load(folder / "train.tsv")
    with ps.connect() as client:
        tables = {"w": ps.Table(1, init="zeros", buckets=8), "v": ps.Table(args.factors, buckets=8)}
        client.register({"bias": np.zeros(1, np.float32), **tables}, optimizer="adagrad:lr=0.05")
        for x, y in ps.data.shard((ids, clicks), client, batch=args.batch, epochs=1):
            params = client.pull(rows={"w": x, "v": x})
            score, total = predict(params)
            error = (1 / (1 + np.exp(-score)) - y) / len(y)
            grads = {"w": np.broadcast_to(error[:, None, None], params["w"].shape)}
            grads["v"] = error[:, None, None] * (total[:, None] - params["v"])
            rows = {name: ps.Rows(x, grad) for name, grad in grads.items()}
            client.push({"bias": error.sum(keepdims=True), **rows}, weight=len(y))
            client.log(loss=float(np.mean(np.logaddexp(0, score) - y * score)))
            client.tick()
        client.barrier()
        if client.is_chief:
            x, y = load(folder / "test.tsv")
            print(f"AUC {roc_auc(predict(client.pull(rows={'w': x, 'v': x}))[0], y):.3f}", flush=True)


if __name__ == "__main__":
    main()
