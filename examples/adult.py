"""Income classification (Adult, a9a) with sparse logistic regression in NumPy and a server-side FTRL optimizer.

psctl run --workers 4 examples/adult.py --data FOLDER               # test accuracy 85.2% (one worker: 85.1%)
psctl run --workers 4 --consistency async examples/adult.py --data FOLDER
psctl run --workers 4 --consistency ssp:staleness=3 --compression onebit:min_elements=0 \\
    examples/adult.py --data FOLDER                                 # 85.2%

FTRL drives uninformative weights to exactly zero: 52 of 123 with uncompressed pushes. Pass --optimizer to `psctl run`
to use a different optimizer.
"""

from __future__ import annotations

import argparse
import os
import sys
from io import BytesIO
from pathlib import Path
from typing import Any

import numpy as np
from sklearn.datasets import load_svmlight_file

import ps
from ps.files import read_text

FEATURES, LOG_EVERY = 123, 20
Array = np.ndarray[Any, Any]


def load(path: Path) -> tuple[Array, Array]:
    """Read features and 0/1 labels from a LIBSVM file. Exit with an error message if it is invalid."""
    try:
        text = BytesIO(read_text(path).encode())
        x, y = load_svmlight_file(text, n_features=FEATURES, dtype=np.float32, zero_based=False)
        labels = set(y.tolist())
        if not labels or not (labels <= {-1, 1} or labels <= {0, 1}):
            raise ValueError(f"{path}: expected labels -1 and +1, or 0 and 1, got {sorted(labels)}")
        return x.toarray(), (y > 0).astype(np.float32)
    except ValueError as error:
        sys.exit(f"adult: --data: Cannot load {path.name} (the folder must contain a9a/a9a and a9a/a9a.t): {error}")


def probability(params: dict[str, Array], x: Array) -> Array:
    logits: Array = x @ params["weights"] + params["bias"]
    probs: Array = 1 / (1 + np.exp(-logits))
    return probs


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--data", type=Path, default=os.environ.get("PS_DATA"), help="folder with a9a [PS_DATA]")
    parser.add_argument("--epochs", type=int, default=10)
    parser.add_argument("--batch", type=int, default=64, help="examples per worker and step")
    args = parser.parse_args()
    if args.data is None:
        parser.error("Set --data or PS_DATA to the folder that contains a9a.")
    (x, y), test = (load(Path(args.data) / "a9a" / name) for name in ("a9a", "a9a.t"))
    with ps.connect() as client:
        optimizer = "" if client.config.optimizer else "ftrl:lr=0.5,l1=0.3"
        initial = {"weights": np.zeros(FEATURES, np.float32), "bias": np.zeros(1, np.float32)}
        client.register(initial, optimizer=optimizer)
        params = client.pull()
        for rows, labels in ps.data.shard((x, y), client, batch=args.batch, epochs=args.epochs):
            error = probability(params, rows) - labels
            grads = {"weights": rows.T @ error / len(rows), "bias": error.mean(keepdims=True)}
            params = client.push_pull(grads, weight=len(rows), out=params)
            if client.clock % LOG_EVERY == 0:
                client.log(error_rate=float((abs(error) > 0.5).mean()))
        client.barrier()
        params = client.pull()
        if client.is_chief:
            accuracy = float(((probability(params, test[0]) > 0.5) == test[1]).mean())
            zeros = int((params["weights"] == 0).sum())
            client.log(test_acc=accuracy)
            print(f"a9a: test accuracy {100 * accuracy:.1f} %, {zeros} of {FEATURES} weights are zero")


if __name__ == "__main__":
    main()
