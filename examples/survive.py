"""Fault tolerance: training survives a killed server and a killed worker, and applies every push exactly once.

    psctl run --servers 2 --workers 4 --replicas 2 --max-restarts 1 --consistency async examples/survive.py

The last worker kills itself a third of the way through. Halfway through, worker 0 kills a primary server.
Expect a test accuracy above 90% and a last line like "longest step 0.1 s; updates lost 0, duplicated 0".
"""

from __future__ import annotations

import argparse
import os
import signal
import sys
from pathlib import Path

from digits import accuracy, gradients, initial_values, load  # type: ignore[import-not-found]  # sibling module

import ps
from ps.control.admin_client import fetch_status


def kill_server(shard: int) -> None:
    """Kill the shard's primary server, using the pid that `psctl status --json` also reports."""
    server = fetch_status(os.environ["PS_CONTROLLER"])["servers"][shard]
    if server.get("follower") != "ready":
        sys.exit(f"survive: Server {shard} has no ready follower. Run with --replicas 2. Server status: {server}")
    os.kill(server["pid"], signal.SIGKILL)


def report(text: str) -> None:
    print(text, flush=True)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--data", type=Path, metavar="DIR", help="MNIST (default: scikit-learn's digits)")
    parser.add_argument("--steps", type=int, default=300, help="steps per worker (default %(default)s)")
    args = parser.parse_args()
    data = load(args.data)
    with ps.connect() as client:
        client.register(initial_values(data.train[0].shape[1], client.seed), optimizer="sgd:lr=0.5")
        is_first_start, longest_step_s = client.clock == 0, 0.0
        for images, labels in ps.data.shard(data.train, client, batch=data.batch, epochs=args.steps):
            if client.clock >= args.steps:
                break
            if is_first_start and client.rank == client.size - 1 and client.clock == args.steps // 3:
                report(f"Killing worker {client.rank} at clock {client.clock}")
                os.kill(os.getpid(), signal.SIGKILL)
            params = client.pull()
            if client.rank == 0 and client.clock % (args.steps // 10) == 0:
                report(f"clock {client.clock}: test accuracy {accuracy(params, data.test):.1%}")
            if client.rank == 0 and client.clock == args.steps // 2:
                report("Killing the primary server of shard 0")
                kill_server(0)
            grads, _ = gradients(params, images, labels)
            start = client.now
            client.push_pull(grads)
            longest_step_s = max(longest_step_s, client.now - start)
            client.spend(0.004)
        client.barrier()
        if client.is_chief:
            report(f"test accuracy: {accuracy(client.pull(), data.test):.1%} ({len(data.test[1]):,} images)")
            results = client.push(grads).result()  # under async, every push increments the version
            versions = [result.version for result in results.values() if isinstance(result, ps.Applied)]
            lost, duplicated = (args.steps * client.size + 1 - extreme(versions) for extreme in (min, max))
            report(
                f"longest step {longest_step_s:.2f} s; updates lost {max(lost, 0)}, duplicated {max(-duplicated, 0)}"
            )


if __name__ == "__main__":
    main()
