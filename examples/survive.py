"""A server and a worker are killed while a network learns: it goes on, and every push counts once.

    psctl run --servers 2 --workers 4 --replicas 2 --max-restarts 1 --consistency async examples/survive.py

The last worker ends itself at a third of its steps. Worker 0 kills a server that holds its values at half of its own.
Expected: more than 90 % right, and as last line "longest step 0.1 s; updates lost 0, doubled 0".
"""

from __future__ import annotations

import argparse
import os
import signal
import sys
from pathlib import Path

from digits import accuracy, gradients, initial_values, load  # type: ignore[import-not-found]  # it stands beside this

import ps
from ps.control.admin_client import fetch_status


def kill_server(shard: int) -> None:
    """The process that leads this shard, as `psctl status --json` names it."""
    server = fetch_status(os.environ["PS_CONTROLLER"])["servers"][shard]
    if server.get("follower") != "ready":
        sys.exit(f"survive: server {shard}: expected one whose follower is ready, got {server}; see --replicas 2")
    os.kill(server["pid"], signal.SIGKILL)


def say(text: str) -> None:
    print(text, flush=True)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--data", type=Path, metavar="DIR", help="MNIST (default: scikit-learn's digits)")
    parser.add_argument("--steps", type=int, default=300, help="of each worker (default %(default)s)")
    args = parser.parse_args()
    data = load(args.data)
    with ps.connect() as client:
        client.register(initial_values(data.train[0].shape[1], client.seed), optimizer="sgd:lr=0.5")
        is_new, longest = client.clock == 0, 0.0
        for images, labels in ps.data.shard(data.train, client, batch=data.batch, epochs=args.steps):
            if client.clock >= args.steps:
                break
            if is_new and client.rank == client.size - 1 and client.clock == args.steps // 3:
                say(f"worker {client.rank} ends itself, at clock {client.clock}")
                os.kill(os.getpid(), signal.SIGKILL)
            values = client.pull()
            if client.rank == 0 and client.clock % (args.steps // 10) == 0:
                say(f"clock {client.clock}: {accuracy(values, data.test):.1%} right")
            if client.rank == 0 and client.clock == args.steps // 2:
                say("worker 0 kills a server that holds its values")
                kill_server(0)
            grads, _ = gradients(values, images, labels)
            began = client.now
            client.push_pull(grads)
            longest = max(longest, client.now - began)
            client.spend(0.004)
        client.barrier()
        if client.rank == 0:
            say(f"{accuracy(client.pull(), data.test):.1%} of {len(data.test[1]):,} test images right")
            last = client.push(grads).result()  # under async each push makes one version
            versions = [verdict.version for verdict in last.values() if isinstance(verdict, ps.Applied)]
            lost, doubled = (args.steps * client.size + 1 - end(versions) for end in (min, max))
            say(f"longest step {longest:.2f} s; updates lost {max(lost, 0)}, doubled {max(-doubled, 0)}")


if __name__ == "__main__":
    main()
