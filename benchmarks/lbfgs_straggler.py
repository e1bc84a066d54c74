"""Time per pass over the data with a straggler: dynamically assigned L-BFGS work items versus fixed data shards.

PYTHONPATH=. psctl run --workers 8 --stragglers persistent:factor=5 benchmarks/lbfgs_straggler.py
PYTHONPATH=. psctl run --workers 8 --stragglers persistent:factor=5 benchmarks/lbfgs_straggler.py --fixed

Compute is emulated by sleeping for each row, so the result does not depend on the number of cores.
"""

from __future__ import annotations

import argparse
import time
from typing import Any

import numpy as np

import ps

ROWS, ROW_S, SIZE = 16_000, 1e-3, 1000
Array = np.ndarray[Any, Any]


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--fixed", action="store_true", help="give each worker a fixed data shard")
    parser.add_argument("--passes", type=int, default=10)
    args = parser.parse_args()
    scale = np.geomspace(1, 1000, SIZE)
    with ps.connect() as client:
        client.register({"w": np.ones(SIZE)})

        def gradient(params: dict[str, Array], rows: Array) -> tuple[float, dict[str, Array]]:
            client.spend(len(rows) * ROW_S)
            grad = len(rows) * scale * params["w"]
            return float(grad @ params["w"]) / 2, {"w": grad}

        client.barrier()
        start, passes = time.perf_counter(), args.passes
        if args.fixed:
            data_shard = np.arange(client.rank, ROWS, client.size)
            for _ in range(passes):
                client.push_pull({"w": gradient(client.pull(), data_shard)[1]["w"] * 1e-6 / len(data_shard)})
        else:
            passes = client.minimize(gradient, ROWS, steps=passes - 1, tolerance=0).passes
            client.pull()
        if client.rank == 0:
            print(f"{(time.perf_counter() - start) / passes:.2f} s for each of {passes} passes")


if __name__ == "__main__":
    main()
