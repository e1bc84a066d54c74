"""Income classification (Adult, a9a) with logistic regression, trained by full-batch distributed L-BFGS.

psctl run --workers 4 examples/adult_batch.py --data FOLDER      # loss 0.32448347 after 68 passes over the data

The exact minimum is 0.32448345. SGD needs more passes and ends further from it:

PS_OPTIMIZER=sgd:lr=1 PS_SCHEDULE=cosine:clocks=81280 \\
    python examples/adult_batch.py --data FOLDER --sgd 160      # 0.32448362, which L-BFGS reaches in 54 passes
"""

from __future__ import annotations

import argparse
import os
from pathlib import Path
from typing import Any

import numpy as np
from adult import FEATURES, load  # type: ignore[import-not-found, unused-ignore]  # sibling module

import ps

Array = np.ndarray[Any, Any]
DECAY = 1e-4  # L2 regularization coefficient
BATCH = 64  # global batch size for SGD
WORK_ITEM_ROWS = 2048  # rows per L-BFGS work item: a few milliseconds of computation


class Problem:
    """The logistic regression objective. Loss and gradient are summed over the requested rows."""

    def __init__(self, folder: Path, name: str) -> None:
        x, y = load(folder / "a9a" / name)
        self.x = np.hstack([x, np.ones((len(x), 1))])  # the last weight is the bias
        self.sign = 2.0 * y - 1

    def margins(self, weights: Array, rows: Any = slice(None)) -> Array:
        """Return the signed margins, which are positive for correctly classified rows."""
        margins: Array = self.sign[rows] * (self.x[rows] @ weights)
        return margins

    def gradient(self, params: dict[str, Array], rows: Array) -> tuple[float, dict[str, Array]]:
        weights, decay = params["weights"], DECAY * len(rows)
        margins = self.margins(weights, rows)
        error = -self.sign[rows] / (1 + np.exp(margins))
        loss = np.logaddexp(0, -margins).sum() + decay / 2 * weights @ weights
        return float(loss), {"weights": error @ self.x[rows] + decay * weights}


def train_sgd(client: ps.Client, problem: Problem, passes: int) -> None:
    rows = np.arange(len(problem.sign))
    for (batch,) in ps.data.shard((rows,), client, batch=BATCH // client.size, epochs=passes):
        _, grads = problem.gradient(client.pull(), batch)
        client.push({"weights": grads["weights"] / len(batch)}, weight=len(batch))
        client.tick()


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--data", type=Path, default=os.environ.get("PS_DATA"), help="folder with a9a [PS_DATA]")
    parser.add_argument("--steps", type=int, default=200)
    parser.add_argument("--sgd", type=int, default=0, metavar="PASSES", help="use SGD for this many epochs instead")
    args = parser.parse_args()
    if args.data is None:
        parser.error("Set --data or PS_DATA to the folder that contains a9a.")
    problem, test = (Problem(Path(args.data), name) for name in ("a9a", "a9a.t"))
    passes, stop_reason = args.sgd, "epoch limit reached"
    with ps.connect() as client:
        client.register({"weights": np.zeros(FEATURES + 1)})
        if args.sgd:
            train_sgd(client, problem, args.sgd)
        else:
            examples = len(problem.sign)
            result = client.minimize(problem.gradient, examples, steps=args.steps, memory=50, portion=WORK_ITEM_ROWS)
            passes, stop_reason = result.passes, result.why
        params = client.pull()
        if client.is_chief:
            loss = problem.gradient(params, np.arange(len(problem.sign)))[0] / len(problem.sign)
            accuracy = float((test.margins(params["weights"]) > 0).mean())
            print(f"a9a: loss {loss:.8f} after {passes} passes over the data: {stop_reason}")
            print(f"a9a: test accuracy {100 * accuracy:.1f} %")


if __name__ == "__main__":
    main()
