"""Online click-through rate prediction: logistic regression on a stream in which new ids appear every day.

psctl run --workers 2 --consistency ssp:staleness=8 examples/click_stream.py      # half a minute on two cores

The clicks are synthetic, so the best possible AUC is known: 0.80, from the true click probabilities. The daily AUC
scores each example before training on it. From day four on, it is within 0.005 of the best possible.

Three `ps.Table` arguments limit the table size. After the first day they cost less than 0.001 AUC:

    none                 455,000 rows after ten days, and growing
    admit                170,000, because most ids occur only once or twice
    admit, ttl            93,000 from day four on: old ads and pages are evicted as fast as new ones appear
    admit, ttl, rows_max  54,000, regardless of the input
"""

from __future__ import annotations

import argparse
from typing import Any

import numpy as np
from sklearn.metrics import roc_auc_score

import ps

# Per field, the number of frequent ids that cover half of the examples. A long tail covers the other half.
HEAD_IDS = {
    "device": 5,
    "browser": 5,
    "city": 20,
    "site": 20,
    "section": 10,
    "advertiser": 20,
    "advert": 10,
    "page": 20,
}
DAILY_FIELDS = {"advert", "page"}  # fields that get a new set of ids every day
LIFETIME_DAYS = 4  # mean lifetime of such an id
TRUE_BIAS, MAX_WEIGHT = -2.0, 0.8  # parameters of the ground-truth model


def stream(rng: np.random.Generator, day: int, examples: int) -> tuple[Any, Any, Any]:
    """Generate ids (examples x fields), true click probabilities and click labels for one day.

    The true weights are not stored: each id is a hash, and its weight is that hash scaled to +-MAX_WEIGHT.
    """
    ids = np.empty((examples, len(HEAD_IDS)), np.int64)
    for column, (field, head_ids) in enumerate(HEAD_IDS.items()):
        number = (head_ids * rng.pareto(1, examples)).astype(np.int64)
        first_day = day + 1 - rng.geometric(1 / LIFETIME_DAYS, examples) if field in DAILY_FIELDS else 0
        ids[:, column] = ps.ids(first_day * 2**40 + number, field=field)
    probs = sigmoid(TRUE_BIAS + MAX_WEIGHT * (ids / 2**63).sum(axis=1))
    return ids, probs, (rng.random(examples) < probs).astype(np.float32)


def sigmoid(score: Any) -> Any:
    return 1 / (1 + np.exp(-score))


def train_step(client: ps.Client, ids: Any, click: Any) -> Any:
    """Run one training step and return the logits computed before the update."""
    params = client.pull(rows={"weights": ids})
    score = params["bias"] + params["weights"].sum(axis=(1, 2))
    error = (sigmoid(score) - click) / len(click)
    grads = np.broadcast_to(error[:, None, None], params["weights"].shape)
    client.push({"bias": error.sum(keepdims=True), "weights": ps.Rows(ids, grads)}, weight=len(click))
    client.tick()
    return score


def positive_int(text: str) -> int:
    if not text.isdecimal() or int(text) < 1:
        raise argparse.ArgumentTypeError(f"expected a positive integer, got {text!r}")
    return int(text)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--days", type=positive_int, default=10)
    parser.add_argument("--steps", type=positive_int, default=128, help="steps per worker and day")
    parser.add_argument("--batch", type=positive_int, default=8192, help="examples per worker and step")
    args = parser.parse_args()
    with ps.connect("reader") as reader, ps.connect() as client:
        weights = ps.Table(1, init="zeros", buckets=8, admit=3, ttl=2 * args.steps, rows_max=60_000)
        client.register({"bias": np.zeros(1, np.float32), "weights": weights}, optimizer="adagrad:lr=0.3")
        rng = np.random.default_rng([client.seed, client.rank])
        for day in range(args.days):
            history = []
            for _ in range(args.steps):
                ids, probs, click = stream(rng, day, args.batch)
                history.append((click, train_step(client, ids, click), probs))
            if client.is_chief:
                click, score, probs = map(np.concatenate, zip(*history, strict=True))
                auc, best = roc_auc_score(click, score), roc_auc_score(click, probs)
                rows = len(reader.table("weights")[0])
                client.log(auc=auc, best_auc=best)
                print(
                    f"day {day + 1}: AUC {auc:.4f}, best possible {best:.4f}, gap {best - auc:.4f}; {rows:,} rows",
                    flush=True,
                )


if __name__ == "__main__":
    main()
