"""Log the step time for one linear layer whose gradient is pushed densely or as sufficient factors."""

from __future__ import annotations

import argparse
import statistics
from typing import Any

import numpy as np

import ps


def main() -> None:
    """Log the median step time, excluding the first two steps, which transfer extra data."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("gradient", choices=["array", "factors"])
    parser.add_argument("--side", type=int, default=4096, help="input and output width (default %(default)s)")
    parser.add_argument("--batch", type=int, default=32, help="batch size per worker (default %(default)s)")
    parser.add_argument("--steps", type=int, default=5, help="steps to time (default %(default)s)")
    args = parser.parse_args()
    with ps.connect() as client:
        params = client.register({"w": np.zeros((args.side, args.side), np.float32)})
        client.measure_link()
        rng, durations = np.random.default_rng(client.rank), []
        u, v = (rng.standard_normal((args.batch, args.side)).astype(np.float32) for _ in range(2))
        factors = ps.Factors(u / args.batch, v)
        grad: Any = factors if args.gradient == "factors" else factors.product()
        for _ in range(2 + args.steps):
            start = client.now
            client.push_pull({"w": grad}, out=params)
            durations.append(client.now - start)
        client.log(step_s=statistics.median(durations[2:]))


if __name__ == "__main__":
    main()
