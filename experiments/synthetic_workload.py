"""A synthetic workload for validating predictions. The run's `--compute-s` sets its compute time per step."""

from __future__ import annotations

import argparse
from contextlib import suppress

import numpy as np

import ps


def main() -> None:
    """Pull, push and tick until reaching --clocks or until the job stops."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--kb", type=int, default=1600, help="model size in kB (default %(default)s)")
    parser.add_argument("--layers", type=int, default=4, help="number of parameter arrays (default %(default)s)")
    parser.add_argument("--clocks", type=int, default=10**9, help="maximum steps per worker")
    args = parser.parse_args()
    rows = max(args.kb * 250 // args.layers // 100, 1)
    params = {f"layer {i}": np.zeros((rows, 100), np.float32) for i in range(args.layers)}
    rng = np.random.default_rng(1)
    grads = {name: rng.standard_normal((rows, 100)).astype(np.float32) for name in params}
    with ps.connect() as client, suppress(ps.StoppedError):
        client.register(params)
        client.barrier()
        while client.clock < args.clocks and not client.should_stop:
            client.pull()
            client.push(grads)
            client.tick()
            if client.rank == 0 and client.clock % 10 == 0:
                client.log(clocks=client.clock)


if __name__ == "__main__":
    main()
