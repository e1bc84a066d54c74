"""The worker script of chaos.py: train on digits until the clock in FOLDER/until, counting pushes on every server.

Workers may be killed at any time, so their logs are unbuffered. The dataset is memory-mapped from the parent of FOLDER,
which makes restarts fast.
"""

from __future__ import annotations

import sys
import time
from pathlib import Path
from typing import Any

import numpy as np

import ps
from examples.digits import accuracy, gradients, initial_values

SIDE = 1000  # clocks are arranged in a SIDE x SIDE grid
LR, BATCH = 0.05, 64
EPOCHS = 1_000_000  # effectively unlimited
DATA_FILES = ("train-images", "train-labels", "test-images", "test-labels")
ACK = np.dtype([("clock", np.int64), ("ns", np.int64)])  # an applied push and the time of its acknowledgment


def counter_name(server: int) -> str:
    """Return the name of a server's counter parameter.

    Counters have equal size and are registered first, so each server gets one.
    """
    return f"pushed/{server}"


def counter_index(clock: Any) -> tuple[list[int], list[Any]]:
    """Return the indices of a clock's column and row counters.

    A lost push and a duplicated one can cancel out in at most one of the two.
    """
    return [0, 1], [clock % SIDE, clock // SIDE % SIDE]


def last_clock(folder: Path) -> int:
    """Return the clock at which to stop, or the maximum if it has not been published yet."""
    try:
        return int((folder / "until").read_text())
    except FileNotFoundError:
        return SIDE * SIDE


def train(client: ps.Client, folder: Path) -> None:
    images, labels, *test = (np.load(folder.parent / f"{stem}.npy", mmap_mode="r") for stem in DATA_FILES)
    counts = {
        counter_name(server): np.zeros((client.size, 2, SIDE), np.float32) for server in range(client.config.servers)
    }
    client.register(counts)
    client.register(initial_values(images.shape[1], client.seed))
    values = client.pull()
    with (folder / f"acks-{client.rank}").open("ab", buffering=0) as ack_log:
        for batch in ps.data.shard((images, labels), client, batch=BATCH, epochs=EPOCHS):
            clock = client.clock
            if clock >= last_clock(folder):
                break
            grads, _ = gradients(values, *batch)
            increment = np.zeros((client.size, 2, SIDE), np.float32)
            increment[client.rank][counter_index(clock)] = 1
            push = client.push(
                {name: grad * np.float32(-LR) for name, grad in grads.items()} | dict.fromkeys(counts, increment)
            )
            client.tick()
            values = client.pull()
            if not all(isinstance(result, ps.Applied) for result in push.result().values()):
                raise RuntimeError(
                    f"worker {client.rank}, clock {clock}: The push was not fully applied: {push.verdicts()}"
                )
            ack_log.write(np.array([(clock, time.monotonic_ns())], ACK).tobytes())
    client.barrier()
    if client.rank == 0:
        values = client.pull()
        last = {} if client.config.consistency == "bsp" else client.push(dict.fromkeys(counts, 0 * increment)).result()
        versions = [result.version for result in last.values() if isinstance(result, ps.Applied)]
        values["versions"] = np.array(versions)
        np.savez(folder / "values.npz", **values)  # type: ignore[arg-type]  # no key is a savez option
        print(f"test accuracy: {accuracy(values, (test[0], test[1])):.1%} ({len(test[1]):,} images)", flush=True)


def main() -> None:
    with ps.connect() as client:
        train(client, Path(sys.argv[1]))


if __name__ == "__main__":
    main()
